//! Checks in the background the signatures of batches of ops that came directly from their authors.
//!
//! The connection has already authenticated such a batch, so the node applies it before the check. The hash of a batch
//! covers all earlier batches of its replica, so one correct signature confirms all of them, and only the last one is
//! checked.

use std::collections::BTreeMap;
use std::sync::{Weak, mpsc};
use std::time::Duration;

use folkmoot_core::engine::Input;
use folkmoot_core::engine::io::UnverifiedSignature;
use folkmoot_core::engine::keys::NodeKeys;

use crate::runtime::handle::Runtime;

/// The maximum number of signatures that wait for a check. If the queue is full, new signatures are skipped.
pub(crate) const WAITING_MAX: usize = 4_096;
/// The thread collects signatures for this time. So it does not wake up for each batch, and does not compete with the
/// readers of that batch.
const COLLECT_TIME: Duration = Duration::from_millis(20);

/// Runs until the node is gone. Blocks its thread.
pub(crate) fn check(node: &Weak<Runtime>, waiting: &mpsc::Receiver<Option<UnverifiedSignature>>, keys: &dyn NodeKeys) {
    while let Ok(Some(first)) = waiting.recv() {
        std::thread::sleep(COLLECT_TIME);
        let collected = std::iter::once(first).chain(waiting.try_iter().take(WAITING_MAX).flatten());
        let Some(node) = node.upgrade() else { return };
        for UnverifiedSignature { replica, seq, .. } in forged(collected, keys) {
            node.handle_input(Input::Forged { replica, seq });
        }
        // This round may have taken the `None` that ends the thread.
        if node.supervisor.check_intact().is_err() {
            return;
        }
    }
}

/// Checks the last signature of each replica, and returns the wrong ones.
fn forged(
    batches: impl Iterator<Item = UnverifiedSignature>,
    keys: &dyn NodeKeys,
) -> impl Iterator<Item = UnverifiedSignature> {
    let mut last = BTreeMap::new();
    for batch in batches {
        last.insert(batch.replica, batch);
    }
    last.into_values().filter(|batch| !keys.verify(&batch.replica.node, &batch.hash, &batch.signature))
}

#[cfg(test)]
mod tests {
    use folkmoot_core::clock::{Incarnation, ReplicaId};
    use folkmoot_core::engine::keys::Ed25519;

    use super::*;

    #[test]
    fn later_batches_of_other_replicas_do_not_hide_a_wrong_signature() {
        let [ash, elm] = [1, 2].map(|seed| Ed25519::from_seed(&[seed; 32]));
        let batch = |author: &Ed25519, run: u8, seq: u8, signer: &Ed25519| UnverifiedSignature {
            replica: ReplicaId { node: author.node(), incarnation: Incarnation([run; 16]) },
            seq: seq.into(),
            hash: [seq; 32],
            signature: signer.sign(&[seq; 32]),
        };
        let wrong = batch(&ash, 1, 2, &elm);
        let batches = [batch(&ash, 1, 1, &ash), wrong.clone(), batch(&ash, 2, 3, &ash), batch(&elm, 1, 4, &elm)];
        assert_eq!(Vec::from_iter(forged(batches.into_iter(), &elm)), [wrong]);
    }
}

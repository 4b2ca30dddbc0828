//! The holder of a lock has the writes of all earlier holders, back to the last one that was told that writes may be
//! missing.

use std::collections::BTreeMap;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::engine::Replica;

use super::{Verdict, wrong};
use crate::evidence::has_op;

/// The grants of one lock, by their fencing tokens.
#[derive(Debug, Default)]
pub struct Holders(BTreeMap<u64, Holder>);

#[derive(Debug, Default)]
struct Holder {
    was_warned: bool,
    last_write: Option<(ReplicaId, u64)>,
}

impl Holders {
    pub fn wrote(&mut self, token: u64, writer: ReplicaId, seq: u64) {
        self.0.entry(token).or_default().last_write = Some((writer, seq));
    }

    /// Call this when the holder begins to read at `replica`.
    pub fn granted(&mut self, name: &str, token: u64, is_warned: bool, replica: &Replica) -> Verdict {
        self.0.entry(token).or_default().was_warned |= is_warned;
        for (earlier, holder) in self.0.range(..=token).rev() {
            if holder.last_write.is_some_and(|(writer, seq)| !has_op(replica, &writer, seq)) {
                let text =
                    format!("holder {token} of the lock {name} lacks a write of holder {earlier}, and was not told");
                return wrong("handover", text);
            }
            if holder.was_warned {
                break;
            }
        }
        Ok(())
    }
}

//! Lets the next holder of a lock see what the earlier holders wrote. Ordinary writes spread by gossip, and could
//! arrive later than the lock. So the lock's register names these writes in a session token, the *handover*, and the
//! node of the next holder waits for them. This is release consistency (Gharachorloo et al., 1990).

use folkmoot_base::session::{Entry, SessionToken};

use super::DocumentRegister;
use super::lock::{LockChange, LockVerdict};
use super::message::VALUE_MAX;

/// Names the writes that the earlier holders of a lock have made. It is stored with the lock, so that the next holder
/// can wait until its own node has these writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Handover {
    /// The node of the next holder waits for these writes.
    pub writes: SessionToken,
    /// True if there may be further writes. It stays set until a holder that was told so releases the lock.
    pub is_incomplete: bool,
}

/// The update of a lock's [`Handover`] that comes with a renewal or a release, and by which the holder reports its
/// writes. A request that acquires the lock has an empty one.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct HandoverChange {
    /// The writes that the proposer last saw in the register. Any others stay there.
    pub replaces: SessionToken,
    /// The handover that takes the place of `replaces`.
    pub next: Handover,
}

impl HandoverChange {
    /// Applies this update of the handover, and then the change of the lock. Only the current holder can change the
    /// writes.
    pub(super) fn apply(&self, change: &LockChange, guard: &mut DocumentRegister) -> LockVerdict {
        let lock = &mut guard.lock;
        let Some(held) = &lock.held else { return change.apply(lock) };
        match change {
            // The holder may have written after its last renewal.
            LockChange::Acquire { waiter, expired, .. } => {
                lock.handover.is_incomplete |= !held.unclaimed && lock.is_taken_over(waiter, *expired);
            }
            LockChange::Renew { token } | LockChange::Release { token } if *token == lock.token => {
                let Handover { writes, is_incomplete } = &mut lock.handover;
                let is_replaced =
                    |it: &Entry| self.replaces.entries.iter().any(|by| by.key == it.key && by.seq >= it.seq);
                writes.entries.retain(|entry| !is_replaced(entry));
                writes.merge(&self.next.writes);
                *is_incomplete =
                    self.next.is_incomplete || *is_incomplete && matches!(change, LockChange::Renew { .. });
            }
            _ => {}
        }
        // Decided fields can fill the register, and a renewal must still succeed.
        if !guard.fields.is_empty() && guard.encode().len() > VALUE_MAX {
            guard.lock.handover = Handover { is_incomplete: true, ..Handover::default() };
        }
        change.apply(&mut guard.lock)
    }
}

#[cfg(test)]
mod tests {
    use super::super::lock::RequestId;
    use super::super::samples::{acquire, waiter};
    use super::super::{FieldsChange, FieldsOutcome};
    use super::*;

    /// Applies a change with a write of this replica. Returns the stored replicas, and whether writes may be missing.
    fn apply(guard: &mut DocumentRegister, change: LockChange, replica: u64) -> (Vec<u64>, bool) {
        let next = Handover { writes: SessionToken::of_write(replica, 1), is_incomplete: false };
        HandoverChange { next, ..HandoverChange::default() }.apply(&change, guard);
        let stored = DocumentRegister::decode(Some(&guard.encode())).unwrap().lock.handover;
        (stored.writes.entries.iter().map(|entry| entry.key).collect(), stored.is_incomplete)
    }

    #[test]
    fn writes_add_up_and_an_expiry_is_remembered_until_a_holder_has_learned_of_it() {
        let guard = &mut DocumentRegister::default();
        apply(guard, acquire(1), 0);
        assert_eq!(apply(guard, LockChange::Renew { token: 1 }, 7), (vec![7], false));
        let expired = guard.lock.held.as_ref().map(|held| held.as_expired(1));
        assert_eq!(apply(guard, LockChange::Acquire { waiter: waiter(2), waits: false, expired }, 0), (vec![7], true));
        assert_eq!(apply(guard, LockChange::Release { token: 1 }, 8), (vec![7], true), "no longer the holder");
        apply(guard, LockChange::Withdraw { request: RequestId(2), release: true }, 0);
        assert_eq!(apply(guard, acquire(3), 0), (vec![7], true));
        assert_eq!(apply(guard, LockChange::Release { token: 3 }, 9), (vec![9, 7], false));
    }

    #[test]
    fn a_full_register_says_that_writes_may_be_missing() {
        let guard = &mut DocumentRegister::default();
        let fill = |len| FieldsChange {
            take: Some(acquire(1)),
            set: vec![("f".into(), Some(vec![0; len]))],
            ..FieldsChange::read(RequestId(1))
        };
        assert!(
            (0..VALUE_MAX).rev().step_by(8).any(|len| guard.apply_fields_change(&fill(len)) == FieldsOutcome::Done)
        );
        assert_eq!(apply(guard, LockChange::Renew { token: 1 }, 7), (vec![], true));
        assert!(guard.encode().len() <= VALUE_MAX);
    }
}

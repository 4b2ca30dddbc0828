//! The writes that were acknowledged under a lock. The lock's register names them, and every later holder must have
//! them, or gets no grant.
//!
//! They are kept apart from the [handover](super::Handover), because that one is given up if its writes do not arrive,
//! or if the register is full. A confirmed write leaves the register only for a later write that depends on it.

use std::collections::BTreeMap;

use folkmoot_base::session::Entry;
use serde::{Deserialize, Serialize};

use super::Lock;
use super::lock::LockVerdict;

/// A register names the confirmed writes of at most this many replicas. The next writer replaces them with its own.
const REPLICAS_MAX: usize = 16;
/// The room that each register has for its confirmed writes, in bytes. It comes on top of its other limits.
pub const CONFIRMED_BYTES_MAX: usize = 32 * (REPLICAS_MAX + 1);

/// The writes that were acknowledged under a lock. Each also stands for all that its node had applied before it.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct ConfirmedWrites {
    /// The last write of each replica, by the replica's key.
    pub last: BTreeMap<u64, ConfirmedWrite>,
    /// True if an earlier decision has named the same writes, so that a majority of the voters has them. Until then, a
    /// voter accepts the register only together with these writes.
    pub are_stored: bool,
}

/// The last write of one replica that was acknowledged under a lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct ConfirmedWrite {
    /// The seq of its last op.
    pub seq: u64,
    /// The version of the voters that have confirmed it. A later recovery of the majority may have lost the write.
    pub voters_version: u64,
}

/// Asks the voters whether a lock is still held under a token, and if so, lets them record the proposer's writes. It
/// does not renew the lease.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Confirmation {
    /// The fencing token of the holder.
    pub token: u64,
    /// The proposer's writes up to this seq. `None` only checks the token.
    pub seq: Option<u64>,
    /// The seqs of the confirmed writes that the proposer had before it wrote, by the keys of their replicas.
    pub replaces: BTreeMap<u64, u64>,
}

impl ConfirmedWrites {
    /// The writes, as the entries of a session token of somebody who has read them.
    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        self.last.iter().map(|(key, write)| Entry { key: *key, seq: write.seq, is_own: false })
    }
}

impl Confirmation {
    /// Lets this request also stand for another one of the same proposer and token.
    pub(in crate::engine) fn include(&mut self, other: &Self) {
        self.seq = self.seq.max(other.seq);
        self.replaces.extend(&other.replaces);
    }

    /// `writer` is the key of the proposer's replica.
    pub(super) fn apply(&self, writer: u64, voters_version: u64, lock: &mut Lock) -> LockVerdict {
        if lock.token != self.token || lock.held.is_none() {
            return LockVerdict::NotHolder(lock.clone());
        }
        let Some(seq) = self.seq else { return LockVerdict::Current(lock.clone()) };
        let mut last = lock.confirmed.last.clone();
        // A message can be late, so the register may name a later write of this replica.
        let seq = last.remove(&writer).map_or(seq, |earlier| earlier.seq.max(seq));
        last.retain(|key, write| self.replaces.get(key).is_none_or(|replaced| *replaced < write.seq));
        if last.len() >= REPLICAS_MAX {
            return LockVerdict::Full(lock.clone());
        }
        last.insert(writer, ConfirmedWrite { seq, voters_version });
        if last != lock.confirmed.last {
            lock.confirmed = ConfirmedWrites { last, are_stored: false };
        }
        LockVerdict::Current(lock.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::super::lock::{LockChange, RequestId};
    use super::super::message::VALUE_MAX;
    use super::super::samples::acquire;
    use super::super::{DocumentRegister, FieldsChange, FieldsOutcome, HandoverChange};
    use super::*;

    fn confirm(lock: &mut Lock, writer: u64, seq: u64) -> LockVerdict {
        Confirmation { token: 1, seq: Some(seq), ..Confirmation::default() }.apply(writer, u64::MAX, lock)
    }

    #[test]
    fn only_the_holder_confirms_and_that_renews_no_lease() {
        let lock = &mut Lock::default();
        acquire(1).apply(lock);
        let held = lock.held.clone();
        assert!(matches!(confirm(lock, 7, 5), LockVerdict::Current(_)));
        confirm(lock, 7, 4);
        assert_eq!(lock.held, held);
        LockChange::Release { token: 1 }.apply(lock);
        assert!(matches!(confirm(lock, 7, 6), LockVerdict::NotHolder(_)));
        acquire(2).apply(lock);
        assert!(matches!(confirm(lock, 7, 6), LockVerdict::NotHolder(_)));
        assert_eq!(Vec::from_iter(lock.confirmed.entries()), [Entry { key: 7, seq: 5, is_own: false }]);
    }

    #[test]
    fn a_write_leaves_the_register_only_for_one_that_depends_on_it() {
        let lock = &mut Lock::default();
        acquire(1).apply(lock);
        for writer in 0..REPLICAS_MAX as u64 {
            confirm(lock, writer, 5);
        }
        let before = lock.clone();
        assert!(matches!(confirm(lock, 99, 1), LockVerdict::Full(_)));
        assert_eq!(*lock, before);
        Confirmation { token: 1, seq: Some(1), replaces: [(0, 5), (1, 4)].into() }.apply(99, 1, lock);
        assert_eq!([0, 1, 99].map(|key| lock.confirmed.last.contains_key(&key)), [false, true, true]);
    }

    #[test]
    fn a_full_register_keeps_its_confirmed_writes() {
        let register = &mut DocumentRegister::default();
        let fill = |len| FieldsChange {
            take: Some(acquire(1)),
            set: vec![("f".into(), Some(vec![0; len]))],
            ..FieldsChange::read(RequestId(1))
        };
        assert!((0..VALUE_MAX).rev().any(|len| register.apply_fields_change(&fill(len)) == FieldsOutcome::Done));
        for writer in 0..REPLICAS_MAX as u64 {
            confirm(&mut register.lock, u64::MAX - writer, u64::MAX);
        }
        HandoverChange::default().apply(&LockChange::Renew { token: 1 }, register);
        let stored = register.encode();
        assert!(stored.len() <= VALUE_MAX + CONFIRMED_BYTES_MAX);
        assert_eq!(DocumentRegister::decode(Some(&stored)).unwrap().lock.confirmed.last.len(), REPLICAS_MAX);
    }
}

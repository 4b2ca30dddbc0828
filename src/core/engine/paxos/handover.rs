//! Lets the next holder of a lock see what the earlier holders wrote. Ordinary writes spread by gossip, and could
//! arrive later than the lock. So the lock's register names these writes in a session token, the *handover*, and the
//! node of the next holder waits for them. This is release consistency (Gharachorloo et al., 1990).
//!
//! If a holder dies, nobody has named its last writes. The register then keeps a [`Warning`], which says where such
//! writes may be. Like the poison of a mutex, it outlasts the holders, until a node [confirms](WarningChange::Confirm)
//! that the writes have arrived, or a holder dismisses it.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_base::session::{Entry, SessionToken};
use serde::{Deserialize, Serialize};

use super::lock::{LockChange, LockVerdict, RequestId};
use super::{DocumentRegister, Lock};
use crate::clock::NodeId;

/// A register remembers this many of its holder's nodes. A client moves only when its node fails.
const HOLDER_NODES_MAX: usize = 8;
/// A warning names this many nodes and writes, in about 1 KB. Beyond that, it suspects every member.
const SOURCES_MAX: usize = 32;

/// Names the writes that the earlier holders of a lock have made. It is stored with the lock, so that the next holder
/// can wait until its own node has these writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Handover {
    /// The node of the next holder waits for these writes.
    #[serde(with = "token_as_text")]
    pub writes: SessionToken,
    /// True if the last holder has not named all its writes. It stays set until the next holder has released the lock,
    /// even if `warning` ends sooner, because the last holder may have used a node that the register does not know.
    pub is_incomplete: bool,
    /// The nodes that the present holder has used, the latest one last.
    pub holder_nodes: Vec<NodeId>,
    /// Set while writes of earlier holders may still be on their way.
    pub warning: Option<Box<Warning>>,
}

/// Says where the missing writes of a lock's earlier holders may be.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Warning {
    /// These nodes may have writes that no holder has named.
    pub nodes: BTreeSet<NodeId>,
    /// The writes that a holder has named, but that have not arrived: the key of each replica, with its last seq.
    pub writes: BTreeMap<u64, u64>,
    /// True if any member may have such writes.
    pub is_anywhere: bool,
}

/// Identifies the time from one change of a lock's holder to the next. The token alone is not enough, because a release
/// keeps it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Tenure {
    token: u64,
    holder: Option<RequestId>,
}

/// The warning of a lock, as a node has last seen it.
#[derive(Clone, Debug)]
pub(in crate::engine) struct SeenWarning {
    pub tenure: Tenure,
    pub warning: Box<Warning>,
    /// The writes in the lock's handover.
    pub writes: SessionToken,
    /// The monotonic time at which the node learned that the warning is decided, in ms. A value that a voter has only
    /// accepted may lose against a renewal, so that its holder goes on writing.
    pub decided_ms: Option<u64>,
}

/// What a request does to the warning of a lock.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub enum WarningChange {
    /// The warning stays.
    #[default]
    Keep,
    /// The holder has checked the data, and ends the warning.
    Dismiss,
    /// The proposer has all writes that this warning stood for in this tenure, and names them. It need not hold the
    /// lock.
    Confirm(Tenure, Box<Warning>),
}

/// The update of a lock's [`Handover`] that comes with a request, and by which the holder reports its writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct HandoverChange {
    /// The writes that the proposer last saw in the register. Any others stay there.
    #[serde(with = "token_as_text")]
    pub replaces: SessionToken,
    /// Its writes take the place of `replaces`. Its nodes and its warning are added to those of the register.
    pub next: Handover,
    /// What happens to the earlier warning.
    pub earlier_warning: WarningChange,
}

impl Warning {
    /// The warning that suspects every member.
    pub fn anywhere() -> Box<Self> {
        Box::new(Self { is_anywhere: true, ..Self::default() })
    }

    /// The writes, as the entries of a session token.
    pub fn entries(&self) -> impl Iterator<Item = Entry> {
        self.writes.iter().map(|(key, seq)| Entry { key: *key, seq: *seq, is_own: true })
    }
}

impl Tenure {
    /// The present tenure of a lock.
    pub fn of(lock: &Lock) -> Self {
        Self { token: lock.token, holder: lock.held.as_ref().map(|held| held.request) }
    }
}

impl Handover {
    fn warn(&mut self, further: &Warning) {
        let warning = self.warning.get_or_insert_default();
        warning.is_anywhere |= further.is_anywhere;
        warning.nodes.extend(&further.nodes);
        for (key, seq) in &further.writes {
            let known = warning.writes.entry(*key).or_default();
            *known = (*seq).max(*known);
        }
        if warning.nodes.len() + warning.writes.len() > SOURCES_MAX {
            *warning = Warning::anywhere();
        }
    }

    /// Records that the present holder has not named all its writes.
    fn suspect_holder(&mut self) {
        let nodes = BTreeSet::from_iter(self.holder_nodes.iter().copied());
        self.is_incomplete = true;
        self.warn(&Warning { is_anywhere: nodes.is_empty(), nodes, writes: BTreeMap::new() });
    }

    fn add_holder_nodes(&mut self, nodes: &[NodeId]) {
        self.holder_nodes.retain(|node| !nodes.contains(node));
        self.holder_nodes.extend(nodes);
        let excess = self.holder_nodes.len().saturating_sub(HOLDER_NODES_MAX);
        self.holder_nodes.drain(..excess);
    }
}

impl HandoverChange {
    /// Applies the change of the lock together with this update of its handover.
    pub(super) fn apply(&self, change: &LockChange, register: &mut DocumentRegister) -> LockVerdict {
        self.apply_before(change, &mut register.lock);
        let mut verdict = change.apply(&mut register.lock);
        if matches!(verdict, LockVerdict::Granted(_)) {
            register.lock.handover.add_holder_nodes(&self.next.holder_nodes);
        }
        // Decided fields can fill the register, and a renewal must still succeed.
        let is_too_large = |it: &DocumentRegister| !it.fields.is_empty() && it.is_too_large();
        if is_too_large(register) {
            let warning = Some(Warning::anywhere());
            register.lock.handover = Handover { is_incomplete: true, warning, ..Handover::default() };
            if is_too_large(register) {
                register.lock.handover.warning = None;
            }
        }
        verdict.lock_mut().handover.clone_from(&register.lock.handover);
        verdict
    }

    /// The part of the update that needs the lock as it is before the change.
    fn apply_before(&self, change: &LockChange, lock: &mut Lock) {
        if let WarningChange::Confirm(tenure, warning) = &self.earlier_warning {
            if *tenure == Tenure::of(lock) && lock.handover.warning.take_if(|stored| **stored == **warning).is_some() {
                self.replace_writes(&mut lock.handover);
            }
            return;
        }
        let Some(held) = &lock.held else { return };
        match change {
            // The holder may have written after its last renewal.
            LockChange::Acquire { waiter, expired, .. } if !held.unclaimed && lock.is_taken_over(waiter, *expired) => {
                lock.handover.suspect_holder();
            }
            LockChange::Renew { token } | LockChange::Release { token } if *token == lock.token => {
                let handover = &mut lock.handover;
                self.replace_writes(handover);
                handover.add_holder_nodes(&self.next.holder_nodes);
                if self.earlier_warning == WarningChange::Dismiss {
                    handover.warning = None;
                }
                if let Some(further) = &self.next.warning {
                    handover.warn(further);
                }
                if matches!(change, LockChange::Release { .. }) {
                    handover.is_incomplete = false;
                }
                if self.next.is_incomplete {
                    handover.suspect_holder();
                }
            }
            _ => {}
        }
    }

    fn replace_writes(&self, handover: &mut Handover) {
        let is_replaced = |it: &Entry| self.replaces.entries.iter().any(|by| by.key == it.key && by.seq >= it.seq);
        handover.writes.entries.retain(|entry| !is_replaced(entry));
        handover.writes.merge(&self.next.writes);
    }
}

mod token_as_text {
    use serde::{Deserialize, Deserializer, Serializer, de};

    use super::SessionToken;

    pub fn serialize<S: Serializer>(token: &SessionToken, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&token.to_string())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SessionToken, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::super::message::VALUE_MAX;
    use super::super::samples::{acquire, waiter};
    use super::super::{FieldsChange, FieldsOutcome};
    use super::*;

    /// Applies a change with a write of this replica. Returns the stored replicas, and whether writes may be missing.
    fn apply(guard: &mut DocumentRegister, change: LockChange, replica: u64) -> (Vec<u64>, bool) {
        let next = Handover { writes: SessionToken::of_write(replica, 1), ..Handover::default() };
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

    /// The holder 1 takes the lock at these nodes and dies, and the holder 2 takes the lock over.
    fn after_expiry(holder_nodes: Vec<NodeId>) -> DocumentRegister {
        let mut register = DocumentRegister::default();
        let next = Handover { holder_nodes, ..Handover::default() };
        HandoverChange { next, ..HandoverChange::default() }.apply(&acquire(1), &mut register);
        let expired = register.lock.held.as_ref().map(|held| held.as_expired(1));
        apply(&mut register, LockChange::Acquire { waiter: waiter(2), waits: false, expired }, 0);
        assert_eq!(DocumentRegister::decode(Some(&register.encode())).as_ref(), Ok(&register));
        register
    }

    fn change_warning(register: &mut DocumentRegister, change: LockChange, earlier_warning: WarningChange) {
        HandoverChange { earlier_warning, ..HandoverChange::default() }.apply(&change, register);
    }

    #[test]
    fn a_warning_outlasts_a_release_and_ends_only_by_a_current_confirmation_or_by_its_holder() {
        let node = NodeId([1; 32]);
        let warning = Box::new(Warning { nodes: [node].into(), ..Warning::default() });
        let register = &mut after_expiry(vec![node]);
        let outdated = WarningChange::Confirm(Tenure::of(&register.lock), warning.clone());
        apply(register, LockChange::Release { token: 2 }, 7);
        apply(register, acquire(3), 0);
        change_warning(register, LockChange::Read, outdated);
        change_warning(register, LockChange::Release { token: 2 }, WarningChange::Dismiss);
        assert_eq!(register.lock.handover.warning.as_ref(), Some(&warning));

        let dismissed = &mut register.clone();
        change_warning(dismissed, LockChange::Release { token: 3 }, WarningChange::Dismiss);
        assert_eq!(dismissed.lock.handover.warning, None);
        let current = WarningChange::Confirm(Tenure::of(&register.lock), warning);
        change_warning(register, LockChange::Read, current);
        assert_eq!(register.lock.handover.warning, None);
    }

    #[test]
    fn a_warning_without_nodes_suspects_every_member_also_in_the_format_of_version_0_4() {
        let register = after_expiry(Vec::new());
        assert_eq!(register.lock.handover.warning, Some(Warning::anywhere()));
        assert_eq!(register.encode()[0], 13, "the format 1, incomplete, and with sources");
        let mut unknown = SessionToken::default();
        unknown.add(Some(Entry { key: 0, seq: 1, is_own: true }));
        let old = [&[7][..], &crate::document::codec::encode_serde(&(&register, unknown.to_string()))].concat();
        assert_eq!(DocumentRegister::decode(Some(&old)), Ok(register));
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

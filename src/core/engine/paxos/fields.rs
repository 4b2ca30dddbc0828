//! Decided fields: fields of a document that only a quorum can change.
//!
//! A write can test the present values. It is applied only if the tests hold at the moment of the decision. While
//! somebody holds the document's lock, only writes with its token are accepted.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::lock::{Lock, LockChange, LockVerdict, RequestId};
use super::{DocumentRegister, HandoverChange};
use crate::clock::ReplicaTable;
use crate::document::Document;
use crate::document::decided::latest_decisions;

/// The number of recent writes that a register remembers, so that a repeated request is applied only once.
pub const RECENT_MAX: usize = 16;

/// The value of a decided field in its canonical encoding, so that equal values have equal bytes. `None` if the field
/// has no value.
pub type EncodedFieldValue = Option<Vec<u8>>;

/// The fields of a document that a quorum decides.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct DecidedFields {
    /// Grows with every decided write.
    pub version: u64,
    values: BTreeMap<String, RegisterField>,
    /// The most recent writes. Each has its request id and the version that it created.
    recent: VecDeque<(RequestId, u64)>,
}

/// The value of one field that changes only by consensus, as its Paxos register stores it, with the version of the
/// write that set it.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct RegisterField {
    pub version: u64,
    pub value: EncodedFieldValue,
}

/// A conditional write to the quorum fields of a document.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct FieldsChange {
    /// Identifies the request, so that a repeat is recognized.
    pub request: RequestId,
    /// Acquires the document's lock together with the write. If the lock is not free, nothing is written. The change
    /// must be a [`LockChange::Acquire`].
    pub take: Option<LockChange>,
    /// The fencing token of the writer, if the writer holds the lock.
    pub token: Option<u64>,
    /// Write only if these fields have these values.
    pub tests: Vec<(String, EncodedFieldValue)>,
    /// The new value of each field.
    pub set: Vec<(String, EncodedFieldValue)>,
    /// Releases the lock together with the write.
    pub release: bool,
    /// The update of the lock's handover that goes with `take` and `release`.
    pub handover: Option<Box<HandoverChange>>,
    /// True if the lock is checked. Only a planted bug sets this to `false`.
    pub fenced: bool,
    /// The lowest version that an earlier attempt of this request may have created, if any.
    pub proposed: Option<u64>,
    /// True if the caller has other things to do, so that the request need not compete. If another proposer overtakes
    /// it before any voter was asked to accept it, it ends with [`Busy`](super::QuorumError::Busy).
    pub yields: bool,
}

/// Whether a conditional write to fields that change only by consensus was applied, and if not, why.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum FieldsOutcome {
    /// The conditions held, and the change was applied.
    Done,
    /// Somebody else holds the document's lock.
    Held,
    /// The token is not the current one.
    NotHolder,
    /// This field does not have the tested value.
    Differs(String),
    /// The register would be longer than [`VALUE_MAX`](super::message::VALUE_MAX).
    TooLarge,
    /// An earlier attempt may have been applied. The register no longer remembers writes that are so old.
    Unknown,
}

/// The result of a conditional write that went through consensus: whether it was applied, and the document's lock and
/// quorum fields after the decision.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct FieldsVerdict {
    /// Whether a change of quorum fields was applied.
    pub outcome: FieldsOutcome,
    /// The lock and the fields after this decision.
    pub register: DocumentRegister,
}

impl DecidedFields {
    /// The decided fields that are stored in the document.
    pub fn from_document(document: &Document, replica_table: &ReplicaTable) -> Self {
        let decided = latest_decisions(document, replica_table).map(|(field, decided)| {
            (field.to_owned(), RegisterField { version: decided.version, value: decided.value.map(<[u8]>::to_vec) })
        });
        let values: BTreeMap<String, RegisterField> = decided.collect();
        let version = values.values().map(|decided| decided.version).max().unwrap_or_default();
        Self { version, values, recent: VecDeque::new() }
    }

    /// The encoded value of a field, if it has one.
    pub fn get(&self, field: &str) -> Option<&[u8]> {
        self.values.get(field)?.value.as_deref()
    }

    /// True if these fields have each decision of `other`, or a later decision on the same field.
    pub fn includes(&self, other: &Self) -> bool {
        other
            .iter()
            .all(|(field, old)| self.values.get(field).is_some_and(|new| new.version > old.version || new == old))
    }

    /// True if no field was ever decided.
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// The most recent writes. Each has its request id and the version that it created.
    pub fn recent(&self) -> impl Iterator<Item = (RequestId, u64)> {
        self.recent.iter().copied()
    }

    /// All fields that were ever decided, including those without a value now.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &RegisterField)> {
        self.values.iter().map(|(name, decided)| (name.as_str(), decided))
    }
}

impl FieldsChange {
    /// A request that changes nothing, and returns the decided values.
    pub fn read(request: RequestId) -> Self {
        Self {
            request,
            take: None,
            token: None,
            tests: vec![],
            set: vec![],
            release: false,
            handover: None,
            fenced: true,
            yields: false,
            proposed: None,
        }
    }

    /// Handles a repeated request that was already applied. The holder restarts its lease, so the nodes that watch the
    /// lock must restart their timers. If the holder has lost the lock since the first request, the result is
    /// `NotHolder`.
    fn done_again(&self, guard: &mut DocumentRegister) -> FieldsOutcome {
        let Some(take @ LockChange::Acquire { waiter, .. }) = self.take.as_ref().filter(|_| !self.release) else {
            return FieldsOutcome::Done;
        };
        if guard.lock.held.as_ref().is_none_or(|held| held.request != waiter.request) {
            return FieldsOutcome::NotHolder;
        }
        take.apply(&mut guard.lock);
        FieldsOutcome::Done
    }

    /// True if an earlier attempt, which proposed this version, may have been applied although `recent` lacks it.
    fn may_be_forgotten(&self, proposed: u64, guard: &DocumentRegister) -> bool {
        let DecidedFields { recent, values, .. } = &guard.fields;
        if let Some((_, oldest)) = recent.front() {
            return recent.len() == RECENT_MAX && *oldest > proposed;
        }
        // The voters may have freed the register, and so forgotten the requests up to the floor. But each field keeps
        // the version of its last change, so an attempt that has changed a value has left a trace.
        let may_be_freed = !values.is_empty() && proposed <= guard.lock.floor;
        let may_have_written = values.values().any(|field| field.version >= proposed);
        let may_have_released = self.release && self.token.is_some_and(|token| token != guard.lock.token);
        may_be_freed && (may_have_written || may_have_released)
    }

    fn change_lock(&self, change: &LockChange, guard: &mut DocumentRegister) -> LockVerdict {
        match &self.handover {
            Some(handover) => handover.apply(change, guard),
            None => change.apply(&mut guard.lock),
        }
    }

    /// Says why the document's lock forbids this change, if it does. `token` is the one that the writer has.
    fn refusal_by_lock(&self, token: Option<u64>, lock: &Lock) -> Option<FieldsOutcome> {
        if !self.fenced {
            return None;
        }
        if let Some(token) = token {
            // A released lock keeps its token, so the token alone does not prove that the writer holds the lock.
            let is_holder = lock.held.is_some() && token == lock.token;
            return if is_holder { None } else { Some(FieldsOutcome::NotHolder) };
        }
        // While somebody holds the lock, others may read the fields, but neither set nor test them.
        let names_fields = !self.set.is_empty() || !self.tests.is_empty();
        if lock.held.is_some() && names_fields {
            return Some(FieldsOutcome::Held);
        }
        None
    }

    /// Applies the whole change or nothing. Discard `guard` unless the result is `Done`.
    pub(in crate::engine) fn apply(&self, guard: &mut DocumentRegister) -> FieldsOutcome {
        // A client that got no answer repeats its request, which must not be applied twice.
        if guard.fields.recent.iter().any(|(request, _)| *request == self.request) {
            return self.done_again(guard);
        }
        let is_read = self.take.is_none() && self.set.is_empty() && !self.release;
        if !is_read && self.proposed.is_some_and(|proposed| self.may_be_forgotten(proposed, guard)) {
            return FieldsOutcome::Unknown;
        }

        let before = guard.clone();
        let token = match &self.take {
            None => self.token,
            Some(take) => match self.change_lock(take, guard) {
                LockVerdict::Granted(lock) => Some(lock.token),
                _ => return FieldsOutcome::Held,
            },
        };
        if let Some(refusal) = self.refusal_by_lock(token, &guard.lock) {
            return refusal;
        }
        let differs = self.tests.iter().find(|(field, value)| guard.fields.get(field) != value.as_deref());
        if let Some((field, _)) = differs {
            return FieldsOutcome::Differs(field.clone());
        }

        // The voters may have freed an earlier register of this document, whose versions reached up to the floor.
        let version = guard.fields.version.max(guard.lock.floor) + 1;
        for (field, value) in &self.set {
            if guard.fields.get(field) != value.as_deref() {
                guard.fields.values.insert(field.clone(), RegisterField { version, value: value.clone() });
            }
        }
        if self.release
            && let Some(token) = token
        {
            self.change_lock(&LockChange::Release { token }, guard);
        }
        // Only a request that has changed something takes a version, and one of the few places in `recent`.
        if *guard != before {
            guard.fields.version = version;
            guard.fields.recent.push_back((self.request, version));
            if guard.fields.recent.len() > RECENT_MAX {
                guard.fields.recent.pop_front();
            }
        }
        FieldsOutcome::Done
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::acquire;
    use super::*;

    fn change(request: u128) -> FieldsChange {
        FieldsChange::read(RequestId(request))
    }

    fn set(request: u128, value: &str) -> FieldsChange {
        FieldsChange { set: vec![("host".into(), Some(value.into()))], ..change(request) }
    }

    fn host(guard: &DocumentRegister) -> Option<&[u8]> {
        guard.fields.get("host")
    }

    #[test]
    fn a_write_is_applied_only_if_all_its_tests_hold() {
        let mut guard = DocumentRegister::default();
        let first = FieldsChange { tests: vec![("host".into(), None)], ..set(1, "a") };
        assert_eq!(guard.apply_fields_change(&first), FieldsOutcome::Done);
        let second = FieldsChange { tests: vec![("host".into(), None)], ..set(2, "b") };
        let before = guard.clone();
        assert_eq!(guard.apply_fields_change(&second), FieldsOutcome::Differs("host".into()));
        assert_eq!(guard, before);
        let third = FieldsChange { tests: vec![("host".into(), Some("a".into()))], ..set(3, "b") };
        assert_eq!(guard.apply_fields_change(&third), FieldsOutcome::Done);
        assert_eq!((host(&guard), guard.fields.version), (Some(&b"b"[..]), 2));
        let gone = FieldsChange { set: vec![("host".into(), None)], ..change(4) };
        assert_eq!((guard.apply_fields_change(&gone), host(&guard)), (FieldsOutcome::Done, None));
        assert_eq!(guard.fields.iter().count(), 1, "the field is still listed, without a value");
    }

    #[test]
    fn a_repeated_write_renews_its_lock_unless_the_holder_changed() {
        let mut guard = DocumentRegister::default();
        let taken = FieldsChange { take: Some(acquire(1)), ..set(1, "a") };
        assert_eq!(guard.apply_fields_change(&taken), FieldsOutcome::Done);
        let renewal = |guard: &DocumentRegister| guard.lock.held.as_ref().map(|held| held.renewal);
        let before = renewal(&guard);
        let version = guard.fields.version;
        assert_eq!(guard.apply_fields_change(&taken), FieldsOutcome::Done);
        assert!(renewal(&guard) > before, "the holder and the watchers restart their count");
        assert_eq!((guard.lock.token, guard.fields.version), (1, version));
        assert_eq!(
            guard.apply_fields_change(&FieldsChange { token: Some(1), release: true, ..change(2) }),
            FieldsOutcome::Done
        );
        assert_eq!(
            guard.apply_fields_change(&FieldsChange { take: Some(acquire(3)), ..set(3, "b") }),
            FieldsOutcome::Done
        );
        assert_eq!(guard.apply_fields_change(&taken), FieldsOutcome::NotHolder, "somebody else has the lock now");
        let passing = FieldsChange { take: Some(acquire(5)), release: true, ..set(5, "c") };
        assert_eq!(
            guard.apply_fields_change(&FieldsChange { token: Some(2), release: true, ..change(4) }),
            FieldsOutcome::Done
        );
        assert_eq!(
            (guard.apply_fields_change(&passing), guard.apply_fields_change(&passing)),
            (FieldsOutcome::Done, FieldsOutcome::Done)
        );
    }

    #[test]
    fn a_repeated_write_is_applied_once() {
        let mut guard = DocumentRegister::default();
        assert_eq!(guard.apply_fields_change(&set(1, "a")), FieldsOutcome::Done);
        assert_eq!(guard.apply_fields_change(&set(2, "b")), FieldsOutcome::Done);
        assert_eq!(guard.apply_fields_change(&set(1, "a")), FieldsOutcome::Done);
        assert_eq!(host(&guard), Some(&b"b"[..]), "the second came after the first");
        // After `RECENT_MAX` other writes, the first write is forgotten. It must not be applied a second time.
        (10..10 + RECENT_MAX as u128)
            .for_each(|n| assert_eq!(guard.apply_fields_change(&set(n, &n.to_string())), FieldsOutcome::Done));
        let again = FieldsChange { proposed: Some(1), ..set(1, "a") };
        assert_eq!(guard.apply_fields_change(&again), FieldsOutcome::Unknown);
        let never = FieldsChange { proposed: None, ..set(1, "a") };
        assert_eq!(guard.apply_fields_change(&never), FieldsOutcome::Done, "no earlier attempt proposed a value");
        let read = FieldsChange { proposed: Some(1), ..change(0) };
        assert_eq!(guard.apply_fields_change(&read), FieldsOutcome::Done, "a read can always be repeated");
    }

    #[test]
    fn after_its_register_was_freed_a_write_is_repeated_only_if_it_has_left_no_trace() {
        let freed = |guard: &DocumentRegister| {
            let published = DecidedFields { recent: VecDeque::new(), ..guard.fields.clone() };
            let mut rebuilt = DocumentRegister::rebuild(100, published);
            rebuilt.lock.floor = 100;
            rebuilt
        };
        let mut guard = DocumentRegister::default();
        guard.apply_fields_change(&set(1, "a"));
        let again = FieldsChange { proposed: Some(2), ..set(2, "b") };
        assert_eq!(freed(&guard).apply_fields_change(&again), FieldsOutcome::Done, "the first attempt was lost");
        let release = FieldsChange { token: Some(1), release: true, proposed: Some(2), ..change(2) };
        assert_eq!(freed(&guard).apply_fields_change(&release), FieldsOutcome::Unknown, "it changes no value");
        guard.apply_fields_change(&set(2, "b"));
        assert_eq!(freed(&guard).apply_fields_change(&again), FieldsOutcome::Unknown, "it was applied");
        guard.apply_fields_change(&set(3, "a"));
        assert_eq!(freed(&guard).apply_fields_change(&again), FieldsOutcome::Unknown, "and then overwritten");
    }

    #[test]
    fn a_write_needs_the_token_while_the_lock_is_held() {
        let mut guard = DocumentRegister::default();
        assert_eq!(
            guard.apply_fields_change(&FieldsChange { take: Some(acquire(1)), ..set(1, "a") }),
            FieldsOutcome::Done
        );
        assert_eq!((guard.lock.token, guard.fields.version), (1, 1));
        assert_eq!(guard.apply_fields_change(&set(2, "b")), FieldsOutcome::Held);
        assert_eq!(
            guard.apply_fields_change(&FieldsChange { take: Some(acquire(3)), ..set(3, "b") }),
            FieldsOutcome::Held
        );
        assert_eq!(guard.apply_fields_change(&change(4)), FieldsOutcome::Done, "everybody may read");
        assert_eq!(
            guard.apply_fields_change(&FieldsChange { token: Some(2), ..set(5, "b") }),
            FieldsOutcome::NotHolder
        );
        let last = FieldsChange { token: Some(1), release: true, ..set(6, "done") };
        assert_eq!(guard.apply_fields_change(&last), FieldsOutcome::Done);
        assert_eq!((guard.lock.held.is_none(), guard.lock.token), (true, 1));
        assert_eq!(
            guard.apply_fields_change(&FieldsChange { token: Some(1), ..set(7, "late") }),
            FieldsOutcome::NotHolder
        );
        assert_eq!(guard.apply_fields_change(&last), FieldsOutcome::Done, "asked again");
        assert_eq!(guard.apply_fields_change(&set(8, "free")), FieldsOutcome::Done);
    }

    #[test]
    fn a_refused_write_does_not_acquire_the_lock() {
        let mut guard = DocumentRegister::default();
        let asked =
            FieldsChange { take: Some(acquire(1)), tests: vec![("host".into(), Some("x".into()))], ..set(1, "a") };
        assert_eq!(guard.apply_fields_change(&asked), FieldsOutcome::Differs("host".into()));
        assert_eq!(guard, DocumentRegister::default());
    }

    #[test]
    fn a_write_that_makes_the_register_too_large_is_refused() {
        let mut guard = DocumentRegister::default();
        let long = "x".repeat(super::super::message::VALUE_MAX);
        assert_eq!(guard.apply_fields_change(&set(1, &long)), FieldsOutcome::TooLarge);
        assert_eq!(guard, DocumentRegister::default());
    }
}

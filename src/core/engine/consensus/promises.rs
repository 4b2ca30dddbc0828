//! What this node remembers, as a proposer, about the registers that it has used last. Above all these are the voters'
//! promises, with which the next change of a register skips `Prepare`. A node that knows which registers it will change
//! soon, such as those of its next tasks, can get their promises ahead of time.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::requests::{Origin, RUNNING_MAX};
use super::{Consensus, ConsensusContext};
use crate::engine::paxos::acceptor::RegisterBytes;
use crate::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use crate::engine::paxos::{Ballot, DocumentRegister, Lock, Promise, QuorumRequest};

/// The maximum number of registers that this node remembers.
const REMEMBERED_MAX: usize = 1_024;

/// The registers that this node has used last, with the voters' promises for them.
#[derive(Debug, Default)]
pub(super) struct PromiseCache {
    registers: BTreeMap<Arc<str>, Remembered>,
    by_age: BTreeMap<u64, Arc<str>>,
}

/// What this node has last learned about a register from the voters' answers.
#[derive(Debug)]
struct Remembered {
    /// Its key in [`PromiseCache::by_age`].
    stamp: u64,
    /// The latest ballot that this node has heard of.
    ballot: Ballot,
    /// The last decided value that this node has seen.
    value: Option<RegisterBytes>,
    /// The version of the voters that promised `ballot` to this node. `None` if the ballot is used, or is not its own.
    promised_by: Option<u64>,
    /// The time at which a request has first had to wait for `ballot`, in µs.
    awaited_since_us: Option<u64>,
}

impl PromiseCache {
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    pub fn keep(&mut self, register: &Arc<str>, Promise { ballot, value, version }: Promise) {
        self.insert(register, ballot, value, Some(version));
    }

    /// Takes the promise for a register, so that no second attempt gets the same ballot.
    pub fn take(&mut self, register: &str) -> Option<Promise> {
        let remembered = self.registers.get_mut(register)?;
        let version = remembered.promised_by.take()?;
        Some(Promise { ballot: remembered.ballot, value: remembered.value.clone(), version })
    }

    /// The latest ballot of a register, and its last decided value.
    pub fn last_decision(&self, register: &str) -> Option<(Ballot, Option<RegisterBytes>)> {
        self.registers.get(register).map(|remembered| (remembered.ballot, remembered.value.clone()))
    }

    /// The time since which the requests of this node have been waiting for the latest ballot of a register, in µs.
    pub fn awaited_since_us(&mut self, register: &str, now_us: u64) -> u64 {
        self.registers.get_mut(register).map_or(now_us, |remembered| *remembered.awaited_since_us.get_or_insert(now_us))
    }

    fn insert(&mut self, register: &Arc<str>, ballot: Ballot, value: Option<RegisterBytes>, promised_by: Option<u64>) {
        let stamp = self.by_age.last_key_value().map_or(0, |(newest, _)| newest + 1);
        self.by_age.insert(stamp, register.clone());
        let same_ballot = self.registers.get(register).filter(|earlier| earlier.ballot == ballot);
        let awaited_since_us = same_ballot.and_then(|earlier| earlier.awaited_since_us);
        let remembered = Remembered { stamp, ballot, value, promised_by, awaited_since_us };
        if let Some(earlier) = self.registers.insert(register.clone(), remembered) {
            self.by_age.remove(&earlier.stamp);
        }
        if self.registers.len() > REMEMBERED_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.registers.remove(&oldest);
        }
    }
}

impl Consensus {
    /// Records a ballot that an answer has named, with the value that its proposer has decided if this node knows it.
    pub(super) fn on_other_ballot(&mut self, register: &Arc<str>, ballot: Ballot, value: Option<RegisterBytes>) {
        self.round = self.round.max(ballot.round);
        let remembered = self.promises.registers.get(register);
        if ballot.by == self.id || remembered.is_some_and(|remembered| remembered.ballot > ballot) {
            return;
        }
        let value = value.or_else(|| remembered?.value.clone());
        self.promises.insert(register, ballot, value, None);
    }

    /// The lock after this node's last request about it, if the node still remembers that.
    pub fn last_seen_lock(&self, name: &str) -> Option<Lock> {
        let remembered = self.promises.registers.get(format!("{DOCUMENT_REGISTER_PREFIX}{name}").as_str())?;
        Some(DocumentRegister::decode(Some(remembered.value.as_ref()?)).ok()?.lock)
    }

    /// The latest ballot of a register that this node knows, as a voter or as a proposer.
    pub(super) fn latest_ballot(&self, register: &str) -> Option<Ballot> {
        let promised = self.acceptor.get(register).map(|record| record.promised);
        promised.max(self.promises.registers.get(register).map(|remembered| remembered.ballot))
    }

    /// The lock in a register, as this node has last accepted or seen it. It may be outdated or undecided.
    pub(super) fn likely_lock(&self, register: &str) -> Option<Lock> {
        let accepted = self.acceptor.get(register).and_then(|record| record.accepted.as_ref());
        let value = match accepted {
            Some(accepted) => &accepted.value,
            None => self.promises.registers.get(register)?.value.as_ref()?,
        };
        Some(DocumentRegister::decode(Some(value)).ok()?.lock)
    }

    /// True if this node has no promise for a register, and knows of no other node that has one.
    fn is_unprepared(&self, register: &str) -> bool {
        !self.running.contains_key(register)
            && self.promises.registers.get(register).is_none_or(|it| it.promised_by.is_none())
            && self.latest_ballot(register).is_none_or(|ballot| ballot.by.node == self.id.node)
    }

    /// Asks the voters for the promises of these documents' registers. It leaves those of other nodes alone, and gives
    /// up after one attempt, because a promise only saves time.
    pub(in crate::engine) fn prepare_ahead(&mut self, names: &[String], cx: &ConsensusContext<'_>) {
        if self.decides_alone() {
            return;
        }
        for name in names {
            let register: Arc<str> = format!("{DOCUMENT_REGISTER_PREFIX}{name}").into();
            if self.running.len() < RUNNING_MAX / 2 && self.is_unprepared(&register) {
                let queued = self.new_request(&register, QuorumRequest::Prepare, Origin::Ahead, cx);
                self.enqueue(&register, queued, cx);
            }
        }
    }
}

//! What locks and quorum fields promise, for one request at a time. `porcupine-rs` searches for an order that fits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_lab::chaos::history::{Answer, Record, RecordedRequest};
use porcupine_rs::{CheckResult, Model, Operation, check_operations_timeout};

/// Returns the objects whose history is not linearizable.
pub fn illegal(history: &[Record]) -> Vec<&str> {
    let objects = BTreeSet::from_iter(history.iter().map(|record| record.object.as_str()));
    let is_illegal = |object: &&str| {
        let records = Vec::from_iter(history.iter().filter(|record| record.object == *object));
        let result = check_operations_timeout(&operations(&records), Duration::from_secs(60));
        assert_ne!(result, CheckResult::Unknown, "the search for {object} took too long");
        result == CheckResult::Illegal || !holders_have_asked(&records)
    };
    objects.into_iter().filter(is_illegal).collect()
}

fn operations(records: &[&Record]) -> Vec<Operation<Register>> {
    let mut ranks = Vec::from_iter(records.iter().copied().filter_map(rank));
    ranks.sort_unstable();
    let operation = |record: &&Record| {
        let return_time = match (&record.request, &record.answer) {
            // It can take effect at any later time. If it comes last in the order, it has no visible effect.
            (RecordedRequest::Write { .. } | RecordedRequest::Release { .. }, Answer::Unknown { .. }) => i64::MAX,
            // `Register::show` covers unknown grants. An unknown renewal promises nothing.
            (_, Answer::Unknown { .. } | Answer::NotDone { .. } | Answer::Voters { .. }) => return None,
            _ => record.return_us.cast_signed(),
        };
        let lower_ranks = rank(record).map(|rank| ranks.partition_point(|other| *other < rank));
        let call_time = record.call_us.cast_signed();
        let op = ((*record).clone(), lower_ranks);
        Some(Operation { client_id: None, call_time, return_time, op, metadata: None })
    };
    records.iter().filter_map(operation).collect()
}

/// The token in an answer, and whether the lock is free. Ranks never fall in a legal order. The search must know this
/// early, or it tries every subset of the waiting requests.
fn rank(record: &Record) -> Option<(u64, bool)> {
    match (&record.request, &record.answer) {
        (_, Answer::Granted { token, .. }) => Some((*token, false)),
        (_, Answer::Lock { token, holder }) => Some((*token, holder.is_none())),
        (RecordedRequest::Release { token }, Answer::Released) => Some((*token, true)),
        _ => None,
    }
}

/// The model accepts a holder that has not heard of its grant. But this holder must have asked for the lock.
fn holders_have_asked(records: &[&Record]) -> bool {
    let mut first_us = BTreeMap::new();
    for record in records.iter().filter(|record| !matches!(record.answer, Answer::NotDone { .. })) {
        if let RecordedRequest::Acquire(request) = &record.request {
            let first = first_us.entry(&request.holder).or_insert(u64::MAX);
            *first = record.call_us.min(*first);
        }
    }
    records.iter().all(|record| match &record.answer {
        Answer::Lock { holder: Some(holder), .. } => first_us.get(holder).is_some_and(|at| *at <= record.return_us),
        _ => true,
    })
}

/// A quorum field or a lock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Register {
    value: Option<String>,
    token: u64,
    holder: Option<String>,
    /// The lease lasts at least until this time. `None` if no holder has heard of its grant.
    lease_until_us: Option<u64>,
    /// The number of applied records that have a [`rank`].
    ranked: usize,
}

impl Model for Register {
    type State = Self;
    /// A record, and the number of records with a lower [`rank`].
    type Op = (Record, Option<usize>);
    type Metadata = ();

    fn init() -> Self {
        Self::default()
    }

    fn step(state: &Self, (record, lower_ranks): &Self::Op) -> (bool, Self) {
        let mut next = Self { ranked: state.ranked + usize::from(lower_ranks.is_some()), ..state.clone() };
        (lower_ranks.is_none_or(|count| count <= state.ranked) && next.apply(record), next)
    }
}

impl Register {
    /// Returns false if the answer is impossible in this state.
    fn apply(&mut self, Record { request, answer, call_us, return_us, .. }: &Record) -> bool {
        let may_pass = self.lease_until_us.is_none_or(|until_us| until_us <= *return_us);
        match (request, answer) {
            (RecordedRequest::Read { .. }, Answer::Value { value }) => self.value == *value,
            (RecordedRequest::Write { test: test @ Some(_), .. }, Answer::TestFailed) => self.value != *test,
            (RecordedRequest::Write { value, test }, Answer::Written { .. } | Answer::Unknown { .. }) => {
                let applies = test.is_none() || self.value == *test;
                if applies {
                    self.value = Some(value.clone());
                }
                applies || matches!(answer, Answer::Unknown { .. })
            }
            (RecordedRequest::Acquire(request), Answer::Granted { token, expires_in_ms }) => {
                self.show(*token, Some(&request.holder), may_pass) && self.extend(call_us + expires_in_ms * 1_000)
            }
            (RecordedRequest::Renew { token: asked }, Answer::Granted { token, expires_in_ms }) => {
                asked == token && self.token == *token && self.extend(call_us + expires_in_ms * 1_000)
            }
            (RecordedRequest::ReadLock, Answer::Lock { token, holder })
            | (RecordedRequest::Acquire(_), Answer::Lock { token, holder: holder @ Some(_) }) => {
                self.show(*token, holder.as_ref(), may_pass)
            }
            (RecordedRequest::Renew { token }, Answer::NotHolder) => !self.end(*token) || may_pass,
            (RecordedRequest::Release { token }, Answer::Released) => self.end(*token),
            // If a node must repeat its ballot, it can find that its first ballot has passed the lock to a waiter.
            (RecordedRequest::Release { token }, Answer::Unknown { .. } | Answer::NotHolder) => {
                self.end(*token);
                true
            }
            _ => false,
        }
    }

    /// An answer shows this token and this holder. The grant itself may have no record: its answer was lost, or the
    /// lock passed to a waiter. Only such a grant can be withdrawn without a release.
    fn show(&mut self, token: u64, holder: Option<&String>, may_pass: bool) -> bool {
        let is_withdrawn = token == self.token && holder.is_none() && self.lease_until_us.is_none();
        if is_withdrawn || token > self.token && may_pass {
            self.token = token;
            self.holder = holder.cloned();
            self.lease_until_us = None;
        }
        self.token == token && self.holder.as_ref() == holder
    }

    /// Returns false if the lock is free.
    fn extend(&mut self, until_us: u64) -> bool {
        self.lease_until_us = self.lease_until_us.max(Some(until_us));
        self.holder.is_some()
    }

    /// Ends the grant with this token. Returns false if the lock has another token.
    fn end(&mut self, token: u64) -> bool {
        if self.token == token {
            self.holder = None;
            self.lease_until_us = None;
        }
        self.token == token
    }
}

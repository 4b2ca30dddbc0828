//! Simulates clients that ask a quorum to decide a field of a document. Some of them hold the document's lock.

use std::collections::BTreeMap;

use folkmoot_core::crdt::Value;
use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_core::engine::consensus::lock::{LockChange, RequestId, Waiter};
use folkmoot_core::engine::consensus::{FieldsChange, FieldsOutcome, FieldsVerdict, QuorumReply, QuorumResult};
use serde_json::json;

use super::oracle::decisions::Asked;
use super::plain::plain;
use super::probe::Probe;
use super::quorum_requests::Question;
use super::rng::Rng;
use super::trace::What;
use super::workload::Transaction;
use super::world::World;

/// The collection of the documents that clients decide about.
const COLLECTION: &str = "decided";
/// The number of documents in `COLLECTION`.
pub const DOCUMENTS: usize = 3;
/// The field that is decided.
pub const FIELD: &str = "owner";

#[derive(Debug, Default)]
pub struct Decisions {
    rng: Rng,
    /// The tokens that clients believe they hold, by client and document.
    held: BTreeMap<(usize, usize), u64>,
    /// The last value of the field that each client received, by client and document.
    seen: BTreeMap<(usize, usize), Option<Vec<u8>>>,
    requests: u128,
}

pub fn name(document: usize) -> String {
    format!("{COLLECTION}/d{document}")
}

impl Decisions {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "decisions"), ..Self::default() }
    }

    /// Picks the client's next change at random.
    fn next_change(&mut self, client: usize, document: usize) -> FieldsChange {
        self.requests += 1;
        let request = RequestId(self.requests);
        let mut change = FieldsChange::read(request);
        if self.rng.happens(0.15) {
            return change;
        }
        let value = Value::encode_json(&json!(format!("c{client}-{}", self.requests)));
        change.set = vec![(FIELD.to_owned(), Some(value).filter(|_| !self.rng.happens(0.1)))];
        if self.rng.happens(0.5) {
            let seen = self.seen.get(&(client, document)).cloned().flatten();
            change.tests = vec![(FIELD.to_owned(), seen)];
        }
        match self.held.get(&(client, document)).copied() {
            Some(token) => {
                change.token = Some(token);
                change.release = self.rng.happens(0.4);
            }
            None if self.rng.happens(0.3) => {
                let lease_ms = self.rng.between(100, 1_000);
                let waiter = Waiter { holder: format!("client-{client}"), request, lease_ms };
                change.take = Some(LockChange::Acquire { waiter, waits: false, expired: None });
            }
            None => {}
        }
        change
    }
}

impl World {
    /// A client asks a quorum about a document. The client creates the document if its node does not have it.
    pub(super) fn decider_acts(&mut self, home: usize, client: usize, transaction: &mut Transaction) {
        let document = self.decisions.rng.index(DOCUMENTS);
        if !self.is_visible(home, &name(document)) {
            let fields = [("n".to_owned(), json!(document))].into_iter().collect();
            let address = Address::parse(&name(document)).ok();
            return transaction.writes.extend(address.map(|address| (address, Write::Put(fields))));
        }
        let change = self.decisions.next_change(client, document);
        self.have_decided(home, client, document, change);
    }

    fn have_decided(&mut self, home: usize, client: usize, document: usize, change: FieldsChange) {
        let (name, asked) = (name(document), self.decided.asks(&name(document), change.clone()).into());
        self.note(home, None, What::Write, || {
            plain(&format!("client {client} asks a quorum to decide {name}: {change:?}"))
        });
        self.ask_fields(home, &name, change, Question::Decision { client, document, asked });
    }

    /// A client receives the answer of its node.
    pub(super) fn decision_told(&mut self, host: usize, place: (usize, usize), asked: &Asked, outcome: QuorumResult) {
        let Ok(QuorumReply::Fields(verdict)) = outcome else { return };
        self.probes.reached(Probe::FieldDecided);
        let checked = self.decided.told(asked, &verdict);
        self.record_verdict(host, checked);
        self.learn(place, asked, &verdict);
    }

    /// Updates the client's last seen value and its lock token from the answer.
    fn learn(&mut self, place: (usize, usize), asked: &Asked, verdict: &FieldsVerdict) {
        let decisions = &mut self.decisions;
        decisions.seen.insert(place, verdict.guard.fields.get(FIELD).map(<[u8]>::to_vec));
        match &verdict.outcome {
            FieldsOutcome::Done if asked.change.release => drop(decisions.held.remove(&place)),
            FieldsOutcome::Done if asked.change.take.is_some() => {
                decisions.held.insert(place, verdict.guard.lock.token);
            }
            FieldsOutcome::NotHolder => {
                self.probes.reached(Probe::StaleTokenDecidesNothing);
                decisions.held.remove(&place);
            }
            FieldsOutcome::Differs(_) => self.probes.reached(Probe::TestFailed),
            FieldsOutcome::Held => self.probes.reached(Probe::GuardedByAnother),
            _ => {}
        }
    }

    /// After healing, a node asks a quorum about every document. The node then writes the decisions into the documents,
    /// so that all nodes receive them.
    pub(super) fn read_decisions_at_end(&mut self) {
        let Some(home) = self.home_with_quorum() else { return };
        for document in 0..DOCUMENTS {
            let before = self.probes.count(Probe::FieldDecided);
            let is_read = |world: &Self| {
                let is_known = world.decided.knows(&name(document)) && world.is_visible(home, &name(document));
                !is_known || world.probes.count(Probe::FieldDecided) != before
            };
            self.pursue(self.now_us + 20_000_000, 2_000_000, is_read, |world| {
                world.have_decided(home, 0, document, FieldsChange::read(RequestId(0)));
            });
        }
        self.decided.complete.push(COLLECTION);
    }
}

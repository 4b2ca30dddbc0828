//! Simulates clients that ask a quorum to decide a field of a document. Some of them hold the document's lock.

use std::collections::BTreeMap;

use folkmoot_core::crdt::Value;
use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_core::engine::paxos::lock::{LockChange, RequestId, Waiter};
use folkmoot_core::engine::paxos::{FieldsChange, FieldsOutcome, FieldsVerdict, QuorumReply, QuorumResult};
use serde_json::json;

use super::driver::Driver;
use super::oracle::decisions::DecisionRequest;
use super::plain::plain;
use super::probe::Probe;
use super::quorum_requests::{Question, Request};
use super::rng::Rng;
use super::simulation::Simulation;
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

    /// A client asks a quorum about a document. The client creates the document if its node does not have it.
    pub(super) fn act(
        &mut self,
        world: &mut World,
        home: usize,
        client: usize,
        transaction: &mut Transaction,
    ) -> Option<Request> {
        let document = self.rng.index(DOCUMENTS);
        if !world.is_visible(home, &name(document)) {
            let fields = [("n".to_owned(), json!(document))].into_iter().collect();
            let address = Address::parse(&name(document)).ok();
            transaction.writes.extend(address.map(|address| (address, Write::Put(fields))));
            return None;
        }
        let change = self.next_change(client, document);
        Some(Self::request(world, home, client, document, change))
    }

    fn request(world: &mut World, home: usize, client: usize, document: usize, change: FieldsChange) -> Request {
        let asked = world.decided.asks(&name(document), change.clone()).into();
        let name = name(document);
        world.note(home, None, What::Write, || {
            plain(&format!("client {client} asks a quorum to decide {name}: {change:?}"))
        });
        Request::Fields { host: home, name, change, question: Question::Decision { client, document, asked } }
    }

    /// A client receives the answer of its node.
    pub(super) fn on_answer(
        &mut self,
        world: &mut World,
        host: usize,
        place: (usize, usize),
        asked: &DecisionRequest,
        outcome: QuorumResult,
    ) {
        let Ok(QuorumReply::Fields(verdict)) = outcome else { return };
        world.probes.reached(Probe::FieldDecided);
        let checked = world.decided.answered(asked, &verdict);
        world.record_verdict(host, checked);
        self.learn(world, place, asked, &verdict);
    }

    /// Updates the client's last seen value and its lock token from the answer.
    fn learn(&mut self, world: &mut World, place: (usize, usize), asked: &DecisionRequest, verdict: &FieldsVerdict) {
        self.seen.insert(place, verdict.register.fields.get(FIELD).map(<[u8]>::to_vec));
        match &verdict.outcome {
            FieldsOutcome::Done if asked.change.release => drop(self.held.remove(&place)),
            FieldsOutcome::Done if asked.change.take.is_some() => {
                self.held.insert(place, verdict.register.lock.token);
            }
            FieldsOutcome::NotHolder => {
                world.probes.reached(Probe::StaleTokenDecidesNothing);
                self.held.remove(&place);
            }
            FieldsOutcome::Differs(_) => world.probes.reached(Probe::TestFailed),
            FieldsOutcome::Held => world.probes.reached(Probe::GuardedByAnother),
            _ => {}
        }
    }
}

/// After healing, a node asks a quorum about every document. The node then writes the decisions into the documents,
/// so that all nodes receive them.
pub(super) fn read_at_end(simulation: &mut Simulation) {
    let Some(home) = simulation.driver.world.home_with_quorum() else { return };
    for document in 0..DOCUMENTS {
        let before = simulation.driver.world.probes.count(Probe::FieldDecided);
        let is_read = |driver: &Driver| {
            let is_known =
                driver.world.decided.knows(&name(document)) && driver.world.is_visible(home, &name(document));
            !is_known || driver.world.probes.count(Probe::FieldDecided) != before
        };
        simulation.pursue(simulation.driver.world.now_us + 20_000_000, 2_000_000, is_read, |driver| {
            let request = Decisions::request(&mut driver.world, home, 0, document, FieldsChange::read(RequestId(0)));
            driver.ask(Some(request));
        });
    }
    simulation.driver.world.decided.complete.push(COLLECTION);
}

//! Replays the trace, and checks that the nodes have exactly the acknowledged values.
//!
//! All writes of a document go through one host, in order, and wait while that host is down. So a plain map predicts
//! each field. A later write could hide the loss of an earlier one, so each batch also increments a counter.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use folkmoot_client::RequestOptions;
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_lab::documents;
use folkmoot_terminal::exit::Error;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;

use super::fault::{Roles, name};
use super::fleet::Fleet;
use super::journal::{Journal, Oracle};

const BATCH_WRITES_MAX: usize = 500;

/// The trace repeats, and then overwrites its documents. So the data stops growing.
type Steps = std::iter::Cycle<std::vec::IntoIter<Vec<(Address, Write)>>>;
type Fields = Map<String, Value>;

#[derive(Debug)]
pub struct Writes {
    steps: RefCell<Steps>,
    lanes: Vec<Lane>,
    /// The acknowledged fields, by collection and id.
    expected: RefCell<BTreeMap<String, BTreeMap<String, Fields>>>,
    /// The documents of batches with an unknown outcome. Nobody can predict their values.
    uncertain: RefCell<BTreeSet<String>>,
}

#[derive(Debug, Default)]
struct Lane {
    waiting: RefCell<Vec<(Address, Write)>>,
    /// The session token makes a new host wait for the writes of the old one. The lock allows one request at a time.
    clock: Mutex<Option<String>>,
}

impl Writes {
    pub fn new(steps: Vec<Vec<(Address, Write)>>, roles: Roles) -> Self {
        let steps = RefCell::new(steps.into_iter().cycle());
        let lanes = roles.active().map(|_| Lane::default()).collect();
        Self { steps, lanes, expected: RefCell::default(), uncertain: RefCell::default() }
    }

    /// Queues the next events of the trace at their hosts.
    pub fn advance(&self, events: usize) {
        for write in self.steps.borrow_mut().by_ref().take(events).flatten() {
            self.lanes[lane_of(&write.0, self.lanes.len())].waiting.borrow_mut().push(write);
        }
    }

    /// Sends the waiting writes of a host as one batch.
    pub async fn send(&self, fleet: &Fleet, host: usize, durability: &str, journal: &Journal) {
        let lane = &self.lanes[host];
        let mut clock = lane.clock.lock().await;
        let mut batch: Vec<_> = lane.waiting.borrow().iter().take(BATCH_WRITES_MAX).cloned().collect();
        let taken = batch.len();
        let count = Write::Upsert(vec![Edit::Incr { field: "count".to_owned(), by: 1 }]);
        batch.push((documents::address(&format!("batches/{}", name(host))), count));
        let options = RequestOptions { clock: clock.clone(), ..RequestOptions::default() };
        match documents::send_with(&fleet.clients[host], &batch, durability, &options).await {
            Ok(answer) => {
                *clock = answer.clock;
                journal.count("trace: acknowledged writes", taken);
                batch.into_iter().for_each(|(address, write)| self.expect(&address, write));
            }
            Err(error) if error.may_retry() => return journal.count("trace: batches that had to wait", 1),
            Err(error) => {
                journal.violation(Oracle::Operation, &format!("a batch failed on {}: {error}", name(host)));
                if error.is_unknown() {
                    let names = batch.iter().map(|(address, _)| format!("{}/{}", address.collection(), address.id()));
                    self.uncertain.borrow_mut().extend(names);
                }
            }
        }
        lane.waiting.borrow_mut().drain(..taken);
    }

    /// The last write of an ephemeral host, which must outlive its disk. It is safe to repeat.
    pub async fn send_last(&self, fleet: &Fleet, host: usize, round: usize) -> Result<usize, Error> {
        let (address, write) = documents::put(&format!("last/{}-{round}", name(host)), json!({ "round": round }));
        documents::send(&fleet.clients[host], &[(address.clone(), write.clone())], "replicas:2").await?;
        self.expect(&address, write);
        Ok(1)
    }

    fn expect(&self, address: &Address, write: Write) {
        let mut expected = self.expected.borrow_mut();
        let collection = expected.entry(address.collection().to_owned()).or_default();
        let fields = collection.entry(address.id().to_owned()).or_default();
        match write {
            Write::Put(new) => *fields = new,
            Write::Upsert(edits) => edits.into_iter().for_each(|edit| apply(fields, edit)),
            other => unreachable!("a trace has no {other:?}"),
        }
    }

    /// Compares all documents of one node. No batch may be on its way.
    pub async fn check(&self, fleet: &Fleet, host: usize) -> Result<usize, Error> {
        let mut checked = 0;
        let mut wrong = Vec::new();
        let collections: Vec<String> = self.expected.borrow().keys().cloned().collect();
        for collection in collections {
            let stored = documents::read(&fleet.clients[host], &collection).await?;
            for (id, fields) in &self.expected.borrow()[&collection] {
                let document = format!("{collection}/{id}");
                let found = stored.get(id).unwrap_or(&Value::Null);
                if !self.uncertain.borrow().contains(&document) {
                    checked += 1;
                    let differs = fields.iter().find(|(field, value)| !is_same(value, &found[*field]));
                    wrong.extend(
                        differs.map(|(key, value)| format!("{document} has {key} = {}, not {value}", found[key])),
                    );
                }
            }
        }
        match wrong.first() {
            None => Ok(checked),
            Some(first) => Err(Error::Oracle(format!("on {}, {first} ({} documents differ)", name(host), wrong.len()))),
        }
    }
}

fn lane_of(address: &Address, lanes: usize) -> usize {
    let mut hasher = DefaultHasher::new();
    address.hash(&mut hasher);
    (hasher.finish() % lanes as u64) as usize
}

fn apply(fields: &mut Fields, edit: Edit) {
    let others = |field: &str, value: &Value| -> Vec<Value> {
        fields.get(field).and_then(Value::as_array).into_iter().flatten().filter(|it| *it != value).cloned().collect()
    };
    let (value, field) = match edit {
        Edit::Set { field, value } => (value, field),
        Edit::Incr { field, by } => (json!(fields.get(&field).and_then(Value::as_i64).unwrap_or(0) + by), field),
        Edit::Add { field, value } => (Value::Array([others(&field, &value), vec![value]].concat()), field),
        Edit::Remove { field, value } => (Value::Array(others(&field, &value)), field),
        other => unreachable!("a trace has no {other:?}"),
    };
    fields.insert(field, value);
}

/// The arrays of a trace are sets. A document does not show an empty set.
fn is_same(expected: &Value, found: &Value) -> bool {
    match (expected, found) {
        (Value::Array(set), Value::Array(found)) => set.len() == found.len() && set.iter().all(|it| found.contains(it)),
        (Value::Array(set), Value::Null) => set.is_empty(),
        _ => expected == found,
    }
}

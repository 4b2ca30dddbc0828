//! The workload generator. Its writes cover every field type, batches of documents, removals and re-adds, hot keys and
//! heartbeats.

use std::fmt;
use std::sync::Arc;

use folkmoot_core::document::Address;
use folkmoot_core::document::plan::{Edit, Write};
use folkmoot_core::engine::schemas;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

use super::fault::name_of;
use super::rng::Rng;
use super::scenario::Workload;
use super::{conflicting_writes, laws, merges, retention};

/// A kind of write in the `mix` of a scenario. Keep the names in alphabetical order: a seed draws from the kinds in
/// this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Adds an element to a set.
    Add,
    /// Activates an advisor model, or removes it.
    Advise,
    /// Writes several documents, all or none.
    Batch,
    /// Calls a tool through the cache, or invalidates entries.
    Cache,
    /// Writes a `contested` register.
    Contested,
    /// Increments a counter in a document that other clients may delete.
    Count,
    /// Asks a quorum to read or change a field.
    Decide,
    /// Deletes a document.
    Delete,
    /// Reads, changes and writes a balance under one or two locks.
    Deposit,
    /// Writes a register in the collection for conflict tests. This collection uses every resolver.
    Dispute,
    /// Fences a replica, releases it, or discards its writes beyond the fence.
    Fence,
    /// Writes a register in which the first writer wins.
    First,
    /// Adds a task that needs CPUs, and lets each host ask for as many tasks as fit.
    Fit,
    /// Turns a flag on or off.
    Flag,
    /// Writes the same few fields of the client's own document, over and over.
    Heartbeat,
    /// Increments a counter in a document that is never deleted, so its sum is known.
    Incr,
    /// Changes the indexes and a resolver in the schema of the collection that most writes go to.
    Index,
    /// Registers or removes an instance that its node checks, or lets an instance fail or recover.
    Instance,
    /// Edits a `json` field.
    Json,
    /// Leaves the record of an idempotency key.
    Key,
    /// Adds or deletes a statement, decides a conflict between two, or undoes the decision.
    Knowledge,
    /// Writes a hundred new documents at once.
    Load,
    /// Acquires, renews or releases a lock, or writes to the resource that it protects.
    Lock,
    /// Changes a counter in a map.
    MapIncr,
    /// Writes a key of a map.
    MapSet,
    /// Removes a key of a map.
    MapUnset,
    /// Writes a field that keeps the maximum.
    Max,
    /// Writes or removes a field whose resolver needs a base. It is never part of a batch, because the ledger cannot
    /// tell a removal and a write in one transaction from an overwrite.
    Merge,
    /// Sends a message, or receives and acknowledges messages.
    Message,
    /// Publishes a metric of a worker, or assigns work by a metric.
    Metric,
    /// Writes a field that keeps the minimum.
    Min,
    /// Makes a random write of the reference model of merges.
    Model,
    /// Reserves or releases capacity on a worker, or reclaims the share of a replica that seems lost.
    Place,
    /// Writes a policy, or deletes it.
    Policy,
    /// Creates or replaces a document.
    Put,
    /// Adds a task to the queue of a site or to a shared one, which steady workers at each host serve.
    Queue,
    /// Removes an element from a set.
    Remove,
    /// A person reopens a conflict that was resolved before.
    Reopen,
    /// Makes a numbered increment, or repeats one whose answer was lost.
    Repeat,
    /// Reserves CPUs for a VM beside the tasks of `Fit`, or releases them.
    Reserve,
    /// Creates a task with the id of one that the node has seen deleted, or has never seen.
    Reuse,
    /// Changes the schema of the collection that `Dispute` writes to.
    Schema,
    /// Adds or removes a service that the nodes check, or lets a service fail or recover.
    Service,
    /// Writes a register.
    Set,
    /// A person resolves a conflict that their node lists.
    Settle,
    /// Writes an undeclared field, each time with a random type.
    Shape,
    /// Adds to a counter, resets it to 0, or deletes it.
    Tally,
    /// Creates a task, works on it, cancels it or retries it.
    Task,
    /// Edits a `text` field.
    Text,
    /// Writes the next step of a [`Recording`].
    Trace,
    /// Creates or renews a document with a time to live, or shortens the retention of tasks.
    Ttl,
    /// Removes a field.
    Unset,
    /// Creates, runs, stops or migrates a VM, or writes to its disk.
    Vm,
    /// Declares the capacity of a host, drains it or undrains it, or lets an automatic worker ask for work.
    Worker,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&name_of(self))
    }
}

/// The durability that a write waits for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Durability {
    /// The node has applied the write.
    Memory,
    /// The write is on the disk of the node.
    #[default]
    Local,
    /// The write is on the disks of this many nodes.
    Replicas(usize),
}

impl Durability {
    /// Parses a durability as a scenario spells it.
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "memory" => Some(Self::Memory),
            "local" => Some(Self::Local),
            name => name.strip_prefix("replicas:")?.parse().ok().filter(|n| *n > 0).map(Self::Replicas),
        }
    }
}

/// A transaction, as a client requests it.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    /// The changes, which are applied together.
    pub writes: Vec<(Address, Write)>,
    /// What the client waits for.
    pub durability: Durability,
    /// The increments of counters that are never deleted. Each pair is a document name and an amount.
    pub increments: Vec<(String, i64)>,
    /// An action on one of the conflicts at the client's node. The action adds a write to the transaction.
    pub conflict_action: Option<ConflictAction>,
    /// The kind of work for which the client asks a quorum.
    pub asks: Option<Kind>,
}

/// An action of a person on a conflict.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConflictAction {
    /// Resolves an open conflict.
    Settle,
    /// Opens a resolved conflict again.
    Reopen,
}

/// The writes of a real cluster. Each step is one transaction. A scenario with `trace` in its mix replays the steps in
/// order, starting at a step that the seed draws.
#[derive(Clone, Debug)]
pub struct Recording(pub Arc<[Vec<(Address, Write)>]>);

/// Recordings are equal only if they share the same memory. Their steps are not compared.
impl PartialEq for Recording {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Generates the random transactions of all clients.
#[derive(Debug, Default)]
pub struct WorkloadGenerator {
    rng: Rng,
    recording: Option<Recording>,
    /// The next step of the recording.
    step: usize,
    mix: Vec<(Kind, u64)>,
    durability: Vec<(Durability, u64)>,
    keys: u64,
    loads: u64,
}

/// Number of documents that one `load` writes.
const LOAD_LEN: usize = 100;

/// Most writes go to this collection. `SCHEMA` declares the field types that cannot be inferred.
pub const COLLECTION: &str = "things";
/// The schema of [`COLLECTION`], as JSON.
pub const SCHEMA: &str = r#"{"fields":{
    "armed":{"type":"flag"},"high":{"type":"max"},"low":{"type":"min"},"born":{"type":"fww"},"beat":{"type":"lww"},
    "notes":{"type":"text"},"tree":{"type":"json"},"host":{"type":"contested","resolver":"manual"},"by":{"type":"map"},
    "count":{"type":"pncounter"},"tags":{"type":"orset"},"state":{"type":"contested","resolver":"last_writer"}}}"#;
/// The collection of the counters that are never deleted or unset.
pub const COUNTERS: &str = "counters";
/// The field that clients increment in the documents of [`COUNTERS`].
pub const COUNTER: &str = "n";

impl WorkloadGenerator {
    /// The same workload and seed always give the same transactions.
    pub fn new(workload: &Workload, seed: u64) -> Self {
        let level = |(name, weight): (&String, &u64)| Durability::named(name).map(|level| (level, *weight));
        let steps = workload.recording.as_ref().map_or(0, |recording| recording.0.len());
        Self {
            rng: Rng::of(seed, "workload"),
            recording: workload.recording.clone(),
            // Draw the first step from a separate stream, so that a recording does not change other random choices.
            step: Rng::of(seed, "recording").index(steps.max(1)),
            mix: workload.mix.iter().map(|(kind, weight)| (*kind, *weight)).collect(),
            durability: workload.durability.iter().filter_map(level).collect(),
            keys: workload.keys,
            loads: 0,
        }
    }

    /// The next transaction of `client`.
    pub fn transaction(&mut self, client: usize) -> Option<Transaction> {
        let kind = self.rng.weighted(&self.mix)?;
        let durability = self.rng.weighted(&self.durability).unwrap_or_default();
        let mut transaction = Transaction { durability, ..Transaction::default() };
        if kind == Kind::Batch {
            let stands_alone = |kind: Kind| matches!(kind, Kind::Batch | Kind::Merge | Kind::Tally);
            let inner: Vec<_> = self.mix.iter().copied().filter(|(kind, _)| !stands_alone(*kind)).collect();
            for _ in 0..self.rng.between(2, 5) {
                let kind = self.rng.weighted(&inner).unwrap_or(Kind::Set);
                self.add(kind, client, &mut transaction);
            }
        } else {
            self.add(kind, client, &mut transaction);
        }
        Some(transaction)
    }

    /// Draws a key. Half of all draws fall on a few hot keys.
    fn key(&mut self) -> u64 {
        let hot = self.rng.happens(0.5);
        self.rng.below(if hot { self.keys.div_ceil(8) } else { self.keys })
    }

    fn add(&mut self, kind: Kind, client: usize, transaction: &mut Transaction) {
        let id = self.key().to_string();
        let n = self.rng.below(1_000) as i64;
        let small = self.rng.below(6);
        let (collection, id, write) = match kind {
            Kind::Incr => {
                let by = n % 21 - 7;
                transaction.increments.push((format!("{COUNTERS}/{id}"), by));
                (COUNTERS, id, Write::Upsert(vec![Edit::Incr { field: COUNTER.to_owned(), by }]))
            }
            Kind::Tally => {
                let write = match small {
                    0 => Write::Delete,
                    1 => Write::Put(Map::from_iter([("count".to_owned(), json!(0))])),
                    _ => Write::Upsert(vec![Edit::Incr { field: "count".to_owned(), by: 1 + n % 100 }]),
                };
                (COLLECTION, format!("tally-{id}"), write)
            }
            Kind::Heartbeat => {
                let fields = [("beat", json!(n)), ("state", json!(small)), ("note", json!("x".repeat(small as usize)))];
                let edits = fields.map(|(name, value)| set(name, value));
                (COLLECTION, format!("client-{client}"), Write::Upsert(edits.into()))
            }
            Kind::Put => {
                let tags = [colour(small), json!("new")];
                let fields = json!({"state": small, "tags": tags, "count": n % 10, "beat": n, "low": n});
                let Json::Object(mut fields) = fields else { return };
                fields.retain(|_, _| !self.rng.happens(0.3));
                (COLLECTION, id, Write::Put(fields))
            }
            Kind::Delete => (COLLECTION, id, Write::Delete),
            Kind::Load => {
                self.loads += 1;
                for at in 0..LOAD_LEN {
                    let fields = json!({"state": "running", "owner": format!("client-{client}"), "n": at});
                    let Json::Object(fields) = fields else { return };
                    push(transaction, "load", &format!("{}-{at}", self.loads), Write::Put(fields));
                }
                return;
            }
            Kind::Dispute => {
                let (field, value) = conflicting_writes::write(&mut self.rng, n);
                (conflicting_writes::COLLECTION, id, Write::Upsert(vec![set(&field, value)]))
            }
            Kind::Merge => (merges::COLLECTION, id, merges::write(&mut self.rng)),
            Kind::Schema => {
                let schema = conflicting_writes::schema(&mut self.rng);
                (schemas::COLLECTION, conflicting_writes::COLLECTION.to_owned(), definition(schema))
            }
            Kind::Index => {
                let Ok(mut schema) = serde_json::from_str::<Json>(SCHEMA) else { return };
                let fields = ["state", "host", "count", "by.k1", "notes", "tree.a", "shape", "armed"];
                schema["index"] = fields.into_iter().filter(|_| self.rng.happens(0.4)).collect();
                schema["fields"]["state"]["resolver"] = json!(["last_writer", "max", "keep_all"][small as usize % 3]);
                (schemas::COLLECTION, COLLECTION.to_owned(), definition(schema))
            }
            Kind::Policy => {
                let name = ["first", "second"][n as usize % 2];
                let policy = conflicting_writes::policy(&mut self.rng);
                (schemas::POLICIES, name.to_owned(), policy.map_or(Write::Delete, definition))
            }
            Kind::Advise => {
                let model = conflicting_writes::model(&mut self.rng);
                (schemas::ADVISOR, schemas::ADVISOR_MODEL.to_owned(), model.map_or(Write::Delete, definition))
            }
            Kind::Trace => {
                let Some(Recording(steps)) = &self.recording else { return };
                let Some(writes) = steps.get(self.step) else { return };
                transaction.writes.extend(writes.iter().cloned());
                self.step = (self.step + 1) % steps.len();
                return;
            }
            Kind::Cache | Kind::Metric | Kind::Service | Kind::Instance => return transaction.asks = Some(kind),
            Kind::Key | Kind::Knowledge | Kind::Ttl | Kind::Worker => return transaction.asks = Some(kind),
            Kind::Deposit | Kind::Message | Kind::Model | Kind::Repeat => return transaction.asks = Some(kind),
            Kind::Fit | Kind::Queue | Kind::Reserve | Kind::Reuse => return transaction.asks = Some(kind),
            Kind::Settle => return transaction.conflict_action = Some(ConflictAction::Settle),
            Kind::Reopen => return transaction.conflict_action = Some(ConflictAction::Reopen),
            Kind::Lock | Kind::Decide | Kind::Task | Kind::Place | Kind::Fence | Kind::Vm => {
                return transaction.asks = Some(kind);
            }
            _ => (COLLECTION, id, Write::Upsert(edits(kind, client, n, small))),
        };
        push(transaction, collection, &id, write);
    }
}

pub(super) fn set(field: &str, value: Json) -> Edit {
    Edit::Set { field: field.to_owned(), value }
}

fn colour(small: u64) -> Json {
    json!(["red", "green", "blue", "grey", "black", "white"][small as usize])
}

/// Returns the edits for a kind of write that changes a single field.
fn edits(kind: Kind, client: usize, n: i64, small: u64) -> Vec<Edit> {
    let field = str::to_owned;
    let edit = match kind {
        Kind::Shape => {
            let value = [json!(n), json!("text"), json!([n, small, n]), json!({"a": n, "b": []}), json!({}), json!([])];
            let typed = match n % 6 {
                0 => Edit::Add { field: field("shape"), value: colour(small) },
                1 => Edit::Incr { field: field("shape"), by: n },
                2 => Edit::IncrKey { field: field("shape"), key: "a".into(), by: n },
                _ => return vec![set("shape", value[small as usize].clone())],
            };
            // These edits need a field of a certain type, so unset the field first.
            return vec![Edit::Unset { field: field("shape") }, typed];
        }
        Kind::Contested => set("host", json!(format!("w{small}"))),
        Kind::Count => Edit::Incr { field: field("count"), by: n % 9 - 3 },
        Kind::Add => Edit::Add { field: field("tags"), value: colour(small) },
        Kind::Remove => Edit::Remove { field: field("tags"), value: colour(small) },
        Kind::Flag => set("armed", json!(n % 2 == 0)),
        Kind::Max => set("high", json!(n)),
        Kind::Min => set("low", json!(n)),
        Kind::First => set("born", json!(n)),
        Kind::MapSet => Edit::SetKey { field: field("by"), key: format!("k{small}"), value: json!(n) },
        Kind::MapUnset => Edit::UnsetKey { field: field("by"), key: format!("k{small}") },
        Kind::MapIncr => Edit::IncrKey { field: field("by"), key: format!("c{small}"), by: n % 5 },
        Kind::Text => Edit::Splice { field: field("notes"), at: 0, delete: 0, insert: format!("{client}") },
        Kind::Json => set("tree", json!({"a": n, "b": [small]})),
        Kind::Unset => {
            let fields = ["state", "high", "low", "born", "armed", "host", "tags", "by"];
            Edit::Unset { field: field(fields[n as usize % fields.len()]) }
        }
        _ => set("state", json!(n)),
    };
    vec![edit]
}

fn push(transaction: &mut Transaction, collection: &str, id: &str, write: Write) {
    if let Ok(address) = Address::new(collection, id) {
        transaction.writes.push((address, write));
    }
}

/// The documents that declare the schemas, written once by the first node.
pub fn schemas(workload: &Workload) -> Vec<(Address, Write)> {
    let of_merges = workload.mix.contains_key(&Kind::Merge).then(merges::schema);
    let of_laws = workload.mix.contains_key(&Kind::Model).then(|| laws::schema().to_json());
    let all = [
        (COLLECTION, serde_json::from_str(SCHEMA).ok()),
        (merges::COLLECTION, of_merges),
        (laws::COLLECTION, of_laws),
        (retention::SESSIONS, workload.mix.contains_key(&Kind::Ttl).then(retention::schema)),
    ];
    let write = |(name, schema): (&str, Option<Json>)| {
        Some((Address::new(schemas::COLLECTION, name).ok()?, definition(schema?)))
    };
    all.into_iter().filter_map(write).collect()
}

/// The content of a document that defines a schema, a policy or a model.
pub(super) fn definition(definition: Json) -> Write {
    Write::Put(Map::from_iter([(schemas::DEFINITION.to_owned(), definition)]))
}

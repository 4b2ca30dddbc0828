//! A scenario describes a simulation in a TOML file. The scenarios are in `simulations/`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use folkmoot_core::clock::Millis;
use folkmoot_core::document::Schema;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::toml::check_toml;
use folkmoot_core::engine::Expiry;
use folkmoot_fleet::capacity::Amounts;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value as Json};
use toml::de::{DeTable, DeValue};

use super::actor::Actor;
pub use super::ageing::Ageing;
use super::fault::{Fault, FaultKind, REPLACE_MS_MAX, RETIRE_MS_MAX};
use super::invariant::{Documents, Invariant};
use super::names;
use super::validation::{Checked, Mistake};
use super::workload::{Kind, Recording};

/// The description of a simulation. [`Scenario::parse`] reads and validates it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The version of the file format. It must be [`Scenario::VERSION`].
    pub version: u32,
    /// Identifies the scenario in reports.
    pub name: String,
    /// The purpose of the scenario, in a line or two.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub about: String,
    /// The range of seeds, like `1..500`. Both ends are included.
    #[serde(default = "default_seeds")]
    pub seeds: String,
    /// If false, the seed adds no faults to those of the scenario, and no bystander, relay trees or earlier starts.
    /// The default is true, unless the scenario has the user's data, actors or invariants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extra_faults: Option<bool>,
    /// The simulated nodes and their settings.
    #[serde(default)]
    pub cluster: Cluster,
    /// The behaviour of the links without faults.
    #[serde(default)]
    pub network: Network,
    /// The speed of the disks.
    #[serde(default)]
    pub disk: DiskTimes,
    /// What the clients do.
    #[serde(default, skip_serializing_if = "Workload::is_default")]
    pub workload: Workload,
    /// The user's schemas, as in the configuration of a node.
    #[serde(default, serialize_with = "write_schemas", skip_serializing_if = "BTreeMap::is_empty")]
    pub collections: BTreeMap<String, Schema>,
    /// The documents with which the cluster begins.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub documents: Documents,
    /// The limits of each worker, on which actors can reserve capacity.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub capacity: BTreeMap<String, Amounts>,
    /// The user's own clients.
    #[serde(default, rename = "actor", skip_serializing_if = "Vec::is_empty")]
    pub actors: Vec<Actor>,
    /// The conditions that the user's documents must meet.
    #[serde(default, rename = "invariant", skip_serializing_if = "Vec::is_empty")]
    pub invariants: Vec<Invariant>,
    /// Limits of the engine that differ from the defaults, see `engine/limits.rs`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<String, u64>,
    /// Faults at fixed times.
    #[serde(default, rename = "fault", skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<Fault>,
    /// Faults at random times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storm: Option<Storm>,
    /// What a run must achieve, in addition to the invariants.
    #[serde(default, rename = "expect", skip_serializing_if = "Vec::is_empty")]
    pub expects: Vec<Expect>,
    /// Lets each seed turn off some features.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swarm: Option<Swarm>,
    /// Workers that compete for a lock or a VM. Only the lab with real processes runs a contest, see
    /// `lab/chaos/contest.rs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contest: Option<Contest>,
}

/// The simulated nodes and their settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Cluster {
    /// The size of the cluster.
    pub nodes: usize,
    /// All nodes start within this time.
    pub start_within: Millis,
    /// The maximum error of each wall clock at the start.
    pub skew_ms: u64,
    /// If true, all members know each other from the start, and report their hosts. Use this in scenarios that do not
    /// test joining.
    pub acquainted: bool,
    /// The number of VMs that run from the start. Their hosts renew the leases. It needs `acquainted`.
    #[serde(skip_serializing_if = "is_zero")]
    pub leased_vms: usize,
    /// If true, the cluster has one more member, which is off during the whole run. It is no voter.
    pub bystander: bool,
    /// The number of times that the first node has started and written before the run.
    pub earlier_starts: u16,
    /// Makes the cluster old.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ageing: Option<Ageing>,
    /// The nodes that have the setting `vote = off`.
    #[serde(skip_serializing_if = "Vec::is_empty", with = "names")]
    pub non_voting: Vec<usize>,
    /// The nodes that are ephemeral.
    #[serde(skip_serializing_if = "Vec::is_empty", with = "names")]
    pub ephemeral: Vec<usize>,
    /// The nodes that begin with the previous feature level. A restart may upgrade them.
    #[serde(skip_serializing_if = "Vec::is_empty", with = "names")]
    pub previous_level: Vec<usize>,
    /// The setting `expire_after` of the permanent nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expire_after: Option<Millis>,
    /// The same setting of the ephemeral nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ephemeral_expire_after: Option<Millis>,
    /// The setting `forget_after` of the ephemeral nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forget_after: Option<Millis>,
    /// If true, supervisors run the VMs of the workload, and operators change their failover.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub manual_failover: bool,
}

/// The behaviour of the links without faults.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Network {
    /// The shortest and the longest delay in one direction. Each link has a random delay in this range. Not used if
    /// there are `regions`.
    pub delay_ms: [f64; 2],
    /// The longest extra delay of a single message.
    pub jitter_ms: f64,
    /// The probability that a packet is lost and sent again.
    pub loss: f64,
    /// The probability that a message is lost permanently. `drop`, `duplicate` and `reorder` apply only to messages
    /// that the protocol can lose: batches, reports and heartbeats.
    pub drop: f64,
    /// The probability that a message arrives twice.
    pub duplicate: f64,
    /// The probability that a message is overtaken by the next one.
    pub reorder: f64,
    /// The bandwidth of a link in each direction. Control overtakes data that waits. The value 0 means no limit.
    pub kilobytes_per_s: u64,
    /// The shortest and the longest time until a node notices a dead connection.
    pub notice_ms: [u64; 2],
    /// The nodes that can only dial out. Two of them need a third node as their relay.
    #[serde(skip_serializing_if = "Vec::is_empty", with = "names")]
    pub behind_nat: Vec<usize>,
    /// The names of the regions. The nodes are assigned to the regions round-robin.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<String>,
    /// A matrix of one-way delays. The row is the sender's region, and the column is the receiver's region.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub region_delay_ms: Vec<Vec<f64>>,
}

/// The shortest and the longest time that a disk takes for a write.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DiskTimes {
    /// Both times, in milliseconds.
    pub sync_ms: [f64; 2],
}

/// What the clients do.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Workload {
    /// The relative frequency of each kind of write.
    pub mix: BTreeMap<Kind, u64>,
    /// Writes per second, over all clients.
    pub rate: f64,
    /// The number of documents over which the writes are spread.
    pub keys: u64,
    /// The number of clients.
    pub clients: usize,
    /// When the clients begin, from the start of the run.
    pub from: Millis,
    /// When the clients stop.
    pub until: Millis,
    /// The relative frequency of each durability.
    pub durability: BTreeMap<String, u64>,
    /// The probability that a client reads its write back. The read may go to another node, in the same session.
    pub read: f64,
    /// The recorded writes for the kind `trace` in `mix`. The caller sets this field. It is not in the TOML file.
    #[serde(skip)]
    pub recording: Option<Recording>,
    /// True if the file has this table. See [`Scenario::has_workload`].
    #[serde(skip, default = "yes")]
    pub is_in_file: bool,
}

/// Faults drawn at random, one after another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Storm {
    /// The relative frequency of each kind of fault.
    pub kinds: BTreeMap<FaultKind, u64>,
    /// The average time between two faults.
    pub every: Millis,
    /// When the storm begins, from the start of the run.
    pub from: Millis,
    /// When the storm ends.
    pub until: Millis,
    /// The shortest and the longest duration of a fault.
    pub hold: [Millis; 2],
}

/// A result that a run must achieve.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Expect {
    /// What is checked.
    pub oracle: Expectation,
    /// The time limit. Only for `converged`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within: Option<Millis>,
    /// The time limit counts from this event. The default is the later of the two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<After>,
    /// The kind of the alert, like `rolled_back`. Only for `alert`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
}

/// An expected result of a scenario. The oracles also check their usual invariants in every run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Expectation {
    /// All remaining nodes have equal clocks and equal states.
    Converged,
    /// Some node raised an alert of this kind.
    Alert,
    /// Some catch-up covered the whole state, and not only the latest writes.
    FullReconcile,
    /// No node ever listed a conflict.
    NoConflicts,
    /// Some node quarantined its store and rebuilt it.
    Rebuilt,
    /// At the end, a majority of the voters is running. Each of these voters still has the store with its promises.
    Quorum,
    /// No request to the voters failed for lack of a quorum, or ended with an unknown outcome.
    Decided,
    /// Every node had the data of the cluster before the faults ended.
    Joined,
    /// At the end, the most suitable members vote: those that all can dial and that may vote, from all regions.
    Voters,
    /// No node is wrong for over 10 s about whether a member runs and can be reached, or is behind for so long.
    Members,
    /// A lease expires, and its holder then stops the work that it did under this lease.
    Leases,
    /// No task is handed out twice, unless its worker has died.
    Once,
    /// Each side of a long partition does the offline tasks that it creates for its own site.
    OfflineWork,
}

/// The event from which a time limit counts. Each node must get all earlier writes within that time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum After {
    /// The last fault was healed.
    Heal,
    /// The last write was made.
    Writes,
}

/// Workers compete for a lock or a VM. Only one worker holds it at a time, and keeps renewing the lease. The other
/// workers wait.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contest {
    /// What the workers compete for.
    pub over: Over,
    /// The length of the lease.
    pub lease: Millis,
    /// For each worker, the node that it uses. A worker is paused together with its node. The first worker in the list
    /// is the first holder.
    #[serde(with = "names")]
    pub workers: Vec<usize>,
}

/// What the workers compete for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Over {
    /// The right to hold a lock.
    Lock,
    /// The right to run a VM.
    Vm,
}

/// With a swarm, each seed turns off some features of the scenario.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Swarm {
    /// The probability that a feature is turned off, from 0 to 1.
    pub disable_p: f64,
    /// The least and the greatest number of nodes. With it, the seed draws the whole cluster: the roles of its members,
    /// their long absences, the timers, and a few kinds of work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<[usize; 2]>,
}

impl Cluster {
    pub(super) fn expiry(&self, node: usize) -> Expiry {
        let (default, after) = match self.ephemeral.contains(&node) {
            true => (Expiry::EPHEMERAL, self.ephemeral_expire_after),
            false => (Expiry::PERMANENT, self.expire_after),
        };
        let forget_ms = self.forget_after.filter(|_| default.is_ephemeral).map_or(default.forget_ms, |after| after.0);
        Expiry { after_ms: after.map_or(default.after_ms, |after| after.0), forget_ms, ..default }
    }
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            nodes: 3,
            start_within: Millis(100),
            skew_ms: 50,
            acquainted: false,
            leased_vms: 0,
            bystander: false,
            earlier_starts: 0,
            ageing: None,
            non_voting: Vec::new(),
            ephemeral: Vec::new(),
            previous_level: Vec::new(),
            expire_after: None,
            ephemeral_expire_after: None,
            forget_after: None,
            manual_failover: false,
        }
    }
}

impl Default for Network {
    fn default() -> Self {
        Self {
            delay_ms: [1.0, 10.0],
            jitter_ms: 1.0,
            loss: 0.0,
            drop: 0.0,
            duplicate: 0.0,
            reorder: 0.0,
            kilobytes_per_s: 0,
            notice_ms: [50, 3_000],
            behind_nat: Vec::new(),
            regions: Vec::new(),
            region_delay_ms: Vec::new(),
        }
    }
}

impl Default for DiskTimes {
    fn default() -> Self {
        Self { sync_ms: [0.2, 4.0] }
    }
}

impl Default for Workload {
    fn default() -> Self {
        use Kind::*;
        Self {
            mix: [(Set, 4), (Incr, 2), (Add, 2), (Remove, 1), (Put, 1), (Delete, 1), (Batch, 1)].into(),
            rate: 100.0,
            keys: 24,
            clients: 6,
            from: Millis(300),
            until: Millis(6_000),
            durability: [("memory", 1), ("local", 3), ("replicas:2", 1)].map(|(k, v)| (k.to_owned(), v)).into(),
            read: 0.3,
            recording: None,
            is_in_file: false,
        }
    }
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

fn yes() -> bool {
    true
}

fn default_seeds() -> String {
    "1..100".into()
}

/// An error in a scenario. Lines count from 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {cause}")]
pub struct ScenarioError {
    /// The line of the mistake, counted from 1.
    pub line: usize,
    /// What is wrong.
    pub cause: String,
}

impl ScenarioError {
    /// An error about the part of a scenario that `keys` lead to, such as `fault.0.kind`.
    pub fn at(text: &str, keys: &str, cause: String) -> Self {
        let offset = offset_of(text, &Vec::from_iter(keys.split('.').map(str::to_owned)));
        Self { line: text[..offset].matches('\n').count() + 1, cause }
    }
}

impl Scenario {
    /// The version of the file format that this program reads.
    pub const VERSION: u32 = 1;

    /// True if a fault sets the wall clock of a host.
    pub(crate) fn sets_a_clock(&self) -> bool {
        self.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Jump | FaultKind::Skew))
    }

    /// Reads a scenario from TOML, and validates it.
    pub fn parse(text: &str) -> Result<Self, ScenarioError> {
        Self::parse_with(text, Self::check)
    }

    /// Like [`Scenario::parse`], and also refuses the parts that the simulator cannot run or judge.
    pub fn parse_simulated(text: &str) -> Result<Self, ScenarioError> {
        Self::parse_with(text, Self::check_simulated)
    }

    fn parse_with(text: &str, check: fn(&Self) -> Checked) -> Result<Self, ScenarioError> {
        let line_of = |at: usize| text[..at.min(text.len())].matches('\n').count() + 1;
        let syntax = |error: toml::de::Error| ScenarioError {
            line: error.span().map_or(1, |span| line_of(span.start)),
            cause: error.message().to_owned(),
        };
        check_toml(text).map_err(|error| ScenarioError { line: error.line, cause: error.cause })?;
        let scenario: Scenario = toml::from_str(text).map_err(syntax)?;
        let placed = |Mistake { path, cause }| ScenarioError { line: line_of(offset_of(text, &path)), cause };
        check(&scenario).map_err(placed)?;
        Ok(scenario)
    }

    /// The scenario as TOML. [`Scenario::parse`] reads it back.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).unwrap_or_else(|error| format!("# cannot be written down: {error}\n"))
    }

    /// The seeds to run. Empty if the field `seeds` is not valid.
    pub fn seeds(&self) -> RangeInclusive<u64> {
        parse_seeds(&self.seeds).unwrap_or(RangeInclusive::new(1, 0))
    }

    /// True if the scenario replays a recording, and the caller has not set it yet.
    pub fn lacks_recording(&self) -> bool {
        self.workload.mix.contains_key(&Kind::Trace) && self.workload.recording.is_none()
    }

    /// The time at which the last fault ends.
    pub fn healed_ms(&self) -> u64 {
        let retirements = self.faults.iter().filter(|fault| fault.kind == FaultKind::Retire).count() as u64;
        let end_ms = |fault: &Fault| match fault.kind {
            FaultKind::Retire => fault.at.0.saturating_add(retirements * RETIRE_MS_MAX),
            FaultKind::Replace => fault.at.0.saturating_add(REPLACE_MS_MAX),
            _ => fault.heal.unwrap_or(fault.at).0,
        };
        let faults = self.faults.iter().map(end_ms).max().unwrap_or(0);
        let storm = self.storm.as_ref().map_or(0, |storm| storm.until.0.saturating_add(storm.hold[1].0));
        faults.max(storm)
    }

    /// The total number of nodes, including the nodes that are added during the run.
    pub fn nodes_ever(&self) -> usize {
        self.cluster.nodes + self.faults.iter().filter(|fault| fault.kind.adds_host()).count()
    }

    /// False if the scenario has the user's data, actors or invariants, and no table `workload`.
    pub fn has_workload(&self) -> bool {
        !self.is_about_own_program() || !self.workload.is_default()
    }

    /// True if the scenario has actors, invariants, schemas or first documents.
    pub(super) fn is_about_own_program(&self) -> bool {
        let has_data = !self.collections.is_empty() || !self.documents.is_empty();
        has_data || !self.actors.is_empty() || !self.invariants.is_empty()
    }

    /// The time at which the workload and all actors have stopped.
    pub fn writes_end_ms(&self) -> u64 {
        let actors = self.actors.iter().map(|actor| actor.until_ms(self.healed_ms()));
        actors.chain(self.has_workload().then_some(self.workload.until.0)).max().unwrap_or(0)
    }

    /// Splits the fields of a document into the plain ones, and those that a quorum decides.
    pub fn split_quorum(&self, document: &str, fields: &Map<String, Json>) -> (Map<String, Json>, Map<String, Json>) {
        let schema = self.collections.get(collection_of(document));
        let kind = |field: &str| Some(schema?.field(field)?.kind);
        fields.clone().into_iter().partition(|(field, _)| kind(field) != Some(folkmoot_core::crdt::FieldKind::Quorum))
    }

    /// The collections that the scenario names. Each is a variable of its expressions.
    pub fn known_collections(&self) -> BTreeSet<String> {
        let declared = self.collections.keys().chain(self.invariants.iter().flat_map(Invariant::named_collections));
        let filled = self.documents.keys().map(|name| collection_of(name));
        let written = self.actors.iter().flat_map(Actor::collections);
        declared.map(String::as_str).chain(filled).chain(written).map(str::to_owned).collect()
    }
}

impl Workload {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Reads a range like `1..500`, which includes both ends, or a single seed.
pub fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>, String> {
    let wrong =
        || format!("`{text}` is not a range of seeds: write the first and the last one, as in 1..500, or one number");
    let number = |text: &str| text.trim().parse::<u64>().map_err(|_| wrong());
    let seeds = match text.split_once("..") {
        Some((first, last)) => number(first)?..=number(last.trim_start_matches('='))?,
        None => number(text)?..=number(text)?,
    };
    if seeds.is_empty() { Err(wrong()) } else { Ok(seeds) }
}

/// The offset of the last key of `path` that the text has.
fn offset_of(text: &str, path: &[String]) -> usize {
    let Ok(root) = DeTable::parse(text) else { return 0 };
    let root = DeValue::Table(root.into_inner());
    let mut value = &root;
    let mut offset = 0;
    for key in path {
        let next = match value {
            DeValue::Table(table) => {
                let entry = table.iter().find(|(name, _)| name.get_ref() == key.as_str());
                entry.map(|(name, value)| (name.span().start, value))
            }
            DeValue::Array(items) => {
                key.parse::<usize>().ok().and_then(|at| items.get(at)).map(|item| (item.span().start, item))
            }
            _ => None,
        };
        let Some((start, next)) = next else { break };
        value = next.get_ref();
        offset = start;
    }
    offset
}

fn write_schemas<S: Serializer>(schemas: &BTreeMap<String, Schema>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(schemas.iter().map(|(name, schema)| (name, schema.to_json())))
}

//! A peer-to-peer state store for fleets that have to keep working when the network does not.
//!
//! Embed a `Node`, and your program reads and writes JSON documents on its own host, without waiting for a server.
//! Changes spread by gossip and merge as CRDTs, so both sides of a partition carry on, and agree again when it heals.
//! Values that cannot merge stay visible as siblings. The few things that must have a single owner, such as a lock, go
//! to a quorum vote.
//!
//! ```toml
//! [dependencies]
//! folkmoot = { path = "../folkmoot", default-features = false, features = ["node"] }
//! serde = { version = "1", features = ["derive"] }
//! tokio = { version = "1", features = ["full"] }
//! ```
//!
//! ```
//! use folkmoot::Node;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Debug, PartialEq, Serialize, Deserialize)]
//! struct Vm {
//!     power_state: String,
//!     #[serde(default)]
//!     restarts: i64,
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // A single node in memory. `.data_dir(…)` stores the data, and `.listen(…)` and `.join(…)` make a cluster.
//!     let node = Node::builder().name("worker-1").start().await?;
//!
//!     let vms = node.collection::<Vm>("vms")?;
//!     vms.put("vm-1", &Vm { power_state: "running".into(), restarts: 0 }).await?;
//!     vms.incr("vm-1", "restarts", 1).await?;
//!     vms.update("vm-1", |vm| vm.power_state = "stopped".into()).await?;
//!
//!     assert_eq!(vms.get("vm-1")?, Some(Vm { power_state: "stopped".into(), restarts: 1 }));
//!     node.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! To connect two nodes, see `examples/embed.rs`, and to use a node in another process, `examples/client.rs`. The
//! manual in `docs/` explains the daemon and the HTTP API.
//!
//! # Handles
//!
//! `Node` itself covers reading, writing and watching. For everything else you ask it for a handle, such as
//! `node.tasks()`, which is cheap to create and to clone. Each handle has one error type, and a module with its types
//! and an example.
//!
//! A `Client` takes the same edits and specs, and has handles of the same names for tasks, VMs and workers. It reads
//! and writes through `documents()`, and holds a lock or works on a queue through `failover()`.
//!
//! Structs of options may gain fields, so build them with `..Default::default()` or from their constructor. Some
//! examples also need the crates `serde_json` and `futures`.
//!
//! # Features
//!
//! | feature | adds |
//! |---|---|
//! | `node` | `Node`: a node inside your program |
//! | `client` | `Client`: a client of a node in another process |
//! | `server` | the module `server`: the HTTP API of your node |
//! | `sim` | the module `sim`: the deterministic simulator |
//! | `s3`, `quic` | checkpoints in S3; links over QUIC |
//! | `production` | the program as the packages have it, with jemalloc and `s3`. A library has no use for it |
//! | `cli` | the program `folkmoot`. This is the default, so set `default-features = false` in a library |

#![warn(missing_docs, unreachable_pub)]

pub use folkmoot_base::ParseError;
pub use folkmoot_base::error::{Error, ErrorKind};
#[cfg(feature = "client")]
#[doc(inline)]
pub use folkmoot_client::{self as client, Client};
#[doc(inline)]
pub use folkmoot_contract as contract;
pub use folkmoot_contract::Durability;
#[cfg(feature = "node")]
pub use folkmoot_core::engine::session::SessionToken;
#[cfg(feature = "node")]
pub use folkmoot_fleet::write::{Broken, WriteError};
#[cfg(feature = "node")]
pub use folkmoot_node::{Builder, Collection, CollectionError, Node, Receipt, RunError, TypedItems, WriteId};
#[cfg(feature = "sim")]
#[doc(inline)]
pub use folkmoot_sim as sim;

/// Reads and writes of documents as JSON. One write can change several documents.
///
/// ```
/// use folkmoot::Durability;
/// use folkmoot::document::{Address, DocumentWrite, WriteBody};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let address = Address::new("hosts", "ash")?;
/// let body = WriteBody::Put(serde_json::from_str(r#"{"cpus": 8}"#)?);
/// let receipt = node.write(vec![DocumentWrite::new(address.clone(), body)], Durability::Local).await?;
/// assert_eq!(receipt.durability, Durability::Local);
/// assert_eq!(receipt.dot.map(|id| id.replica()), Some(node.replica()));
/// assert_eq!(node.read(&address)?.document.ok_or("not found")?.view.fields["cpus"], 8);
/// # Ok(()) }
/// ```
pub mod document {
    pub use folkmoot_base::address::{Address, AddressError};
    pub use folkmoot_base::conflict::Sibling;
    pub use folkmoot_base::edit::Edit;
    pub use folkmoot_base::lock::Reserved;
    pub use folkmoot_contract::IdempotencyKey;
    #[cfg(feature = "node")]
    pub use folkmoot_core::document::{DocumentView, Indivisible, PlanError};
    #[cfg(feature = "node")]
    pub use folkmoot_core::engine::session::Dropped;
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::repeats::Refusal as RepeatRefusal;
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::write::{DefinitionError, StorageTrouble};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{
        Behind, DocumentWrite, IdempotencyError, IfMatch, ImportError, Listed, Missing, Read, ResolvedDocument,
        WriteBody,
    };
}

/// Searches for documents by their values, or by their embeddings.
///
/// ```
/// use folkmoot::find::Query;
/// use serde_json::{Value, json};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let machines = node.collection::<Value>("machines")?;
/// machines.put("web", &json!({ "host": "ash", "memory_mb": 2048 })).await?;
/// let on_ash = machines.find(r#"host == "ash""#).await?;
/// let largest = machines.find(Query::filter("memory_mb > 1024").sort("-memory_mb").limit(10)).await?;
/// assert_eq!((on_ash.len(), largest[0].0.as_str()), (1, "web"));
/// # Ok(()) }
/// ```
pub mod find {
    #[cfg(feature = "node")]
    pub use folkmoot_core::query::{Filter, QueryError};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{FindError, Found, Nearest, Paging, Query, VectorError};
}

/// Streams of changes.
///
/// ```
/// use futures::StreamExt;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let mut changes = node.watch("hosts/", None)?;
/// node.collection("hosts")?.put("ash", &serde_json::json!({ "cpus": 8 })).await?;
/// assert_eq!(changes.next().await.ok_or("the watch ended")?.address.id(), "ash");
/// # Ok(()) }
/// ```
#[cfg(feature = "node")]
pub mod watch {
    pub use folkmoot_node::{
        Change, DataSources, FilterEvent, FilterEvents, Position, TypedEvents, WatchError, WatchEvent,
    };
}

/// The types of fields, and the rules that documents must keep.
///
/// ```
/// use folkmoot::schemas::{Origin, Schema};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let schema = Schema::from_json(r#"{"fields": {"tags": {"type": "orset"}}}"#)?;
/// node.schemas().set("hosts", &schema).await?;
/// assert_eq!(node.schemas().get("hosts").1, Origin::Declared);
/// # Ok(()) }
/// ```
pub mod schemas {
    pub use folkmoot_base::resolver::{Criterion, Settings};
    #[cfg(feature = "node")]
    pub use folkmoot_contract::SchemaEffect;
    #[cfg(feature = "node")]
    pub use folkmoot_core::crdt::{FieldKind, Overflow};
    #[cfg(feature = "node")]
    pub use folkmoot_core::document::rule::{Class, Over, Rule};
    #[cfg(feature = "node")]
    pub use folkmoot_core::document::{Field, Schema, SchemaError};
    #[cfg(feature = "node")]
    pub use folkmoot_core::engine::schemas::Origin;
    #[cfg(feature = "node")]
    pub use folkmoot_node::Schemas;
}

/// Concurrent writes that do not merge, their policies, and the advisor. See also `examples/custom_resolver.rs`.
///
/// ```
/// use folkmoot::Durability;
/// use folkmoot::conflicts::{ConflictFilter, Resolution};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let has_model = node.advisor().status().await?.on;
/// let (page, _next) = node.conflicts().list(&ConflictFilter::default(), 100)?;
/// for conflict in page.iter().filter(|conflict| !conflict.siblings.is_empty()) {
///     if has_model {
///         println!("the advisor recommends {:?}", node.advisor().explain(&conflict.id)?.advice);
///     }
///     let first = Resolution::Choose(conflict.siblings[0].dot.clone());
///     node.conflicts().resolve(&conflict.id, &first, "ada", false, Durability::Local).await?;
/// }
/// # Ok(()) }
/// ```
pub mod conflicts {
    pub use folkmoot_base::advisor::Case as AdvisorCase;
    pub use folkmoot_base::conflict::{Advised, Class, Conflict, NoBase, Severity, Status};
    pub use folkmoot_base::policy::{Escalate, Policy, Rule, To};
    pub use folkmoot_base::resolver::Resolver;
    pub use folkmoot_contract::{ConflictFilter, Criterion};
    #[cfg(feature = "node")]
    pub use folkmoot_core::conflict::advisor::TooFew;
    #[cfg(feature = "node")]
    pub use folkmoot_core::conflict::{Case, parse_policy};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Advisor, AdvisorError, Conflicts, Resolution, ResolveError, Resolved};
}

/// The members of a cluster, its key, and the replicas that have written to it.
///
/// ```
/// use folkmoot::Node;
/// use folkmoot::cluster::Rotate;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let ash = Node::builder().name("ash").listen("/ip4/127.0.0.1/tcp/0").trust_loopback(false).start().await?;
/// ash.keys().rotate(Rotate::Key).await?;
/// let oak = Node::builder().name("oak").join(ash.keys().invite()?.reveal()).start().await?;
/// oak.wait_for(&ash.written_token(), std::time::Duration::from_secs(30)).await?;
/// assert!(oak.cluster().status().members.iter().any(|member| member.name == "ash"));
/// assert_eq!(oak.replicas().list(Some("ash"), None, 10)?.0.len(), 1);
/// # Ok(()) }
/// ```
pub mod cluster {
    pub use folkmoot_base::fence::{Fence, FenceState};
    #[cfg(feature = "node")]
    pub use folkmoot_core::clock::{Incarnation, NodeId, ReplicaId};
    #[cfg(feature = "node")]
    pub use folkmoot_core::engine::members::eviction::NotLost;
    #[cfg(feature = "node")]
    pub use folkmoot_node::{
        Cluster, ClusterError, FenceError, JoinString, JoinStringError, Keys, KeysError, Replicas, Rotate,
    };
}

/// Reports on network partitions, and faults for tests. The module `testing` has a whole cluster.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// # let other = folkmoot::Node::builder().start().await?;
/// node.chaos().set_blocked([other.id()]); // cuts the link
/// node.chaos().set_blocked([]); // heals it
/// if let Some(report) = node.partitions().last() {
///     println!("{} sides, {} conflicts", report.sides.len(), report.conflicts.len());
/// }
/// # Ok(()) }
/// ```
pub mod partitions {
    pub use folkmoot_base::partitions::{
        ConflictRef, Counted, Lost, Moved, ObservationSummary, OneWay, Partition, PartitionConflict, Side,
    };
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Chaos, LinkFaults, PartitionError, Partitions};
}

/// A cluster inside one process, with partitions, for the tests of your program.
///
/// ```
/// use folkmoot::testing::TestCluster;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = TestCluster::start(3).await?;
/// let [a, b, c] = cluster.nodes() else { unreachable!() };
/// let cut = cluster.partition(&[&[a, b], &[c]]);
/// a.collection("apps")?.put("app-1", &serde_json::json!({ "host": "ash" })).await?;
/// drop(cut);
/// cluster.assert_no_conflicts().await;
/// # Ok(()) }
/// ```
#[cfg(feature = "node")]
pub mod testing {
    pub use folkmoot_node::testing::{PartitionGuard, TestCluster, TestClusterError};
}

/// Locks and decided fields. They need a majority of the voters. See also `examples/fenced_resource.rs`.
///
/// ```
/// use std::time::Duration;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let lock = node.lock("backup");
/// let grant = lock.acquire("ash", Duration::from_secs(30), Duration::ZERO).await?;
/// // Pass `grant.token` to the resource that the lock protects.
/// lock.release(grant.token).await?;
/// assert!(node.quorum().voters().is_voter);
/// # Ok(()) }
/// ```
pub mod quorum {
    pub use folkmoot_base::keeper::Lost;
    pub use folkmoot_base::lease::LeaseState;
    pub use folkmoot_base::lock::{LockError, QuorumError};
    #[cfg(feature = "node")]
    pub use folkmoot_core::engine::paxos::lock::RequestId;
    #[cfg(feature = "node")]
    pub use folkmoot_core::engine::paxos::{Decision, Take};
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::deciding::DecideError;
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Decided, Grant, Lock, LockGuard, Quorum};
}

/// The access tokens of the HTTP API.
///
/// ```
/// use folkmoot::contract::{NewToken, Role};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let request = NewToken { name: "ci".into(), role: Role::Read, collections: None, ttl_ms: None, rate: None };
/// let issued = node.access_tokens().create(request, "ada").await?;
/// assert_eq!(node.access_tokens().check(&issued.secret)?.name, "ci");
/// # Ok(()) }
/// ```
#[cfg(feature = "node")]
pub mod tokens {
    pub use folkmoot_node::{AccessTokens, Issued, TokenRefusal, TokensError};
}

/// Past states of documents.
///
/// ```
/// use folkmoot::document::Address;
/// use folkmoot::history::Moment;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let hosts = node.collection("hosts")?;
/// let receipt = hosts.put("ash", &serde_json::json!({ "cpus": 8 })).await?;
/// hosts.delete("ash").await?;
/// let (then, _coverage) = node.history().read(&Address::new("hosts", "ash")?, &Moment::Writes(receipt.token)).await?;
/// assert_eq!(then.ok_or("not found")?.view.fields["cpus"], 8);
/// # Ok(()) }
/// ```
pub mod history {
    pub use folkmoot_base::selection::Selection;
    pub use folkmoot_base::time::HybridTime;
    #[cfg(feature = "node")]
    pub use folkmoot_core::history::archive::{ArchiveError, Retention};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{History, Moment, ParseMomentError, PastChange, PastError, PastPage};
}

/// The signed log of conflicts and decisions.
///
/// ```
/// use folkmoot::audit::Query;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let page = node.audit().list(None, &Query { newest_first: true, limit: 10, ..Query::default() })?;
/// for record in page.records {
///     println!("{record:?}");
/// }
/// # Ok(()) }
/// ```
pub mod audit {
    pub use folkmoot_base::audit::{
        Count, FieldCount, Flapping, Kind, PairCount, Patterns, RecordLine, Summary, Verified,
    };
    pub use folkmoot_base::finding::{Finding, Report, Span};
    #[cfg(feature = "node")]
    pub use folkmoot_core::engine::audit::ChainImportError;
    #[cfg(feature = "node")]
    pub use folkmoot_core::history::audit::export::ExportError;
    #[cfg(feature = "node")]
    pub use folkmoot_core::history::audit::{
        Base, Hash, Head, ImportError, Imported, Page, Query, Record, SignedHead, Window,
    };
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Audit, AuditError};
}

/// The store of a node, and its backups.
///
/// ```
/// use folkmoot::storage::StoreKind;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// let node = folkmoot::Node::builder().data_dir(dir.path()).store(StoreKind::Redb).start().await?;
/// let checkpoint = node.checkpoints().create(true, std::time::Duration::from_secs(5)).await?;
/// node.checkpoints().verify(&checkpoint.id).await?;
/// node.shutdown().await?;
/// # Ok(()) }
/// ```
#[cfg(feature = "node")]
pub mod storage {
    pub use folkmoot_node::store::StoreKind;
    pub use folkmoot_node::{
        CheckpointExport, CheckpointSource, Checkpoints, CheckpointsError, KeyRetention, Schedule,
    };
}

/// Alerts, the health score, and metrics.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// println!("health: {} of 100", node.alerts().list().health.score);
/// for alert in node.alerts().firing() {
///     println!("{}: {}", alert.kind, alert.text);
/// }
/// # Ok(()) }
/// ```
#[cfg(feature = "node")]
pub mod alerts {
    pub use folkmoot_fleet::alerts::{RuleError, RuleSpec, Rules};
    pub use folkmoot_node::{AlertSettings, AlertSettingsError, Alerts, Metric, MetricKind, Webhook};
}

/// Task queues. One worker at a time has a task. See also `examples/task_queue.rs`.
///
/// ```
/// use std::time::Duration;
/// use folkmoot::tasks::{TaskSpec, TaskState};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let queue = node.queue("mail");
/// let (id, _receipt) = queue.push(&TaskSpec { payload: "ada".into(), ..TaskSpec::default() }).await?;
/// let claim = queue.claim("ash", Duration::from_secs(30), Duration::ZERO).await?.ok_or("the queue is empty")?;
/// assert_eq!(node.tasks().start(&id, claim.grant.token).await?.state, TaskState::Running);
/// # Ok(()) }
/// ```
pub mod tasks {
    pub use folkmoot_base::task_state::TaskState;
    pub use folkmoot_base::tasks::{Blocker, Retention, RetentionChange, Task, TaskSpec};
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::tasks::queue_index::QueueActivity;
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::tasks::{Ended, TaskError, TaskFilter};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Claim, Depth, Queue, Renewed, Tasks};
}

/// Virtual machines. One host at a time runs a VM. See also `examples/vm_failover.rs`.
///
/// ```
/// use std::time::Duration;
/// use folkmoot::vms::VmSpec;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let vms = node.vms();
/// vms.create("web", &VmSpec { cpus: 2, memory_mb: 1024, ..VmSpec::default() }).await?;
/// let run = vms.run("web", "ash", Duration::from_secs(30), Duration::ZERO).await?;
/// assert_eq!(vms.get("web")?.host.as_deref(), Some("ash"));
/// vms.stop("web", "ash", run.grant.token).await?;
/// # Ok(()) }
/// ```
pub mod vms {
    pub use folkmoot_base::vms::{FailoverMode, Migration, Size, VmSpec};
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::leases::LeaseEnd;
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::vms::{Power, Vm, VmCaller, VmError, VmStop};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{VmRun, Vms};
}

/// Workers, their heartbeats and metrics, and the choice of a worker for a job.
///
/// ```
/// use folkmoot::workers::{Needs, Resources, WorkerSpec};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let spec = WorkerSpec { capacity: Some(Resources::new(8, 16_384)), ..WorkerSpec::default() };
/// node.workers().register("ash", &spec).await?;
/// let needs = Needs { needs: Resources::new(2, 2_048), ..Needs::default() };
/// assert_eq!(node.workers().assign(&needs, 3)?.candidates.len(), 1);
/// # Ok(()) }
/// ```
pub mod workers {
    pub use folkmoot_base::metrics::{Metric, Ranking, Summary};
    pub use folkmoot_base::workers::{Assignment, Candidate, Resources, Selector, Status, Worker, WorkerSpec};
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::workers::{Needs, Withheld, WorkerError};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{WorkerFilter, Workers};
}

/// Reservations that never exceed the limits of a worker, even during a partition.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let capacity = node.capacity();
/// let memory = |mb| [("memory_mb", mb)].into_iter().collect();
/// capacity.set_limits("ash", &memory(4096)).await?;
/// capacity.place("ash", "jobs/1", &memory(3072)).await?;
/// assert!(capacity.place("ash", "jobs/2", &memory(3072)).await.is_err());
/// # Ok(()) }
/// ```
pub mod capacity {
    pub use folkmoot_base::capacity::{Amounts, Placed, Reclaimed, Released};
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::capacity::{Capacity, CapacityError, Escrow, Freed, Placement, Right};
    #[cfg(feature = "node")]
    pub use folkmoot_node::Capacities;
}

/// Services and their instances: discovery, health checks and circuit breakers.
///
/// ```
/// use folkmoot::services::{Check, ServiceSpec};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// node.services().add("db", &ServiceSpec::new(Check::Tcp("127.0.0.1:5432".into()))).await?;
/// println!("available: {}", node.services().get("db")?.is_available());
/// # Ok(()) }
/// ```
pub mod services {
    pub use folkmoot_base::instances::{Instance, InstanceCheck, InstanceHealth, InstanceSpec};
    pub use folkmoot_base::services::{
        BreakerState, Check, EventKind, Health, LastCheck, Service, ServiceEvent, ServiceSpec,
    };
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::services::ServiceError;
    #[cfg(feature = "node")]
    pub use folkmoot_node::{
        CatalogPart, CheckSettings, CheckTarget, Instances, ListedInstance, MemberHost, NamedCommand, Services,
    };
}

/// Teams of agents that work on one task. See also `examples/agents.rs`.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let team = node.agents("build-7");
/// team.join("ada", Some("lead")).await?;
/// assert_eq!(team.list()?[0].agent, "ada");
/// # Ok(()) }
/// ```
pub mod agents {
    pub use folkmoot_base::agents::{Agent, AgentChange};
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::agents::AgentError;
    #[cfg(feature = "node")]
    pub use folkmoot_node::Agents;
}

/// Messages between workers and agents.
///
/// ```
/// use folkmoot::Durability;
/// use folkmoot::messages::{Inbox, OutgoingMessage, Position};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let messages = node.messages();
/// let inbox = Inbox::of("bob");
/// let hello = OutgoingMessage { from: "ada".into(), to: "bob".into(), body: "hello".into(), ..Default::default() };
/// messages.send(&hello, Durability::Local).await?;
/// let page = messages.read(&inbox, &Position::default(), 10).await?;
/// assert_eq!(page.messages().count(), 1);
/// messages.acknowledge(&inbox, &page.next(), Durability::Local).await?;
/// # Ok(()) }
/// ```
pub mod messages {
    pub use folkmoot_base::messages::Priority;
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::messages::{
        Delivery, Dropped, Inbox, Message, MessageError, OutgoingMessage, Page, Position, Recipient,
    };
    #[cfg(feature = "node")]
    pub use folkmoot_node::{InboxEvent, Messages, Sent};
}

/// The shared knowledge of agents, with its duplicates and contradictions.
///
/// ```
/// use folkmoot::Durability;
/// use folkmoot::knowledge::Class;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let fact = |content| serde_json::json!({ "type": "fact", "content": content });
/// node.knowledge().add(None, &fact("Queue mail is paused"), Durability::Local).await?;
/// let added = node.knowledge().add(None, &fact("Queue mail is not paused"), Durability::Local).await?;
/// assert_eq!(added.findings[0].class, Class::Contradiction);
/// # Ok(()) }
/// ```
pub mod knowledge {
    pub use folkmoot_base::knowledge::{Class, Finding, Why};
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::knowledge::{Invalid, Item, Options};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Added, EmbedError, EmbeddingsEndpoint, Knowledge, KnowledgeError};
}

/// A cache for the results of tools.
///
/// ```
/// use folkmoot::cache::{EntryOptions, Key};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let cache = node.cache();
/// let key = Key::new("search", "rust crdt")?;
/// let options = EntryOptions::default();
/// let search = async |hits: u32| std::io::Result::Ok(hits);
/// assert_eq!(cache.get_or_compute(&key, &options, || search(7)).await?, 7);
/// assert_eq!(cache.get_or_compute(&key, &options, || search(8)).await?, 7);
/// # Ok(()) }
/// ```
pub mod cache {
    pub use folkmoot_base::cache::{CacheStatistics, Stored};
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::cache::{CacheError, CacheLimits, EntryOptions, FillLease, Hit, Invalidation, Key, Lookup};
    #[cfg(feature = "node")]
    pub use folkmoot_node::Cache;
}

/// Serves the HTTP API, the WebSocket, MCP and the dashboard of your node.
///
/// ```
/// use folkmoot::server::{Options, serve};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
/// # node.shutdown().await?;
/// serve(node.clone(), listener, Options::default(), async move { node.stopping().await }).await?;
/// # Ok(()) }
/// ```
#[cfg(feature = "server")]
pub mod server {
    pub use folkmoot_server::{
        ApiName, CertificateError, CertificateFiles, DnsDomain, DnsListeners, Listeners, Options, SocketFile, serve,
    };
}

/// The pages with Rust examples. `cargo test --doc` compiles these examples.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../docs/embed.md")]
    mod embed {}
    #[doc = include_str!("../docs/data/clients.md")]
    mod clients {}
    #[doc = include_str!("../docs/data/find.md")]
    mod find {}
    #[doc = include_str!("../docs/fleet/locks.md")]
    mod locks {}
    #[doc = include_str!("../docs/cluster/partitions.md")]
    mod partitions {}
}

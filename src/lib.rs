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
//!     assert_eq!(vms.get("vm-1").await?, Some(Vm { power_state: "stopped".into(), restarts: 1 }));
//!     node.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! To connect two nodes, see `examples/embed.rs`, and to use a node in another process, `examples/client.rs`. The
//! manual in `docs/` explains the daemon and the HTTP API.
//!
//! # Where things are
//!
//! A `Node` runs inside your program, and a `Client` talks to a node in another process. Both give you the same
//! [`Collection`], [`quorum::Lock`] and [`tasks::Queue`], and code that takes a [`Handle`] runs on either. For
//! everything else you ask them for a handle, such as `node.vms()`, which is cheap to create and to clone. Each module
//! has the types of one topic, and an example.
//!
//! | topic | modules |
//! |---|---|
//! | data | [`document`], [`find`], `watch`, [`schemas`], [`conflicts`], [`history`] |
//! | coordination | [`quorum`] for locks, [`tasks`], [`messages`], [`agents`], [`knowledge`], [`cache`] |
//! | a fleet | [`workers`], [`capacity`], [`vms`], [`services`] |
//! | running a node | [`cluster`], [`partitions`], `storage`, `alerts`, `tokens`, `testing` |
//! | HTTP | `client`, `server`, and [`contract`] for the requests and responses |
//!
//! The audit, the advisor and the fencing of replicas are tools for operators, so they are only in the command line and
//! the HTTP API.
//!
//! Structs of options may gain fields, so build them with `..Default::default()` or from their constructor. Some
//! examples also need the crates `serde_json` and `futures`.
//!
//! # Errors
//!
//! The handles return one [`Error`], and each other error type converts into it. Match on its [`ErrorKind`] where your
//! program can do something about a failure, and pass the rest on with `?`:
//!
//! ```
//! use folkmoot::quorum::LockOptions;
//! use folkmoot::tasks::TaskSpec;
//! use folkmoot::{Error, ErrorKind, Handle};
//!
//! /// Returns false if another host is already at it.
//! async fn start_backup(folkmoot: &Handle) -> Result<bool, Error> {
//!     let options = LockOptions { wait: std::time::Duration::ZERO, ..LockOptions::of("ash") };
//!     let guard = match folkmoot.lock("backup").acquire(&options).await {
//!         Ok(guard) => guard,
//!         Err(error) if error.kind() == ErrorKind::Held => return Ok(false),
//!         Err(error) => return Err(error),
//!     };
//!     folkmoot.queue("backups").push(&TaskSpec::default()).await?;
//!     guard.release().await?;
//!     Ok(true)
//! }
//! # #[tokio::main] async fn main() -> Result<(), Error> {
//! # let node = folkmoot::Node::builder().start().await?;
//! # assert!(start_backup(&node.handle()).await?);
//! # Ok(()) }
//! ```
//!
//! # Cancellation
//!
//! You may drop any future, for example in `select!` or after a timeout. These rules hold unless a method says more:
//!
//! | if you drop | then |
//! |---|---|
//! | a read, a search, a wait, or the `next` of a stream | nothing has changed, and no event is lost |
//! | a write, or a decision of the voters | it is applied once and completely, or not at all. You do not learn which |
//! | a request for a lock or a task | it is withdrawn, and a late grant is released. It costs a task no attempt |
//! | the release of a guard, or its report on a task | it goes on in the background |
//! | a call with several writes, such as an import, a restore or the creation of a VM | some of them may be applied |
//! | a request to run a VM | the voters may still grant the VM, which then stays taken until its lease ends |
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
pub use folkmoot_base::lock::FencingToken;
pub use folkmoot_base::session::SessionToken;
#[cfg(feature = "client")]
pub use folkmoot_client::Client;
pub use folkmoot_contract::{Consistency, Delivery, DeliveryObstacle, Durability};
#[cfg(feature = "node")]
pub use folkmoot_fleet::write::Broken;
pub use folkmoot_handles::{Collection, CollectionEvent, Handle, Written};
#[cfg(feature = "node")]
pub use folkmoot_node::{Builder, LoopbackTrust, Node, Receipt, RunError, WriteId};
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
    pub use folkmoot_base::edit::{Edit, TextUnit};
    pub use folkmoot_base::session::Dropped;
    pub use folkmoot_contract::IdempotencyKey;
    #[cfg(feature = "node")]
    pub use folkmoot_core::document::DocumentView;
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Behind, DocumentWrite, IfMatch, Listed, Missing, Read, ResolvedDocument, WriteBody};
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
    pub use folkmoot_handles::Query;
    #[cfg(feature = "node")]
    pub use folkmoot_node::Nearest;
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
    pub use folkmoot_node::{Change, Position, WatchEvent};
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
    #[cfg(feature = "node")]
    pub use folkmoot_core::document::{Schema, SchemaError};
    #[cfg(feature = "node")]
    pub use folkmoot_core::engine::schemas::Origin;
    #[cfg(feature = "node")]
    pub use folkmoot_node::Schemas;
}

/// Concurrent writes that do not merge, and how to resolve them. See also `examples/custom_resolver.rs`.
///
/// ```
/// use folkmoot::Durability;
/// use folkmoot::conflicts::Resolution;
/// use folkmoot::contract::ConflictFilter;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let (page, _next) = node.conflicts().list(&ConflictFilter::default(), 100)?;
/// for conflict in page.iter().filter(|conflict| !conflict.siblings.is_empty()) {
///     let first = Resolution::Choose(conflict.siblings[0].dot.clone());
///     node.conflicts().resolve(&conflict.id, &first, "ada", false, Durability::Local).await?;
/// }
/// # Ok(()) }
/// ```
pub mod conflicts {
    pub use folkmoot_base::conflict::{Class, Conflict, Severity, Sibling, Status};
    pub use folkmoot_base::resolver::Resolver;
    #[cfg(feature = "node")]
    pub use folkmoot_core::conflict::Case;
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Conflicts, Resolution, Resolved};
}

/// The members of a cluster, and its key.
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
/// # Ok(()) }
/// ```
pub mod cluster {
    #[cfg(feature = "node")]
    pub use folkmoot_core::clock::{NodeId, ReplicaId};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Cluster, JoinString, Keys, Rotate};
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
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Chaos, LinkFaults, Partitions};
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
    pub use folkmoot_node::testing::{PartitionGuard, TestCluster};
}

/// Locks and decided fields. They need a majority of the voters. See also `examples/fenced_resource.rs`.
///
/// ```
/// use folkmoot::quorum::LockOptions;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let guard = node.lock("backup").acquire(&LockOptions::of("ash")).await?;
/// println!("pass {} to the resource that the lock protects", guard.token());
/// guard.release().await?;
/// assert!(node.quorum().voters().is_voter);
/// # Ok(()) }
/// ```
pub mod quorum {
    pub use folkmoot_base::keeper::Lost;
    #[cfg(feature = "node")]
    pub use folkmoot_core::engine::paxos::Decision;
    pub use folkmoot_handles::{Lock, LockGuard, LockOptions};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Decided, Quorum};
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
/// // Give `issued.secret` to the client. The node keeps only its hash.
/// node.access_tokens().revoke(&issued.token.id, "ada").await?;
/// # Ok(()) }
/// ```
#[cfg(feature = "node")]
pub mod tokens {
    pub use folkmoot_node::{AccessTokens, Issued};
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
    pub use folkmoot_base::time::HybridTime;
    #[cfg(feature = "node")]
    pub use folkmoot_core::history::archive::Retention;
    #[cfg(feature = "node")]
    pub use folkmoot_node::{History, Moment, PastPage};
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
    pub use folkmoot_node::{CheckpointSource, Checkpoints, KeyRetention, Schedule};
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
    pub use folkmoot_node::{Alerts, Metric, MetricKind};
}

/// Task queues. One worker at a time has a task. See also `examples/task_queue.rs`.
///
/// ```
/// use std::time::Duration;
/// use folkmoot::tasks::{TaskSpec, TaskState, WorkOptions};
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = folkmoot::Node::builder().start().await?;
/// let queue = node.queue("mail");
/// let id = queue.push(&TaskSpec { payload: "ada".into(), ..TaskSpec::default() }).await?;
/// let claim = queue.claim(&WorkOptions::of("ash"), Duration::from_secs(5)).await?.ok_or("the queue is empty")?;
/// claim.complete("sent".into()).await?;
/// assert_eq!(node.tasks().get(&id)?.state, TaskState::Done);
/// # Ok(()) }
/// ```
pub mod tasks {
    pub use folkmoot_base::attempts::{Attempt, Outcome};
    pub use folkmoot_base::requirements::Requirements;
    pub use folkmoot_base::task_state::TaskState;
    pub use folkmoot_base::tasks::{QueueChange, Retention, RetentionChange, Task, TaskSpec};
    pub use folkmoot_contract::{QueueCancel, QueueCancelled, UnfinishedState};
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::tasks::TaskFilter;
    pub use folkmoot_handles::{AttemptFailed, Claim, Queue, WorkOptions};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Depth, Tasks};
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
/// vms.stop("web", "ash", run.grant.fencing_token()).await?;
/// # Ok(()) }
/// ```
pub mod vms {
    pub use folkmoot_base::vms::{FailoverMode, VmSpec};
    pub use folkmoot_contract::Vm;
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Grant, VmGuard, VmRun, Vms};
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
    pub use folkmoot_base::metrics::Ranking;
    pub use folkmoot_base::workers::{Assignment, Resources, Selector, Status, Worker, WorkerSpec};
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::workers::Needs;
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
    pub use folkmoot_base::capacity::{Amounts, Placed, Released};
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
    pub use folkmoot_base::instances::{Instance, InstanceCheck, InstanceSpec};
    pub use folkmoot_base::services::{Check, Service, ServiceSpec};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{
        CheckSettings, CheckTarget, Instances, ListedInstance, MemberHost, NamedCommand, Services,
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
    pub use folkmoot_fleet::messages::{Delivery, Dropped, Inbox, Message, OutgoingMessage, Page, Position, Recipient};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{InboxEvent, Messages, Sent};
}

/// The shared knowledge of agents, with its duplicates and contradictions.
///
/// ```
/// use folkmoot::Durability;
/// use folkmoot::contract::knowledge::Class;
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
    pub use folkmoot_base::knowledge::Finding;
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::knowledge::{Item, Options};
    #[cfg(feature = "node")]
    pub use folkmoot_node::{Added, EmbeddingsEndpoint, Knowledge};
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
    pub use folkmoot_base::cache::Stored;
    #[cfg(feature = "node")]
    pub use folkmoot_fleet::cache::{CacheLimits, EntryOptions, Hit, Invalidation, Key};
    #[cfg(feature = "node")]
    pub use folkmoot_node::Cache;
}

/// A client of the HTTP API, for programs that use a node in another process instead of embedding one.
///
/// ```no_run
/// use folkmoot::Client;
/// use folkmoot::client::{RequestOptions, WriteOptions};
/// use folkmoot::document::Edit;
///
/// # #[tokio::main] async fn main() -> Result<(), folkmoot::Error> {
/// let client = Client::new("127.0.0.1:7117")?;
/// let documents = client.documents();
/// let vm = "vms/vm-1".parse()?;
///
/// let edits = vec![Edit::set("power_state", "running"), Edit::incr("restarts", 1)];
/// documents.edit(&vm, edits, &WriteOptions { upsert: true, ..WriteOptions::default() }).await?;
/// println!("{:?}", documents.get(&vm, Default::default(), &RequestOptions::default()).await?.fields);
/// # Ok(()) }
/// ```
///
/// | to | use |
/// |---|---|
/// | work with your own types, locks and queues | [`Client::collection`], [`Client::lock`], [`Client::queue`] |
/// | send single requests | a handle, such as [`Client::documents`] or [`Client::tasks`] |
/// | send the requests of an operator, such as for the audit | [`Client::call`], with the types of [`contract`] |
/// | connect to several nodes, with a token and TLS | [`Client::new`] with a client string, or a [`client::Target`] |
/// | follow changes | [`Client::watch`] |
/// | keep running while nodes fail | a [`client::Session`], which queues writes and resumes subscriptions at any node |
///
/// Single requests and sessions have errors of their own, which name the node and have its whole
/// [`client::Problem`]. `?` converts them into an [`Error`].
#[cfg(feature = "client")]
pub mod client {
    pub use folkmoot_client::{
        AgentClient, Answer, Backoff, Body, CacheClient, CapacityClient, Change, ConflictClient, DocumentClient, Error,
        HistoryClient, Inbox, InstanceClient, KnowledgeClient, MessageClient, Method, Pages, Pending, Problem,
        RequestOptions, SchemaClient, ServiceClient, Session, SessionError, SessionOptions, Subscription, Target,
        TaskClient, Trust, VmClient, Watch, WatchError, WatchOptions, WorkerClient, WriteOptions,
    };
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
    pub use folkmoot_server::{ApiName, CertificateFiles, Listeners, Options, serve};
}

/// The requests and responses of the HTTP API, from which its OpenAPI description is generated.
///
/// A `Client` sends and returns these types, and a `Node` returns the same reports. The inner modules have the parts of
/// the responses. You read them through fields, and rarely need their names.
///
/// Responses gain fields in later versions, so end each pattern with `..`.
pub mod contract {
    #[doc(inline)]
    pub use folkmoot_contract::*;

    /// The parts of the advisor's explanations and ratings.
    pub mod advisor {
        pub use folkmoot_base::advisor::{Case, Kind, Severity};
        pub use folkmoot_base::evaluation::{Bin, Evaluation, OfStrategy, Reliability};
    }

    /// The records of the audit, and the results of its checks.
    pub mod audit {
        pub use folkmoot_base::audit::{
            Count, FieldCount, Flapping, PairCount, Patterns, RecordLine, Summary, Verified,
        };
        pub use folkmoot_base::finding::{Finding, Report, Span};
    }

    /// The counters of the cache.
    pub mod cache {
        pub use folkmoot_base::cache::CacheStatistics;
    }

    /// Policies, and the parts of a conflict that they decide.
    pub mod conflicts {
        pub use folkmoot_base::conflict::{Advised, ConcurrentDeletion, NoBase};
        pub use folkmoot_base::policy::{Escalate, Policy, Rule, To};
        pub use folkmoot_base::resolver::Settings;
    }

    /// The parts of a finding about two items of knowledge.
    pub mod knowledge {
        pub use folkmoot_base::knowledge::{Class, Why};
    }

    /// The state of the lease of a lock, a task or a VM.
    pub mod leases {
        pub use folkmoot_base::lease::LeaseState;
    }

    /// The report on a network partition.
    pub mod partitions {
        pub use folkmoot_base::partitions::{
            ConflictRef, ConflictWrite, Counted, Finding, FindingKind, Findings, Lost, LostLease, Moved,
            ObservationSummary, OneWay, OverruledField, Partition, PartitionConflict, RerunCause, Side,
        };
    }

    /// The fence of a replica.
    pub mod replicas {
        pub use folkmoot_base::fence::{Fence, FenceState};
    }

    /// The results of health checks.
    pub mod services {
        pub use folkmoot_base::check_answer::{Answer, CheckOutcome};
        pub use folkmoot_base::instances::InstanceHealth;
        pub use folkmoot_base::services::{BreakerState, EventKind, Health, LastCheck, ServiceEvent};
    }

    /// The reason why a task waits.
    pub mod tasks {
        pub use folkmoot_base::tasks::Blocker;
    }

    /// The parts of a VM.
    pub mod vms {
        pub use folkmoot_base::vms::{Crashes, Migration, Size, Stray};
    }

    /// The metrics of workers, and the candidates for a job.
    pub mod workers {
        pub use folkmoot_base::metrics::{Metric, Summary};
        pub use folkmoot_base::workers::Candidate;
    }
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

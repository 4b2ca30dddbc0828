//! A running node, which gives the core's [`Replica`](folkmoot_core::engine::Replica) a real clock, disk and network.
//!
//! A program starts a node with a [`Builder`], and then reads, writes and watches through the [`Node`]. Each
//! application, such as [`Tasks`], is a handle that owns its state. Start reading in `builder.rs` and `handle.rs`.
//!
//! A folder imports only the folders in the rows below it. `fleet` and `recovery` do not import each other.
//!
//! | folder | purpose | handles |
//! |---|---|---|
//! | [`testing`] | a cluster inside one process, for tests | |
//! | `builder`, [`handle`] | start and own everything | [`Builder`], [`Node`] |
//! | [`monitoring`] | alerts, metrics, status | [`Alerts`], [`Cluster`] |
//! | [`fleet`] | the built-in applications | [`Tasks`], [`Vms`], [`Workers`], [`Messages`] and others |
//! | [`recovery`] | backups and evidence | [`Checkpoints`], [`Audit`] |
//! | [`cluster`] | members and voters | [`Quorum`], [`Lock`], [`Keys`], [`Replicas`], [`AccessTokens`] |
//! | [`data`] | reads, writes, watches, the past | [`Collection`], [`Schemas`], [`Conflicts`], [`History`] and others |
//! | [`runtime`] | the replica's lock, the driver, threads, supervision | [`Chaos`] |
//! | [`store`], [`net`] | disks and links | |
//!
//! The crate `folkmoot` exports most of these types with their public methods, and has their examples. So an operation
//! that only the server or the program needs is a free function, or has `#[doc(hidden)]`. A documented method returns
//! an [`Error`], which wraps the error of its layer.
//!
//! All threads share the replica through one lock, which a write holds for about a microsecond and reads hold together.
//! Never wait for a disk, a peer or a client while you hold it, because the whole node would wait with you.

#![warn(missing_docs)]

mod builder;
pub mod cluster;
pub mod data;
pub mod fleet;
pub mod handle;
pub mod monitoring;
pub mod net;
pub mod recovery;
pub mod runtime;
pub mod secret;
pub mod store;
pub mod testing;

pub use builder::Builder;
pub use cluster::access::{AccessTokens, Issued, TokenRefusal, TokensError};
pub use cluster::error::ClusterError;
pub use cluster::keys::{
    JoinSetting, JoinString, JoinStringError, Keys, KeysError, LISTEN_FOR_OTHER_HOSTS, Rotate, has_remote_peers,
};
pub use cluster::lock::{Grant, LockError, LockStatus, Lost, VmGuard};
pub use cluster::quorum::Quorum;
pub use cluster::replicas::{FenceError, Replicas};
pub use data::advisor::{Advisor, AdvisorError};
pub use data::conflicts::{
    ConflictFilter, Conflicts, DataSources, PartitionError, Partitions, Resolution, ResolveError, Resolved,
};
pub use data::filtered::{FilterEvent, FilterEvents};
pub use data::find::embedder::{EmbedError, EmbeddingsEndpoint};
pub use data::find::{FindError, Found, Nearest, Paging, Query, VectorError};
pub use data::idempotency::{IdempotencyError, IdempotencyKey, KeyRetention};
pub use data::import::ImportError;
pub use data::past::{History, Moment, ParseMomentError, PastChange, PastError, PastPage};
pub use data::read::{Behind, Listed, Read, ResolvedDocument};
pub use data::schemas::Schemas;
pub use data::watch::{Change, ConflictNote, Position, WatchError, WatchEvent};
pub use data::write::decision::{DecideError, Decided, Decision, Take};
pub use data::write::{DocumentWrite, Durability, IfMatch, Missing, Receipt, WriteBody, WriteError, WriteId};
pub use fleet::agents::Agents;
pub use fleet::cache::Cache;
pub use fleet::capacity::{Capacities, Reclaimed, Released};
pub use fleet::instances::{CatalogPart, Instances, ListedInstance, MemberHost};
pub use fleet::knowledge::{Added, Knowledge, KnowledgeError};
pub use fleet::messages::{InboxEvent, Messages, Sent};
pub use fleet::services::{CheckSettings, CheckTarget, NamedCommand, Services, reap_orphans};
pub use fleet::tasks::{Depth, Tasks};
pub use fleet::vms::{VmRun, VmStop, Vms};
pub use fleet::workers::{WorkerFilter, Workers, record_implicit_heartbeat};
pub use folkmoot_contract::base::error::{Error, ErrorKind};
pub use folkmoot_contract::base::lock::FencingToken;
pub use folkmoot_core::engine::schemas::Origin as SchemaOrigin;
pub use folkmoot_core::engine::session::{Dropped, SessionToken};
pub use folkmoot_fleet::agents::AgentError;
pub use folkmoot_fleet::capacity::CapacityError;
pub use folkmoot_fleet::messages::MessageError;
pub use folkmoot_fleet::services::ServiceError;
pub use folkmoot_fleet::tasks::TaskError;
pub use folkmoot_fleet::vms::VmError;
pub use folkmoot_fleet::workers::WorkerError;
pub use folkmoot_fleet::write::{Broken, DefinitionError, Reserved};
pub use folkmoot_handles::{
    AttemptFailed, Claim, Collection, CollectionEvent, Handle, Lock, LockGuard, LockOptions, Queue, WorkOptions,
    Written,
};
pub use handle::Node;
pub use monitoring::alerts::{AlertSettings, AlertSettingsError, Alerts, Webhook};
pub use monitoring::cluster::Cluster;
pub use net::{LinkFaults, LoopbackTrust};
pub use recovery::audit::{Audit, AuditError};
pub use recovery::checkpoints::{
    Checkpoints, CheckpointsError, Export as CheckpointExport, Schedule, Source as CheckpointSource,
};
pub use recovery::disaster::was_restored;
pub use runtime::chaos::Chaos;
pub use runtime::driver::FREE_BYTES_MIN;
pub use runtime::handle::StorageTrouble;
pub use runtime::metrics::{Metric, MetricKind};
pub use runtime::startup::{Ready, RunError};

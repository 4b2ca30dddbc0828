//! A client of Folkmoot's HTTP API, for programs that use a node in another process instead of embedding one.
//!
//! A [`Client`] sends single requests over HTTP, and a [`Session`] adds a queue of writes, retries, and subscriptions
//! over the WebSocket. Before you repeat a failed write, look at its [`Error`] or [`SessionError`]: each variant says
//! whether the write may have been applied.
//!
//! The module `client` of the crate `folkmoot` exports the part that users need, and has the examples. The rest, such
//! as [`Failover`] and [`Holding`], serves the command line.

#![warn(missing_docs, unreachable_pub)]

// The hidden modules serve the command line and the lab. They are not part of the API.
#[doc(hidden)]
pub mod address;
mod backlog;
mod closing;
mod connection;
mod delivery;
mod documents;
mod error;
mod error_kinds;
mod failover;
mod handles;
mod history;
mod holding;
mod http;
mod inbox;
mod lanes;
mod leases;
mod marks;
mod nodes;
mod owners;
mod pools;
mod provisional;
mod reader;
mod resources;
mod results;
mod resync;
mod retry;
mod rotation;
mod runtimes;
mod session;
mod shared;
mod socket;
mod subscription;
mod target;
mod tasks;
mod trust;
mod updates;
#[doc(hidden)]
pub mod view;
mod waits;
mod watch;
mod writes;

pub use documents::{Pages, WriteOptions};
pub use error::{Error, Problem, SessionError};
pub use failover::{DECISION_TIME, Deadline, Failover, unless_frozen};
pub use folkmoot_contract::base::address::Address;
pub use folkmoot_contract::base::messages::Priority;
pub use folkmoot_contract::boot_clock::boot_time;
pub use folkmoot_contract::{Document, Event, ProblemKind};
pub use holding::{Holding, Leased};
pub use http::{API_DEFAULT, Answer, Body, Client, RequestOptions};
pub use inbox::Inbox;
pub use marks::{HELD_LOCKS, held_locks_with};
pub use provisional::Route;
#[doc(no_inline)]
pub use reqwest::Method;
pub use resources::{
    AdvisorClient, AgentClient, AlertClient, AuditClient, CacheClient, CapacityClient, CheckpointClient,
    ConflictClient, DocumentClient, HistoryClient, InstanceClient, KeyClient, KnowledgeClient, LockClient,
    MemberClient, MessageClient, PartitionClient, PolicyClient, QueueClient, ReplicaClient, SchemaClient,
    ServiceClient, TaskClient, TokenClient, VmClient, WorkerClient,
};
pub use retry::Backoff;
pub use session::{Session, SessionOptions};
pub use subscription::{Change, Subscription};
pub use target::Target;
pub use tasks::HeldTask;
pub use trust::Trust;
pub use watch::{Watch, WatchError, WatchOptions};
pub use writes::Pending;

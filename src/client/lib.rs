//! A client of Folkmoot's HTTP API, for programs that use a node in another process instead of embedding one.
//!
//! ```toml
//! [dependencies]
//! folkmoot = { path = "../folkmoot", default-features = false, features = ["client"] }
//! tokio = { version = "1", features = ["full"] }
//! ```
//!
//! ```no_run
//! # mod folkmoot {
//! #     pub use folkmoot_client::{self as client, Client};
//! #     pub use folkmoot_contract::base::edit as document;
//! # }
//! use folkmoot::Client;
//! use folkmoot::client::{RequestOptions, WriteOptions};
//! use folkmoot::document::Edit;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let client = Client::new("127.0.0.1:7117")?;
//!     let documents = client.documents();
//!     let vm = "vms/vm-1".parse()?;
//!
//!     let edits = vec![Edit::set("power_state", "running"), Edit::incr("restarts", 1)];
//!     documents.edit(&vm, edits, &WriteOptions { upsert: true, ..WriteOptions::default() }).await?;
//!
//!     println!("{:?}", documents.get(&vm, None, &RequestOptions::default()).await?.fields);
//!     Ok(())
//! }
//! ```
//!
//! | to | use |
//! |---|---|
//! | send single requests | a handle of [`Client`], such as [`Client::documents`] or [`Client::tasks`] |
//! | connect to several nodes, with a token and TLS | [`Client::new`] with a client string, or a [`Target`] |
//! | follow changes | [`Client::watch`] |
//! | keep running while nodes fail | a [`Session`]: it queues writes, and resumes subscriptions at any node |
//! | run under a lock, or work on a queue | [`Failover::lock`], [`Failover::work`]; for a loop of your own, [`Holding`] |
//!
//! Requests use HTTP, while watches and subscriptions use the WebSocket. Before you repeat a failed write, look at its
//! [`Error`] or [`SessionError`]: each variant says whether the write may have been applied. The types of the requests
//! and answers are in `folkmoot::contract`.

#![warn(missing_docs, unreachable_pub)]

// The hidden modules serve the command line and the lab. They are not part of the API.
#[doc(hidden)]
pub mod address;
mod backlog;
mod connection;
mod documents;
mod error;
mod error_kinds;
mod failover;
mod history;
mod holding;
mod http;
mod inbox;
mod lanes;
mod locks;
mod nodes;
mod resources;
mod results;
mod resync;
mod retry;
mod session;
mod shared;
mod socket;
mod subscription;
mod target;
mod trust;
mod updates;
#[doc(hidden)]
pub mod view;
mod waits;
mod watch;
mod worker;
mod writes;

pub use documents::{Pages, WriteOptions};
pub use error::{Error, Problem, SessionError};
pub use failover::{DECISION_TIME, Deadline, Failover};
pub use folkmoot_contract::base::address::Address;
pub use folkmoot_contract::base::messages::Priority;
pub use folkmoot_contract::boot_clock::boot_time;
pub use folkmoot_contract::{Document, Event, ProblemKind};
pub use holding::{Holding, Leased};
pub use http::{API_DEFAULT, Answer, Body, Client, RequestOptions};
pub use inbox::Inbox;
pub use locks::{LockOptions, LockRunError};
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
pub use trust::Trust;
pub use watch::{Watch, WatchError, WatchOptions};
pub use worker::{AttemptFailed, WorkOptions};
pub use writes::Pending;

//! A client of one node's HTTP API. The command line and the lab use it. Other programs can use it too: see
//! `examples/client.rs`.
//!
//! `resources` lists the operations, and `http` sends them. `connection` chooses the node, and `trust` verifies it.
//!
//! `session` is for long-running programs. It queues writes (`writes`), and resumes subscriptions (`subscription`).
//! `holding` renews the lease of a lock or a task, at any node that can do it (`failover`).

pub mod address;
mod connection;
mod documents;
mod error;
mod failover;
mod history;
mod holding;
mod http;
mod inbox;
mod nodes;
mod resources;
mod resync;
mod retry;
mod session;
mod socket;
mod subscription;
mod target;
mod trust;
pub mod view;
mod watch;
mod writes;

pub use documents::{Pages, WriteOptions};
pub use error::{Error, Problem, SessionError};
pub use failover::{DECISION_TIME, Failover};
pub use folkmoot_contract::Document;
pub use folkmoot_contract::boot_clock::boot_time;
pub use holding::{Holding, Leased};
pub use http::{API_DEFAULT, Answer, Body, Client, Terms};
pub use inbox::Inbox;
pub use resources::*;
pub use retry::Backoff;
pub use session::{Session, SessionOptions};
pub use subscription::{Change, Subscription};
pub use target::Target;
pub use trust::Trust;
pub use watch::{Watch, WatchError, WatchOptions};
pub use writes::Pending;

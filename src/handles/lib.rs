//! Typed collections, locks and queues, which work the same on an embedded node and through a client.
//!
//! Each type exists only once, here. It does its work through a [`Backend`](backend::Backend), which the node and the
//! client both implement. So the rules about guards, cancellation and the worker's loop cannot differ between the two.
//!
//! | file | purpose |
//! |---|---|
//! | `handle` | [`Handle`], which makes the others. Start reading here |
//! | `collection`, `query` | documents as Rust values |
//! | `lock`, `queue`, `worker` | the guards of locks and tasks, and the loop of a worker |
//! | `lease` | the task behind each guard, which renews and releases |
//! | `background` | lets a request outlive a caller that has dropped its future |
//! | `backend` | what a node or a client must provide |

#![warn(missing_docs, unreachable_pub)]

pub mod backend;
pub mod background;
mod collection;
mod handle;
mod lease;
mod lock;
mod query;
mod queue;
mod worker;

pub use collection::{Collection, CollectionEvent, Written};
use folkmoot_contract::base::error::{Error, ErrorKind};
use folkmoot_contract::base::lock::FencingToken;
pub use handle::Handle;
pub use lock::{Lock, LockGuard, LockOptions};
pub use query::Query;
pub use queue::{Claim, Queue, WorkOptions};
pub use worker::AttemptFailed;

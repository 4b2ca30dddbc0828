//! Layer 0: the author, the order and the approximate time of each op.
//!
//! A [`Dot`] names one op. A [`Clock`] is a version vector, and records which ops a state contains: for each replica,
//! the highest *contiguous* sequence number. A [`HybridTime`] orders concurrent ops. [`Millis`] parses lengths of time,
//! such as `2s`.
//!
//! Nothing here reads a clock or draws a random number: `now` and fresh ids are arguments. Start with [`dot`], then
//! [`vector`].

pub(crate) mod dot;
pub(crate) mod duration;
pub(crate) mod hybrid;
pub mod id;
pub(crate) mod replica_table;
mod trie;
pub(crate) mod vector;

pub use dot::{Dot, Slot};
pub use duration::Millis;
pub use hybrid::{HybridClock, HybridTime};
pub use id::{ClusterId, Incarnation, NodeId, ReplicaId};
pub use replica_table::ReplicaTable;
pub use vector::{CausalOrder, Clock};

//! Gossip: how a new batch reaches every node.
//!
//! | | |
//! |---|---|
//! | [`outgoing`] | batches written here, and batches that this node forwards |
//! | [`live`] | batches from other nodes, as they arrive |
//! | [`salvaged`] | this node's batches from a damaged store |
//! | [`tree`] | which node forwards to which, when not every pair is linked |
//!
//! A node that missed batches catches up through [`sync`](super::sync).

pub(crate) mod live;
pub(crate) mod outgoing;
pub(crate) mod salvaged;
pub(crate) mod tree;

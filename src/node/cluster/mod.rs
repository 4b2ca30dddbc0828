//! The members of the cluster, its key and its access tokens, and the decisions of its voters.

pub mod access;
mod delivery;
pub(crate) mod error;
pub(crate) mod forgotten;
pub(crate) mod gate;
pub(crate) mod handle;
mod joining;
pub mod keys;
pub(crate) mod lag;
pub(crate) mod leave;
pub mod lock;
pub(crate) mod membership;
pub(crate) mod quorum;
pub(crate) mod replicas;
pub(crate) mod second_cluster;
pub(crate) mod unsent;

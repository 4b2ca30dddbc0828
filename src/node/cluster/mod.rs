//! The members of the cluster, its key and its access tokens, and the decisions of its voters.

pub mod access;
pub mod ballots;
pub mod decide;
pub mod keys;
pub(crate) mod lag;
pub(crate) mod leave;
pub mod lock;
pub mod membership;
pub(crate) mod namesakes;
pub mod replicas;
pub(crate) mod second_cluster;

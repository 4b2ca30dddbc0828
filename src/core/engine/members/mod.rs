//! Members of the cluster, and the links to them.
//!
//! | | |
//! |---|---|
//! | [`member`] | the documents that describe members |
//! | [`peer`], [`link`] | the state of one peer; hello, heartbeats and reports on its link |
//! | `has_data` | whether this node has the data of its cluster |
//! | [`overview`] | the members that this node has no link to; the stable clock and the clean-up clock |
//! | [`freshness`] | the time up to which this node has the writes of its peers |
//! | `copies` | the number of disks that have a write |
//! | [`detector`] | failure detection |
//! | [`eviction`] | removal of a lost member, by a quorum |
//! | [`fence`] | replicas whose writes a quorum has stopped |

mod copies;
pub mod detector;
pub mod eviction;
pub mod fence;
pub(crate) mod freshness;
pub(in crate::engine) mod has_data;
pub(crate) mod link;
pub mod member;
pub(crate) mod overview;
pub mod peer;
#[cfg(test)]
mod tests;

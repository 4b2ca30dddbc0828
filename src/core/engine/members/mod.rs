//! Cluster membership: who the members are, the links to them, failure detection, and the removal of members.
//!
//! | | |
//! |---|---|
//! | `membership` | the state of this folder, and [`MembershipView`], which answers questions about it |
//! | [`member`] | the documents that describe members |
//! | `electorate` | the voters, and whether this node reaches a quorum |
//! | [`gate`] | whether the cluster may use the features of this version |
//! | [`peer`], [`link`] | the state of one peer; hello, heartbeats, attributes and reports on its link |
//! | `contact` | when this node was last in contact with a peer |
//! | [`tree`], `topology` | which node forwards to which; the members that this node keeps links to |
//! | [`overview`] | which members are alive, also without a link; the stable clock and the clean-up clock |
//! | [`freshness`] | whether this node has the data of its cluster, and up to which time |
//! | `incarnations` | which incarnation of each member is live and able to write |
//! | `copies` | the number of disks that have a write |
//! | [`probes`], [`detector`] | which links get a heartbeat; failure detection |
//! | [`host_metrics`] | the measurements of hosts, which travel outside the documents |
//! | [`eviction`] | removal of a lost member, by a quorum |
//! | [`expiry`] | removal of a member that has been absent for long |
//! | [`departed`] | shrinks the document of a member that has left |
//! | [`forgetting`] | permanent removal of an ephemeral member that is gone |
//! | [`ended`] | the starts of members that ended long ago, whose counter shares can be folded |
//! | [`fence`] | replicas whose writes a quorum has stopped |

mod contact;
mod copies;
pub mod departed;
pub mod detector;
mod electorate;
pub mod ended;
pub mod eviction;
pub mod expiry;
pub mod fence;
pub mod forgetting;
#[allow(missing_docs, reason = "only our own crates use it")]
pub(crate) mod freshness;
pub mod gate;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod host_metrics;
mod incarnations;
pub(crate) mod link;
pub mod member;
pub(in crate::engine) mod membership;
#[allow(missing_docs, reason = "only our own crates use it")]
pub(crate) mod overview;
pub mod peer;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod probes;
#[cfg(test)]
mod quiet_tests;
#[cfg(test)]
mod tests;
mod topology;
pub(crate) mod tree;

pub(in crate::engine) use electorate::Electorate;
pub(in crate::engine) use membership::Membership;
pub use membership::MembershipView;

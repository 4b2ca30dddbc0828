//! Members of the cluster, and the links to them.
//!
//! | | |
//! |---|---|
//! | [`member`] | the documents that describe members |
//! | [`peer`], [`link`] | the state of one peer; hello, heartbeats and reports on its link |
//! | `has_data` | whether this node has the data of its cluster |
//! | [`detector`] | failure detection |
//! | [`eviction`] | removal of a lost member, by a quorum |
//! | [`fence`] | replicas whose writes a quorum has stopped |

pub mod detector;
pub mod eviction;
pub mod fence;
pub(in crate::engine) mod has_data;
pub mod link;
pub mod member;
pub mod peer;

//! NAT traversal: links for hosts that can only dial out.
//!
//! A node asks each peer to dial it back. So it learns whether it is behind a NAT, and at which address others reach
//! it. If it is behind a NAT and cannot dial a member, it asks a *relay* for a *circuit*. The relay is a member with
//! direct links to both. It joins two streams, and copies their bytes. A circuit takes the place of a TCP socket: the
//! two ends check the cluster key and each other's id, and encrypt everything. A direct connection replaces a circuit
//! as soon as there is one. Any node also asks for a circuit to a member that a voter reaches and it does not, as when
//! a firewall separates the two.
//!
//! | | |
//! |---|---|
//! | [`request`] | streams beside the link, each with one request |
//! | [`dial_back`], [`reachability`] | the test of a node's addresses; when to ask for it, and what the results mean |
//! | [`circuit`], [`relay`] | the two ends of a circuit; its middle |
//! | [`routes`] | which circuits to open, when, and through which relay |
//! | [`traversal`] | connects these parts with the swarm |

pub(super) mod circuit;
pub(super) mod dial_back;
pub(super) mod reachability;
mod relay;
pub(super) mod request;
pub(super) mod routes;
pub(super) mod traversal;

#[cfg(test)]
mod tests;

pub(super) use relay::CIRCUITS_PER_MEMBER_MAX;

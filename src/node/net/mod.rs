//! Authenticated, encrypted links between nodes, over libp2p.
//!
//! The transport moves opaque messages. Nothing in `net` knows what a document, a clock or a member is. The transport
//! does not select neighbours either. The node passes in an address book (the *book*) with the peers to dial, and
//! receives [`Event`]s.
//!
//! A **link** is one long-lived stream with one peer, numbered by a [`LinkId`]. Two nodes can have several connections
//! with each other, but at most one link. They agree on which connection carries the link ([`hello`]). A link has two
//! *lanes*, control and data, and control messages overtake waiting data ([`outbox`], [`window`]). The messages of a
//! lane arrive in order, after the `LinkUp` and before the `LinkDown`. When a link breaks, the messages in flight are
//! lost, and the layer above asks for them again.
//!
//! An idle link sends almost nothing, so the transport does not notice that its connection is dead. The node must send
//! something from time to time, and call [`TransportHandle::close`] if the peer stays silent.
//!
//! Read in this order: [`event`] and [`handle`] (the interface for the node), [`frame`] (bytes on the wire), [`link`]
//! (the life of one link), [`pairing`] (the connection that carries a link), [`dial`] (which peers to dial, and when),
//! [`dns`] (host names in addresses), [`pnet`] (the pre-shared key), [`handshakes`] (their limit), [`claim`] (a
//! message without a key), [`swarm`] (the loop that owns everything), [`supervisor`] (restarts that loop).
//! [`nat`] and [`own_addresses`] serve hosts that cannot be dialled, or not at the address that they bind.
//! [`protocol`] chooses the version of a link. [`faults`] cuts and delays links for tests.
//! [`users`] keeps the other users of the host out of a cluster without a key.

mod address;
mod backoff;
mod claim;
mod compress;
mod config;
mod dial;
mod dns;
mod event;
mod faults;
mod frame;
mod handle;
mod handshakes;
mod hello;
mod inbox;
mod key;
mod link;
mod link_sender;
mod nat;
mod network_keys;
mod outbox;
mod own_addresses;
mod pairing;
mod pnet;
mod probe;
mod protocol;
mod shared;
mod statistics;
mod supervisor;
mod swarm;
mod transport;
mod users;
mod window;

#[cfg(test)]
mod limit_tests;
#[cfg(test)]
mod silence_tests;
#[cfg(test)]
mod tests;

pub use address::{
    OWN_ADDRESSES_MAX, has_fixed_port, is_exposed, parse_advertised_address, parse_listen_address, parse_peer_address,
    to_dialable,
};
pub use claim::{AddressClaim, LatestClaim};
pub use config::{Config, Error, TransportLimits};
pub use event::{Event, LinkId, PeerInfo, PeerState};
pub use faults::{FAULTS_FILE_AGE_MAX, FaultsFileContent, LinkFaults, LinkRequest};
pub use handle::{SendError, TransportHandle};
pub use inbox::EventReceiver;
pub use key::{SwarmKeyError, parse_swarm_key};
pub use nat::routes::RelayRank;
pub use network_keys::NetworkKeys;
pub(crate) use probe::is_listening;
pub use protocol::{ProtocolMismatch, ProtocolRange};
pub use statistics::Statistics;
pub use supervisor::start;
pub use users::LoopbackTrust;

//! The configuration of the transport, its limits, and its startup errors.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::limits::STRANGERS_MAX;
use tokio::sync::mpsc;

use super::faults::LinkRequest;
use super::network_keys::NetworkKeys;
use super::protocol::ProtocolRange;
use crate::secret::Secret;

/// The settings of a node's peer-to-peer transport, such as its keys, the addresses that it listens on and dials, and
/// the peers that it accepts.
#[derive(Clone)]
pub struct Config {
    /// The ed25519 seed. Its public key is this node's [`NodeId`].
    pub secret_key: Secret,
    /// Multiaddrs to listen on, e.g. `/ip4/0.0.0.0/tcp/7700`. With port 0, the transport picks a free port and keeps it
    /// when the transport restarts. If the list is empty, this node only makes outgoing connections.
    pub listen: Vec<String>,
    /// Multiaddrs that others should dial, in place of those in `listen`. Port 0 means the port of the first listener.
    pub advertise: Vec<String>,
    /// Multiaddrs that this node dials whenever it has no link to them. If an address ends in `/p2p/<id>`, only that
    /// node is accepted there. An address without an id can lead to any node. The pre-shared key and the allow list
    /// still apply.
    pub seeds: Vec<String>,
    /// The pre-shared keys of a private network. A node without such a key cannot even start a handshake. Keys work
    /// only with TCP.
    pub keys: Option<NetworkKeys>,
    /// Only these nodes are dialled and accepted. `None` accepts every node. The pre-shared key still applies.
    pub allow: Option<BTreeSet<NodeId>>,
    /// On this host, only nodes of the same user and of root are dialled and accepted. This works only with TCP.
    pub own_user_only: bool,
    /// Find nodes on the local network by multicast. This has no effect if the node listens only on loopback addresses,
    /// or if the host has more than 64 IPv4 addresses.
    pub mdns: bool,
    /// Find nodes beyond the local network through the nodes that are already connected.
    pub kademlia: bool,
    /// The limits on messages and queues.
    pub limits: TransportLimits,
    /// The protocol versions that the user of this transport speaks.
    pub protocols: ProtocolRange,
    /// A file in which a test keeps the faults of the links.
    pub faults_file: Option<PathBuf>,
    /// Each new link first waits for an answer from this channel, as long as the channel is open.
    pub link_requests: Option<mpsc::Sender<LinkRequest>>,
}

impl Config {
    /// The settings for a node that listens on a free loopback port. It has no seeds, and discovery is off.
    pub fn loopback(secret_key: Secret) -> Self {
        Self {
            secret_key,
            listen: vec!["/ip4/127.0.0.1/tcp/0".to_owned()],
            advertise: Vec::new(),
            seeds: Vec::new(),
            keys: None,
            allow: None,
            own_user_only: false,
            mdns: false,
            kademlia: false,
            limits: TransportLimits::default(),
            protocols: ProtocolRange::SUPPORTED,
            faults_file: None,
            link_requests: None,
        }
    }
}

/// Does not print the keys, so that they cannot get into a log.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("listen", &self.listen)
            .field("advertise", &self.advertise)
            .field("seeds", &self.seeds)
            .field("allow", &self.allow)
            .field("mdns", &self.mdns)
            .finish_non_exhaustive()
    }
}

/// The maximum number of connections to one peer. It must be above 1, because a restarted peer can dial before this
/// node notices that the old connection is dead.
pub(super) const CONNECTIONS_PER_PEER_MAX: usize = 4;
/// The maximum number of concurrent outgoing handshakes. Each needs a file descriptor. At least as many incoming ones
/// can run (see `handshakes`).
pub(super) const PENDING_MAX: u32 = 128;
/// The maximum number of events in the node's inbox. When the inbox is full, the links stop reading, and TCP slows the
/// senders down.
pub(super) const INBOX_EVENTS_MAX: usize = 4_096;
/// The maximum number of peers that this node remembers. Members, seeds and strangers all count (see `dial`). At the
/// limit, the node forgets strangers first. It is twice the number of peers that the engine remembers.
pub(super) const PEERS_KNOWN_MAX: usize = 8_192;

/// The configurable limits on connections, memory and time.
///
/// The memory of the transport is at most `queues_bytes_max + inbox_bytes_max + links × 6 × message_bytes_max`, plus
/// libp2p's own buffers. [`links_max`](folkmoot_core::engine::limits::links_max) bounds the links. The memory reaches
/// this maximum only if all peers stop reading and also flood this node. The largest of libp2p's buffers is yamux's
/// receive window: 256 KiB per stream at first. The window grows with the measured bandwidth. libp2p allows up to 1 GiB
/// per connection for this window, and the limit cannot be lowered. So a hostile peer could make the window grow and
/// then fill it. The pre-shared key and the allow list restrict who can try this attack.
#[derive(Debug, Clone)]
pub struct TransportLimits {
    /// The maximum number of connections to *strangers*: peers that the node has not named as members, with
    /// `TransportHandle::set_address_book` or `TransportHandle::set_passive_members`. Further strangers are refused.
    /// The transport lowers the limit to an eighth of the files that the process may open.
    pub strangers_max: usize,
    /// The maximum size of a sent or received message. If a peer sends a larger one, its link is closed. Keep this
    /// below 1 GiB.
    pub message_bytes_max: usize,
    /// The maximum size of the send queue for one peer, in bytes. If the queue overflows, the link is closed, and the
    /// slow peer must catch up again.
    pub queue_bytes_max: usize,
    /// The maximum total size of all send queues, in bytes. Above it, the link with the longest queue is closed. A
    /// message counts once for each peer, so leave room for the largest message to all neighbours.
    pub queues_bytes_max: usize,
    /// The maximum total size of the messages in the node's inbox, in bytes. An empty inbox also accepts a larger
    /// message.
    pub inbox_bytes_max: usize,
    /// A link is closed if its peer reads nothing for this long.
    pub write_stall_max: Duration,
    /// The maximum time that a shutdown spends on sending queued messages. Peers fetch the rest in a catch-up.
    pub shutdown_flush_max: Duration,
    /// The first wait before dialling a peer again. It doubles with each failure.
    pub backoff_ms_min: u64,
    /// The longest wait before dialling a peer again. During a known partition the wait is at most 1 s at first, and up
    /// to 10 s if the partition lasts for hours.
    pub backoff_ms_max: u64,
}

impl Default for TransportLimits {
    fn default() -> Self {
        Self {
            strangers_max: STRANGERS_MAX,
            message_bytes_max: 16 << 20,
            queue_bytes_max: 32 << 20,
            queues_bytes_max: 1 << 30,
            inbox_bytes_max: 64 << 20,
            write_stall_max: Duration::from_secs(20),
            shutdown_flush_max: Duration::from_secs(2),
            backoff_ms_min: 200,
            backoff_ms_max: 30_000,
        }
    }
}

/// The reason why the transport did not start. No part of the transport is left running.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An address cannot be parsed.
    #[error("`{address}` is neither host:port nor a multiaddr ({reason}); write it as 10.0.0.5:7118")]
    Address {
        /// The address in the settings.
        address: String,
        /// What went wrong.
        reason: String,
    },
    /// An address to listen on has a host name.
    #[error("cannot listen on the name `{name}`: give an IP address of this host, or 0.0.0.0 for all its addresses")]
    ListenOnName {
        /// The host name.
        name: String,
    },
    /// No host could dial an address to advertise.
    #[error("cannot advertise `{address}`: give the name or the IP address at which other hosts reach this one")]
    Advertise {
        /// The address in the settings.
        address: String,
    },
    /// A port cannot be opened.
    #[error(
        "cannot listen on {address}: {reason}. Check that the port is free and that this host has the address, or \
         choose another one with --listen"
    )]
    Listen {
        /// The address in the settings.
        address: String,
        /// What went wrong.
        reason: String,
    },
    /// An address to listen on does not belong to this host.
    #[error("cannot listen on {address}: this host does not have the address. Start its interface, or use another one")]
    NoSuchAddress {
        /// The address in the settings.
        address: String,
    },
    /// A node that accepts only its own user cannot find the user of a QUIC connection.
    #[error(
        "cannot listen on {address}: over QUIC, this node cannot keep the other users of its host out. Listen with \
         TCP, or name the nodes that may connect with --allow. See \"Access\" in the upgrade steps of CHANGELOG.md"
    )]
    QuicWithoutUsers {
        /// The address in the settings.
        address: String,
    },
    /// The key of the node is not valid.
    #[error("the secret key is not an ed25519 seed")]
    SecretKey,
    /// libp2p cannot build the transport.
    #[error("cannot set up the transport: {reason}")]
    Setup {
        /// What went wrong.
        reason: String,
    },
    /// The caller has no tokio runtime.
    #[error("the transport needs a tokio runtime: call `start` from within one")]
    NoRuntime,
}

//! The events that the transport passes to the node, and the table of peers.

use folkmoot_core::clock::NodeId;
pub use folkmoot_core::engine::LinkId;

/// An event that the transport reports to the node, such as a new link or a received message. A *link* is the one
/// long-lived stream with a peer.
///
/// Each link produces one `LinkUp`, then its `Message`s, then one `LinkDown`. Messages keep their order within each
/// lane (control or data). The `LinkUp` of a peer's next link comes after the `LinkDown` of the previous one. A process
/// never reuses a link id, even after a restart of the transport.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// [`TransportHandle::addresses`](super::TransportHandle::addresses) has changed.
    Listening,
    /// A link has opened. `address` is the peer's end of the connection. If the peer dialled, the address does not
    /// contain the peer's listening port.
    LinkUp {
        /// The other node.
        peer: NodeId,
        /// The link with that node.
        link: LinkId,
        /// The multiaddr of the peer's end.
        address: String,
        /// The highest protocol version that both nodes speak.
        protocol: u16,
    },
    /// A link has ended. Messages that were in flight are lost.
    LinkDown {
        /// The other node.
        peer: NodeId,
        /// The link with that node.
        link: LinkId,
        /// What went wrong.
        reason: String,
    },
    /// The link is slow but alive: bytes arrive, and the peer has more data waiting behind them. The event repeats
    /// while that lasts.
    Backlog {
        /// The other node.
        peer: NodeId,
        /// The link with that node.
        link: LinkId,
    },
    /// A message, as the peer sent it.
    Message {
        /// The other node.
        peer: NodeId,
        /// The link with that node.
        link: LinkId,
        /// The content of the message.
        bytes: Vec<u8>,
    },
}

/// The state of the connection with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    /// A link is open.
    Linked,
    /// A dial or its handshake is in progress.
    Dialling,
    /// The peer will be dialled again later.
    Waiting,
    /// The peer is known, but this node does not dial it. The peer is blocked, is not on the allow list, or has no
    /// address.
    Idle,
}

/// What the transport knows about one peer: the state of the link, the addresses, the traffic and the last error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerInfo {
    /// The other node.
    pub peer: NodeId,
    /// The state of the link.
    pub state: PeerState,
    /// The member that relays the link. `None` for a direct link.
    pub relay: Option<NodeId>,
    /// The version of the peer's program, as it was at the last connection.
    pub version: Option<String>,
    /// The protocol version of the last link. `None` if there was none, or if the peer is incompatible.
    pub protocol: Option<u16>,
    /// True if a test has blocked the peer.
    pub blocked: bool,
    /// The known addresses of the peer.
    pub addresses: Vec<String>,
    /// The total size of the messages received from this peer since this process started.
    pub bytes_in: u64,
    /// The size of the messages to the peer.
    pub bytes_out: u64,
    /// Bytes that wait to be sent.
    pub queue_bytes: usize,
    /// The reason for the last failure.
    pub last_error: Option<String>,
}

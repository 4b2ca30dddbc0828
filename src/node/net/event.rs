//! The events that the transport passes to the node, and the table of peers.

use folkmoot_core::clock::NodeId;
pub use folkmoot_core::engine::LinkId;

/// An event of the transport. A process never reuses a link id, even after a restart of the transport. Each link
/// produces one `LinkUp`, then its `Message`s in the order they were sent, then one `LinkDown`. The `LinkUp` of a
/// peer's next link comes after the `LinkDown` of the previous one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// [`Handle::listen_addresses`](super::Handle::listen_addresses) has a new address.
    Listening,
    /// `address` is the peer's end of the connection. If the peer dialled, the address does not contain the peer's
    /// listening port.
    LinkUp { peer: NodeId, link: LinkId, address: String },
    /// Messages that were in flight are lost.
    LinkDown { peer: NodeId, link: LinkId, reason: String },
    /// A message, as the peer sent it.
    Message { peer: NodeId, link: LinkId, bytes: Vec<u8> },
}

/// The state of the connection with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    Linked,
    /// A dial or its handshake is in progress.
    Dialling,
    /// The peer will be dialled again later.
    Waiting,
    /// The peer is known, but this node does not dial it. The peer is blocked, is not on the allow list, or has no
    /// address.
    Idle,
}

/// A row of the table of peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerInfo {
    pub peer: NodeId,
    pub state: PeerState,
    /// The version of the peer's program, as it was at the last connection.
    pub version: Option<String>,
    pub blocked: bool,
    pub addresses: Vec<String>,
    /// The total size of the messages received from this peer since this process started.
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Bytes that wait to be sent.
    pub queue_bytes: usize,
    pub last_error: Option<String>,
}

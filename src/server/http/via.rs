//! The kinds of connections to the API.

/// How a request reached the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Via {
    /// The Unix socket. Its file permissions decide who can connect.
    Socket,
    /// TCP over loopback, from a process that is known to belong to the node's user or to root.
    OwnUser,
    /// Any other TCP connection with a loopback address at both ends.
    Loopback,
    /// TCP from any other address.
    Network,
}

/// The connection of a request, as the checks of access see it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Channel {
    pub via: Via,
    pub is_tls: bool,
    /// The address of the client, if the connection comes from the network.
    pub remote: Option<std::net::IpAddr>,
    /// The user of this host at the other end, if it is known.
    pub user: Option<u32>,
}

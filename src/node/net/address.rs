//! The addresses of peers: parses them, adds and removes the id of a peer, and finds those that are worth dialling.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use folkmoot_core::clock::NodeId;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

use super::config::Error;
use super::key;

/// The maximum number of addresses to keep for one peer. A host with more addresses is still reachable through the ones
/// that are kept.
pub(super) const ADDRESSES_MAX: usize = 16;
/// A node announces at most this many of its own addresses. A host in Kubernetes can have one for each service.
pub const OWN_ADDRESSES_MAX: usize = 2 * ADDRESSES_MAX;
/// The maximum length of an address.
const ADDRESS_BYTES_MAX: usize = 512;

/// Checks the address of a peer, and returns it as a multiaddr. Accepts `10.0.0.5:7118`, `[fd00::5]:7118`, `name:7118`
/// and multiaddrs.
pub fn parse_peer_address(text: &str) -> Result<String, Error> {
    let (address, peer) = parse(text)?;
    Ok(peer.map_or_else(|| address.to_string(), |peer| with_peer(&address, &peer)))
}

/// Like [`parse_peer_address`], for an address to listen on. The only valid name is `localhost`. Many systems resolve
/// their own name to a loopback address, and no other host could then connect.
pub fn parse_listen_address(text: &str) -> Result<String, Error> {
    let (address, _) = parse(text)?;
    match address.iter().next() {
        Some(Protocol::Dns(name)) if name == "localhost" => {
            Ok(address.replace(0, |_| Some(Ipv4Addr::LOCALHOST.into())).unwrap_or(address.clone()).to_string())
        }
        Some(Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name)) => {
            Err(Error::ListenOnName { name: name.into_owned() })
        }
        _ => Ok(address.to_string()),
    }
}

/// Like [`parse_peer_address`], for an address that this node announces as its own. Without a port, the result has port
/// 0.
pub fn parse_advertised_address(text: &str) -> Result<String, Error> {
    let whole = match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, 0).to_string(),
        Err(_) if is_host_name(text) => format!("{text}:0"),
        Err(_) => text.to_owned(),
    };
    let (address, _) = parse(&whole)?;
    let is_dialable = host(&address).is_some() && to_dialable(&with_port(&address, 1).to_string()).is_some();
    if is_dialable { Ok(address.to_string()) } else { Err(Error::Advertise { address: text.to_owned() }) }
}

/// Parses `host:port` or a multiaddr. Splits `/ip4/…/tcp/…/p2p/<id>` into the address and the id.
pub(super) fn parse(text: &str) -> Result<(Multiaddr, Option<NodeId>), Error> {
    let refuse = |reason: String| Error::Address { address: text.chars().take(80).collect(), reason };
    if text.len() > ADDRESS_BYTES_MAX {
        return Err(refuse(format!("longer than {ADDRESS_BYTES_MAX} bytes")));
    }
    if !text.trim().starts_with('/') {
        return Ok((from_host_and_port(text.trim()).map_err(|reason| refuse(reason.to_owned()))?, None));
    }
    let address: Multiaddr =
        text.trim().parse().map_err(|error: libp2p::multiaddr::Error| refuse(error.to_string()))?;
    if address.iter().any(|part| matches!(part, Protocol::Dnsaddr(_))) {
        return Err(refuse("/dnsaddr records are not read; name the host: /dns/host/tcp/7118".to_owned()));
    }
    match split(address.clone()) {
        (address, _) if address.is_empty() => Err(refuse("it names no host and port".to_owned())),
        (address, None) => Ok((address, None)),
        (address, Some(peer)) => match key::node_id(&peer) {
            Some(node) => Ok((address, Some(node))),
            None => Err(refuse("its peer id does not come from an ed25519 key".to_owned())),
        },
    }
}

fn from_host_and_port(text: &str) -> Result<Multiaddr, &'static str> {
    if text.contains("://") {
        return Err("it is a URL");
    }
    let (host, port) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).ok_or("it has no port")?;
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ip) => Protocol::Ip6(ip.parse().map_err(|_| "the brackets contain no IPv6 address")?),
        None if host.contains(':') => return Err("an IPv6 address needs brackets, as in [fd00::5]:7118"),
        None if is_host_name(host) => Protocol::Dns(host.to_ascii_lowercase().into()),
        None => Protocol::Ip4(host.parse().map_err(|_| "the host is neither an IP address nor a name")?),
    };
    let port = port.parse().map_err(|_| "the port is not a number from 0 to 65535")?;
    Ok(Multiaddr::from(host).with(Protocol::Tcp(port)))
}

/// Follows RFC 1123, but allows `_` for the names of containers. A text of only digits and dots is no name, so that a
/// mistyped IP address is an error.
fn is_host_name(host: &str) -> bool {
    const LABEL_BYTES_MAX: usize = 63;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label = |label: &str| (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_allowed);
    host.split_terminator('.').all(is_label) && host.bytes().any(|byte| byte.is_ascii_alphabetic())
}

fn split(mut address: Multiaddr) -> (Multiaddr, Option<libp2p::PeerId>) {
    match address.pop() {
        Some(Protocol::P2p(peer)) => (address, Some(peer)),
        Some(other) => (address.with(other), None),
        None => (address, None),
    }
}

pub(super) fn without_peer(address: &Multiaddr) -> Multiaddr {
    split(address.clone()).0
}

/// The address as text that ends in `/p2p/<id>`.
pub(super) fn with_peer(address: &Multiaddr, peer: &NodeId) -> String {
    format!("{}/p2p/{peer}", without_peer(address))
}

pub(super) fn ip(address: &Multiaddr) -> Option<IpAddr> {
    match address.iter().next()? {
        Protocol::Ip4(ip) => Some(ip.into()),
        Protocol::Ip6(ip) => Some(ip.into()),
        _ => None,
    }
}

/// The name or the IP address with which an address begins.
pub(super) fn host(address: &Multiaddr) -> Option<String> {
    match address.iter().next()? {
        Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name) => Some(name.into_owned()),
        _ => ip(address).map(|ip| ip.to_string()),
    }
}

pub(super) fn is_loopback(address: &Multiaddr) -> bool {
    match address.iter().next() {
        Some(Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name)) => name == "localhost",
        _ => ip(address).is_some_and(|ip| ip.is_loopback()),
    }
}

/// True if other hosts can reach a node that listens on this address. An invalid address counts as reachable.
pub fn is_exposed(listen: &str) -> bool {
    parse(listen).map_or(true, |(address, _)| !is_loopback(&address))
}

/// False if the system chooses the port of this listen address.
pub fn has_fixed_port(listen: &str) -> bool {
    parse(listen).is_ok_and(|(address, _)| port(&address) != Some(0))
}

/// Returns the address without the id of its node. Returns `None` if no node can dial it.
pub fn to_dialable(text: &str) -> Option<String> {
    let address = filter_dialable([parse(text).ok()?.0], None).pop()?;
    let is_link_local = matches!(ip(&address), Some(IpAddr::V6(ip)) if ip.is_unicast_link_local());
    (!is_link_local && port(&address).is_some_and(|port| port != 0)).then(|| address.to_string())
}

/// Filters the addresses that a peer announces, and keeps the ones that this node can dial. `seen_at` is the address
/// that the peer connected from. If the peer is on another host, its loopback addresses are dropped: they would lead
/// back to this host.
pub(super) fn filter_dialable(
    claimed: impl IntoIterator<Item = Multiaddr>,
    seen_at: Option<&Multiaddr>,
) -> Vec<Multiaddr> {
    let here = seen_at.is_none_or(is_loopback);
    let mut kept = Vec::new();
    for address in claimed {
        let address = without_peer(&address);
        let is_unspecified = ip(&address).is_some_and(|ip| ip.is_unspecified());
        // Kademlia also passes on the addresses of circuits, which name no host.
        let sensible = host(&address).is_some() && !is_unspecified && (here || !is_loopback(&address));
        if sensible && address.len() <= ADDRESS_BYTES_MAX && !kept.contains(&address) {
            kept.push(address);
        }
        if kept.len() == ADDRESSES_MAX {
            break;
        }
    }
    kept
}

/// The TCP or UDP port of an address.
pub(super) fn port(address: &Multiaddr) -> Option<u16> {
    address.iter().find_map(|part| match part {
        Protocol::Tcp(port) | Protocol::Udp(port) => Some(port),
        _ => None,
    })
}

/// Converts a TCP multiaddr to a socket address.
pub(super) fn tcp_socket(address: &Multiaddr) -> Option<SocketAddr> {
    match address.iter().nth(1)? {
        Protocol::Tcp(port) => Some(SocketAddr::new(ip(address)?, port)),
        _ => None,
    }
}

/// Replaces port 0 in an address.
pub(super) fn with_port(address: &Multiaddr, port: u16) -> Multiaddr {
    address
        .iter()
        .map(|part| match part {
            Protocol::Tcp(0) => Protocol::Tcp(port),
            Protocol::Udp(0) => Protocol::Udp(port),
            other => other,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(text: &str) -> Multiaddr {
        text.parse().unwrap()
    }

    #[test]
    fn an_address_with_a_node_id_round_trips() {
        let node = key::node_id(&key::keypair(&[1; 32]).unwrap().public().to_peer_id()).unwrap();
        let text = format!("/ip4/10.0.0.7/tcp/7700/p2p/{node}");
        let (address, peer) = parse(&text).unwrap();
        assert_eq!((address.to_string().as_str(), peer), ("/ip4/10.0.0.7/tcp/7700", Some(node)));
        assert_eq!(with_peer(&address, &node), text);
        assert_eq!(parse("/dns4/seed/tcp/1").unwrap().1, None);
        assert!(parse("/dnsaddr/seed").unwrap_err().to_string().contains("/dns/host/tcp"));
    }

    #[test]
    fn host_and_port_mean_a_tcp_multiaddr() {
        for (short, long) in [
            ("10.0.0.7:7118", "/ip4/10.0.0.7/tcp/7118"),
            ("[fd00::5]:0", "/ip6/fd00::5/tcp/0"),
            ("H1.example.:1", "/dns/h1.example./tcp/1"),
        ] {
            assert_eq!([short, long].map(|text| parse_peer_address(text).unwrap()), [long; 2]);
        }
        assert_eq!(parse_listen_address("localhost:1").unwrap(), "/ip4/127.0.0.1/tcp/1");
        assert!(matches!(parse_listen_address("h1:1"), Err(Error::ListenOnName { .. })));
        assert!(
            is_exposed("0.0.0.0:1") && is_exposed("[::]:1") && !is_exposed("127.0.0.1:1") && !is_exposed("[::1]:1")
        );
    }

    #[test]
    fn the_error_says_what_is_wrong_with_host_and_port() {
        for (text, reason) in [
            ("h1", "no port"),
            ("[::1]", "no port"),
            ("h1:65536", "not a number"),
            ("fd00::5:7118", "needs brackets"),
            ("[h1]:1", "no IPv6 address"),
            ("http://h1:7117", "URL"),
            ("10.0.0.256:1", "nor a name"),
            (":7118", "nor a name"),
            ("a/tcp/1:2", "nor a name"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn invalid_addresses_are_refused() {
        let only_peer = format!("/p2p/{}", libp2p::PeerId::random());
        for text in ["", "10.0.0.7", "/ip4/10.0.0.256/tcp/1", only_peer.as_str(), &"/ip4/1.2.3.4".repeat(50)] {
            assert!(matches!(parse(text), Err(Error::Address { .. })), "{text}");
        }
    }

    #[test]
    fn the_loopback_address_of_another_host_is_not_dialled() {
        let claimed = ["/ip4/127.0.0.1/tcp/1", "/ip4/10.0.0.7/tcp/1", "/ip4/0.0.0.0/tcp/1", "/ip4/10.0.0.7/tcp/1"];
        let claimed = || claimed.map(addr);
        let far = filter_dialable(claimed(), Some(&addr("/ip4/10.0.0.7/tcp/999")));
        assert_eq!(far, [addr("/ip4/10.0.0.7/tcp/1")]);
        let near = filter_dialable(claimed(), Some(&addr("/ip4/127.0.0.1/tcp/999")));
        assert_eq!(near, [addr("/ip4/127.0.0.1/tcp/1"), addr("/ip4/10.0.0.7/tcp/1")]);
    }

    #[test]
    fn only_loopback_is_closed_to_other_hosts() {
        for open in
            ["/ip4/0.0.0.0/tcp/1", "/ip4/10.0.0.7/tcp/1", "/ip6/::/tcp/1", "/ip6/fe80::1/tcp/1", "/dns/oak/tcp/1", "x"]
        {
            assert!(is_exposed(open), "{open}");
        }
        for closed in ["/ip4/127.0.0.1/tcp/1", "/ip4/127.9.9.9/tcp/0", "/ip6/::1/tcp/1", "/ip6/0:0:0:0:0:0:0:1/tcp/1"] {
            assert!(!is_exposed(closed), "{closed}");
        }
    }

    #[test]
    fn an_advertised_address_needs_a_host_but_no_port() {
        for (short, long) in
            [("h1", "/dns/h1/tcp/0"), ("fd00::5", "/ip6/fd00::5/tcp/0"), ("[fd00::5]:9", "/ip6/fd00::5/tcp/9")]
        {
            assert_eq!([short, long].map(|text| parse_advertised_address(text).unwrap()), [long; 2]);
        }
        for text in ["", "0.0.0.0", "[::]:7118", "fe80::1", "/tcp/1", "/ip4/10.0.0.1", "https://h1"] {
            assert!(parse_advertised_address(text).is_err(), "{text}");
        }
    }

    #[test]
    fn port_zero_becomes_the_port_that_was_given() {
        assert_eq!(with_port(&addr("/ip4/0.0.0.0/tcp/0"), 77), addr("/ip4/0.0.0.0/tcp/77"));
        assert_eq!(with_port(&addr("/ip4/0.0.0.0/udp/5/quic-v1"), 77), addr("/ip4/0.0.0.0/udp/5/quic-v1"));
    }
}

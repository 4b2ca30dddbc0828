//! Decides which addresses the checks of this node may connect to.
//!
//! Every writer can define a check. So a check must not give a writer access to the credentials of a cloud host, or
//! let a writer send requests to the internet from this host. The rules apply to addresses, never to names: the owner
//! of a name can point it at any address.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Serialize, Serializer};

/// The networks of RFC 1918, the shared addresses of RFC 6598, and the unique local addresses of RFC 4193.
const PRIVATE: [IpNet; 5] = [
    v4([10, 0, 0, 0], 8),
    v4([172, 16, 0, 0], 12),
    v4([192, 168, 0, 0], 16),
    v4([100, 64, 0, 0], 10),
    v6([0xfc00, 0], 7),
];

/// Networks that checks must not reach by accident. To allow such an address, list it, or list a network that lies
/// completely inside the reserved one.
const RESERVED: [IpNet; 15] = [
    // Link-local addresses. Most clouds serve the credentials of a host at 169.254.169.254.
    v4([169, 254, 0, 0], 16),
    v6([0xfe80, 0], 10),
    // Other metadata services: Alibaba, Azure, Oracle (twice), AWS and Google.
    v4([100, 100, 100, 200], 32),
    v4([168, 63, 129, 16], 32),
    v4([192, 0, 0, 0], 24),
    v6([0xfd00, 0xc1], 32),
    v6([0xfd00, 0xec2], 32),
    v6([0xfd20, 0xce], 32),
    // Linux connects these addresses to the local host.
    v4([0, 0, 0, 0], 8),
    v6([0, 0], 128),
    // NAT64, 6to4 and Teredo can lead to any IPv4 address.
    v6([0x2002, 0], 16),
    v6([0x2001, 0], 32),
    v6([0x64, 0xff9b], 32),
    // Multicast and broadcast.
    v4([224, 0, 0, 0], 3),
    v6([0xff00, 0], 8),
];

/// One entry in the list of addresses that health checks may connect to: `internal`, `loopback`, `private`, `public`,
/// `none`, one address, or a network such as `10.1.0.0/16`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckTarget(Scope);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Internal,
    Loopback,
    Private,
    Public,
    None,
    Network(IpNet),
}

const NAMES: [(&str, Scope); 5] = [
    ("internal", Scope::Internal),
    ("loopback", Scope::Loopback),
    ("private", Scope::Private),
    ("public", Scope::Public),
    ("none", Scope::None),
];

impl CheckTarget {
    /// Loopback addresses and private networks.
    pub const INTERNAL: Self = Self(Scope::Internal);

    pub(super) fn allows(self, address: IpAddr) -> bool {
        // `::ffff:169.254.169.254` is an IPv4 address.
        let address = address.to_canonical();
        let reserved = RESERVED.iter().find(|network| network.contains(&address));
        let is_loopback = address.is_loopback();
        let is_private = PRIVATE.iter().any(|it| it.contains(&address));
        match self.0 {
            Scope::Network(own) => {
                own.contains(&address) && reserved.is_none_or(|it| own.prefix_len() >= it.prefix_len())
            }
            _ if reserved.is_some() => false,
            Scope::Internal => is_loopback || is_private,
            Scope::Loopback => is_loopback,
            Scope::Private => is_private,
            Scope::Public => !is_loopback && !is_private,
            Scope::None => false,
        }
    }
}

impl FromStr for CheckTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let named = NAMES.iter().find(|(name, _)| *name == text).map(|(_, scope)| *scope);
        named.or_else(|| parse_network(text).map(Scope::Network)).map(Self).ok_or_else(|| {
            let names = NAMES.map(|(name, _)| name).join(", ");
            format!("`{text}` is not a target: use {names}, or a network like 10.1.0.0/16")
        })
    }
}

impl fmt::Display for CheckTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Scope::Network(network) => write!(f, "{network}"),
            scope => f.write_str(NAMES.iter().find(|(_, named)| *named == scope).map_or("", |(name, _)| name)),
        }
    }
}

impl Serialize for CheckTarget {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

const fn v4([a, b, c, d]: [u8; 4], prefix_len: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(a, b, c, d)), prefix_len)
}

/// Takes the first two groups of the address.
const fn v6([a, b]: [u16; 2], prefix_len: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(a, b, 0, 0, 0, 0, 0, 0)), prefix_len)
}

/// The parser of `IpNet` accepts `010.0.0.0/8`, which other programs read as octal. The standard parser refuses it.
fn parse_network(text: &str) -> Option<IpNet> {
    match text.split_once('/') {
        Some((address, prefix_len)) => IpNet::new(address.parse().ok()?, prefix_len.parse().ok()?).ok(),
        None => text.parse::<IpAddr>().ok().map(IpNet::from),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(target: &str, address: &str) -> bool {
        target.parse::<CheckTarget>().unwrap().allows(address.parse().unwrap())
    }

    #[test]
    fn only_its_own_network_allows_a_metadata_address() {
        for address in ["169.254.169.254", "::ffff:169.254.169.254", "100.100.100.200", "fd00:ec2::254", "0.0.0.0"] {
            for target in ["internal", "private", "public", "0.0.0.0/0", "::/0"] {
                assert!(!allows(target, address), "{target} allows {address}");
            }
        }
        assert!(allows("169.254.7.7", "169.254.7.7") && !allows("169.254.7.7", "169.254.169.254"));
    }

    #[test]
    fn the_default_allows_only_this_host_and_private_networks() {
        for address in ["127.0.0.1", "::1", "10.1.2.3", "172.31.0.1", "192.168.1.1", "fd12::1"] {
            assert!(allows("internal", address) && !allows("public", address), "{address}");
        }
        for address in ["172.32.0.1", "203.0.113.7", "2001:db8::1"] {
            assert!(!allows("internal", address) && allows("public", address), "{address}");
        }
        assert!(
            ["10.0.0.0/33", "example.com", "10.0.0.0/", "010.0.0.0/8"]
                .iter()
                .all(|text| text.parse::<CheckTarget>().is_err())
        );
    }
}

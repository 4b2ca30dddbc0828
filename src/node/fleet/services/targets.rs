//! Decides which addresses the checks of this node may connect to.
//!
//! Every writer can define a check. So a check must not give a writer access to the credentials of a cloud host, or
//! let a writer send requests to the internet from this host. The rules apply to addresses, never to names: the owner
//! of a name can point it at any address.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::{Serialize, Serializer};

/// The networks of RFC 1918, the shared addresses of RFC 6598, and the unique local addresses of RFC 4193.
const PRIVATE: [Network; 5] = [
    Network::v4([10, 0, 0, 0], 8),
    Network::v4([172, 16, 0, 0], 12),
    Network::v4([192, 168, 0, 0], 16),
    Network::v4([100, 64, 0, 0], 10),
    Network::v6([0xfc00, 0], 7),
];

/// Networks that checks must not reach by accident. To allow such an address, list it, or list a network that lies
/// completely inside the reserved one.
const RESERVED: [Network; 15] = [
    // Link-local addresses. Most clouds serve the credentials of a host at 169.254.169.254.
    Network::v4([169, 254, 0, 0], 16),
    Network::v6([0xfe80, 0], 10),
    // Other metadata services: Alibaba, Azure, Oracle (twice), AWS and Google.
    Network::v4([100, 100, 100, 200], 32),
    Network::v4([168, 63, 129, 16], 32),
    Network::v4([192, 0, 0, 0], 24),
    Network::v6([0xfd00, 0xc1], 32),
    Network::v6([0xfd00, 0xec2], 32),
    Network::v6([0xfd20, 0xce], 32),
    // Linux connects these addresses to the local host.
    Network::v4([0, 0, 0, 0], 8),
    Network::v6([0, 0], 128),
    // NAT64, 6to4 and Teredo can lead to any IPv4 address.
    Network::v6([0x2002, 0], 16),
    Network::v6([0x2001, 0], 32),
    Network::v6([0x64, 0xff9b], 32),
    // Multicast and broadcast.
    Network::v4([224, 0, 0, 0], 3),
    Network::v6([0xff00, 0], 8),
];

/// Addresses that checks may connect to: `internal`, `loopback`, `private`, `public`, `none`, one address, or a network
/// such as `10.1.0.0/16`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckTarget(Scope);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Internal,
    Loopback,
    Private,
    Public,
    None,
    Network(Network),
}

const NAMES: [(&str, Scope); 5] = [
    ("internal", Scope::Internal),
    ("loopback", Scope::Loopback),
    ("private", Scope::Private),
    ("public", Scope::Public),
    ("none", Scope::None),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Network {
    address: IpAddr,
    prefix_bits: u32,
}

impl CheckTarget {
    /// Loopback addresses and private networks.
    pub const INTERNAL: Self = Self(Scope::Internal);

    pub(super) fn allows(self, address: IpAddr) -> bool {
        // `::ffff:169.254.169.254` is an IPv4 address.
        let address = address.to_canonical();
        let reserved = RESERVED.iter().find(|network| network.contains(address));
        let (is_loopback, is_private) = (address.is_loopback(), PRIVATE.iter().any(|it| it.contains(address)));
        match self.0 {
            Scope::Network(own) => own.contains(address) && reserved.is_none_or(|it| own.prefix_bits >= it.prefix_bits),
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
        named.or_else(|| Network::parse(text).map(Scope::Network)).map(Self).ok_or_else(|| {
            let names = NAMES.map(|(name, _)| name).join(", ");
            format!("`{text}` is not a target: use {names}, or a network like 10.1.0.0/16")
        })
    }
}

impl fmt::Display for CheckTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Scope::Network(Network { address, prefix_bits }) => write!(f, "{address}/{prefix_bits}"),
            scope => f.write_str(NAMES.iter().find(|(_, named)| *named == scope).map_or("", |(name, _)| name)),
        }
    }
}

impl Serialize for CheckTarget {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Network {
    const fn v4([a, b, c, d]: [u8; 4], prefix_bits: u32) -> Self {
        Self { address: IpAddr::V4(Ipv4Addr::new(a, b, c, d)), prefix_bits }
    }

    /// Takes the first two groups of the address.
    const fn v6([a, b]: [u16; 2], prefix_bits: u32) -> Self {
        Self { address: IpAddr::V6(Ipv6Addr::new(a, b, 0, 0, 0, 0, 0, 0)), prefix_bits }
    }

    fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
        let address: IpAddr = address.parse().ok()?;
        let bits_max = if address.is_ipv4() { 32 } else { 128 };
        let prefix_bits = prefix.map_or(Some(bits_max), |bits| bits.parse().ok())?;
        (prefix_bits <= bits_max).then_some(Self { address, prefix_bits })
    }

    fn contains(&self, address: IpAddr) -> bool {
        let equal_bits = match (self.address, address) {
            (IpAddr::V4(own), IpAddr::V4(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            _ => return false,
        };
        equal_bits >= self.prefix_bits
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
        assert!(["10.0.0.0/33", "example.com", "10.0.0.0/"].iter().all(|text| text.parse::<CheckTarget>().is_err()));
    }
}

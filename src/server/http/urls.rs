//! The names and URLs under which clients reach this API.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use folkmoot_contract::{CLIENT_ADDRESSES_MAX, ClientString, MemberView};
use folkmoot_node::Node;
use rustls::pki_types::DnsName;

use super::serve::{Api, Options};

/// A client string has at most this many URLs of one node, so that other members fit in as well.
const OWN_URLS_MAX: usize = CLIENT_ADDRESSES_MAX / 2;

/// A name of the API that the host cannot know by itself: a DNS name, or the address of a NAT or a load balancer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiName {
    /// A DNS name in lower case, or an IP address without brackets.
    pub(crate) host: String,
    /// The port that clients use, if it differs from the port of the listener.
    port: Option<u16>,
}

impl ApiName {
    /// The name of this host, if it is a valid DNS name.
    pub(crate) fn of_host() -> Option<Self> {
        sysinfo::System::host_name().ok()?.parse().ok()
    }

    fn authority(&self, port_default: u16) -> String {
        Self { host: self.host.clone(), port: self.port.or(Some(port_default)) }.to_string()
    }
}

impl FromStr for ApiName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(address) = text.parse::<IpAddr>() {
            return Ok(Self { host: address.to_string(), port: None });
        }
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Ok(Self { host: address.ip().to_string(), port: Some(address.port()) });
        }
        let (host, port) = text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port)));
        match (DnsName::try_from(host), port.map(str::parse).transpose()) {
            (Ok(_), Ok(port)) => Ok(Self { host: host.trim_end_matches('.').to_ascii_lowercase(), port }),
            _ => Err(format!("`{text}` is not a DNS name or an IP address; write db.example.com or 203.0.113.7:443")),
        }
    }
}

impl fmt::Display for ApiName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) if self.host.contains(':') => write!(f, "[{}]:{port}", self.host),
            Some(port) => write!(f, "{}:{port}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

impl Options {
    /// Adds the hosts that the node advertises to the names of an API that listens on `bound`.
    pub fn with_names_of(mut self, node: &Node, bound: SocketAddr) -> Self {
        let mut advertised = names_for(node.cluster().advertised_hosts(), bound);
        advertised.retain(|name| self.names.iter().all(|known| known.host != name.host));
        self.names.extend(advertised);
        self
    }

    /// The URL of an API that listens on `bound`. The node prints this URL, and announces it to the other members.
    pub fn url(&self, bound: SocketAddr) -> String {
        let scheme = if self.insecure { "http" } else { "https" };
        match self.public(bound).first() {
            Some(authority) if !bound.ip().to_canonical().is_loopback() => format!("{scheme}://{authority}"),
            _ => format!("http://{}", local(bound)),
        }
    }

    /// Each `host:port` at which other hosts can reach the API, the best first.
    fn public(&self, bound: SocketAddr) -> Vec<String> {
        let addresses = match bound.ip().is_unspecified() {
            true => interface_addresses(bound.is_ipv6()),
            false => vec![bound.ip().to_canonical()],
        };
        let addresses = addresses.into_iter().filter(|address| !address.is_loopback());
        let addresses = addresses.map(|address| SocketAddr::new(address, bound.port()).to_string());
        self.names.iter().map(|name| name.authority(bound.port())).chain(addresses).collect()
    }
}

impl Api {
    /// Everything that a client needs to use `token`: where the nodes are, and how to verify them.
    pub fn client_string(&self, token: String) -> ClientString {
        let ca = self.tls.authority().and_then(Result::ok).map(|authority| authority.key_hash);
        // Without a cluster key, each member has its own CA, and the client could not verify the others.
        let members =
            if ca.is_none() || self.node.keys().has_key() { self.node.cluster().status().members } else { vec![] };
        // Peers have tested only their own port at an observed address, so the best other URL stays first.
        let mut own = self.options.public(self.bound);
        let observed = self.node.cluster().observed_hosts();
        let second = own.len().min(self.options.names.len().max(1));
        own.splice(
            second..second,
            names_for(observed, self.bound).iter().map(|name| name.authority(self.bound.port())),
        );
        let mut addresses = cluster_urls(own, &members);
        if addresses.is_empty() {
            // The certificate of an operator rarely names the loopback address.
            addresses.push(format!("{}://{}", if ca.is_some() { "https" } else { "http" }, local(self.bound)));
        }
        ClientString { addresses, token, ca }
    }
}

/// Turns the hosts at which peers reach the node into names of its API. An API on loopback has none.
fn names_for(hosts: Vec<String>, bound: SocketAddr) -> Vec<ApiName> {
    hosts.iter().filter(|_| !bound.ip().to_canonical().is_loopback()).filter_map(|host| host.parse().ok()).collect()
}

/// All URLs use TLS, even if a member announces plain HTTP: a client never sends its token unencrypted.
fn cluster_urls(own: Vec<String>, members: &[MemberView]) -> Vec<String> {
    let others = members.iter().filter(|member| !member.is_self && member.state == "alive");
    // A client may be behind the same NAT, so these members only come last.
    let others = others.clone().filter(|member| !member.behind_nat).chain(others.filter(|member| member.behind_nat));
    let others = others.filter_map(|member| member.api.split_once("://")?.1.parse::<ApiName>().ok());
    let is_local = |host: &str| host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip.is_unspecified());
    let others = others.filter(|name| !is_local(&name.host)).map(|name| name.to_string());
    let mut urls = Vec::new();
    for url in own.into_iter().take(OWN_URLS_MAX).chain(others).map(|authority| format!("https://{authority}")) {
        if urls.len() < CLIENT_ADDRESSES_MAX && !urls.contains(&url) {
            urls.push(url);
        }
    }
    urls
}

/// The address at which programs on this host reach the listener.
fn local(bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified() { ([127, 0, 0, 1], bound.port()).into() } else { bound }
}

/// The addresses of this host, IPv4 first. A listener on `[::]` accepts both versions.
fn interface_addresses(with_ipv6: bool) -> Vec<IpAddr> {
    let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.retain(|interface| !interface.is_link_local() && (with_ipv6 || interface.ip().is_ipv4()));
    interfaces.sort_by_key(|interface| (!interface.is_oper_up(), interface.ip().is_ipv6()));
    interfaces.iter().map(if_addrs::Interface::ip).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_dns_name_or_an_address_with_an_optional_port() {
        for (text, authority) in [
            ("DB.example.com", "db.example.com:7117"),
            ("db.example.com:443", "db.example.com:443"),
            ("203.0.113.7", "203.0.113.7:7117"),
            ("fd00::7", "[fd00::7]:7117"),
            ("[fd00::7]:443", "[fd00::7]:443"),
        ] {
            assert_eq!(text.parse::<ApiName>().unwrap().authority(7117), authority);
        }
        for bad in ["", "https://db", "db:x", "db/x", "*.example.com", "a b", "bücher.example", "db:1:2"] {
            assert!(bad.parse::<ApiName>().is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn the_announced_url_is_one_that_a_client_can_use() {
        let url = |options: &Options, bound: &str| options.url(bound.parse().unwrap());
        let mut options = Options::default();
        assert_eq!(url(&options, "127.0.0.1:7117"), "http://127.0.0.1:7117");
        assert_eq!(url(&options, "10.0.0.5:7117"), "https://10.0.0.5:7117");
        assert!(!url(&options, "0.0.0.0:7117").contains("//0.0.0.0"));
        options.insecure = true;
        assert_eq!(url(&options, "10.0.0.5:7117"), "http://10.0.0.5:7117");
        options.insecure = false;
        options.names = vec!["db.example.com:443".parse().unwrap()];
        assert_eq!(url(&options, "0.0.0.0:7117"), "https://db.example.com:443");
    }

    #[test]
    fn a_client_gets_this_node_first_and_then_the_live_members_that_it_can_reach() {
        let member = |api: &str, state: &str| MemberView { api: api.into(), state: state.into(), ..Default::default() };
        let members = [
            member("https://10.0.0.2:7117", "alive"),
            member("https://10.0.0.3:7117", "down"),
            member("http://127.0.0.1:7117", "alive"),
            member("http://10.0.0.4:7117", "alive"),
            member("https://lb:443", "alive"),
            member("https://a\nb", "alive"),
            member("", "alive"),
        ];
        let urls = cluster_urls(vec!["lb:443".into(), "10.0.0.1:7117".into()], &members);
        assert_eq!(urls, ["https://lb:443", "https://10.0.0.1:7117", "https://10.0.0.2:7117", "https://10.0.0.4:7117"]);
        let many: Vec<_> = (0..50).map(|n| member(&format!("https://10.0.1.{n}:7117"), "alive")).collect();
        assert_eq!(cluster_urls(Vec::new(), &many).len(), CLIENT_ADDRESSES_MAX);
    }
}

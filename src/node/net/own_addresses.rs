//! The addresses of this node: those that it listens on, those that its operator names, and those that peers observe.

use libp2p::Multiaddr;

use super::address::{self, OWN_ADDRESSES_MAX, is_loopback};

/// The node keeps this many observed addresses: enough for IPv4 and IPv6 on two uplinks.
const OBSERVED_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct OwnAddresses {
    /// The port 0 stands for the port of the first listener.
    advertised: Vec<Multiaddr>,
    listening: Vec<Multiaddr>,
    /// Other addresses at which a peer has reached this node, the newest first.
    observed: Vec<Multiaddr>,
    /// True if there is an address that the node has not been told about.
    pub has_news: bool,
}

impl OwnAddresses {
    pub fn new(advertised: Vec<Multiaddr>) -> Self {
        Self { advertised, ..Self::default() }
    }

    pub fn listening(&self) -> impl Iterator<Item = &Multiaddr> {
        self.listening.iter().take(OWN_ADDRESSES_MAX)
    }

    /// The advertised addresses, or else the observed ones.
    pub fn external(&self) -> Vec<Multiaddr> {
        let port = self.listening.first().and_then(address::port).unwrap_or(0);
        self.advertised.iter().chain(&self.observed).map(|address| address::with_port(address, port)).collect()
    }

    /// The addresses that others should dial. Advertised addresses replace all others.
    pub fn announced(&self) -> Vec<Multiaddr> {
        self.listening().filter(|_| self.advertised.is_empty()).cloned().chain(self.external()).collect()
    }

    /// Has the listeners even beside advertised addresses, because many routers forward no port from the inside.
    pub fn to_test(&self) -> Vec<String> {
        self.external().iter().chain(self.listening()).map(Multiaddr::to_string).collect()
    }

    pub fn on_listening(&mut self, address: Multiaddr) {
        self.listening.push(address);
        self.has_news |= self.listening.len() <= OWN_ADDRESSES_MAX;
    }

    pub fn on_expired(&mut self, address: &Multiaddr) {
        self.listening.retain(|known| known != address);
    }

    pub fn on_stopped(&mut self) {
        self.listening.clear();
    }

    /// A peer has reached this node at this address. A name or a loopback address may mean another host elsewhere.
    pub fn on_observed(&mut self, text: &str) {
        let Some(Ok((address, _))) = address::dialable(text).as_deref().map(address::parse) else { return };
        let is_known = self.listening.contains(&address) || self.observed.contains(&address);
        if self.advertised.is_empty() && !is_known && address::ip(&address).is_some() && !is_loopback(&address) {
            tracing::info!(%address, "a peer has reached this node at another address; announcing it");
            self.observed.insert(0, address);
            self.observed.truncate(OBSERVED_MAX);
            self.has_news = true;
        }
    }
}

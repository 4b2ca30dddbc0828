//! The addresses of this node: those that it listens on, those that its operator names, and those that peers observe.

use std::collections::HashMap;
use std::net::IpAddr;

use libp2p::Multiaddr;

use super::address::{self, OWN_ADDRESSES_MAX, is_loopback};

/// The node keeps this many observed addresses: enough for IPv4 and IPv6 on two uplinks.
const OBSERVED_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct OwnAddresses {
    /// The port 0 stands for the port of the first listener.
    advertised: Vec<Multiaddr>,
    /// Each with the index of its listener in the settings.
    listening: Vec<(usize, Multiaddr)>,
    /// True if the host has got or lost an address since the last call of `sort_by_interface`.
    has_changed: bool,
    /// The addresses of the listeners, as they were last reported to the node.
    reported: Vec<Multiaddr>,
    /// Other addresses at which a peer has reached this node, the newest first.
    observed: Vec<Multiaddr>,
    /// True if a peer has reached this node at the address of a listener.
    is_listener_reached: bool,
    /// True if the node has not been told about a change.
    pub has_unreported_change: bool,
}

impl OwnAddresses {
    pub fn new(advertised: Vec<Multiaddr>) -> Self {
        Self { advertised, ..Self::default() }
    }

    pub fn listening(&self) -> impl Iterator<Item = &Multiaddr> {
        self.listening.iter().map(|(_, address)| address).take(OWN_ADDRESSES_MAX)
    }

    pub fn listens_on(&self, address: &Multiaddr) -> bool {
        self.listening.iter().any(|(_, own)| own == address)
    }

    /// The advertised addresses, or else the observed ones.
    pub fn external(&self) -> Vec<Multiaddr> {
        let port = self.listening().next().and_then(address::port).unwrap_or(0);
        self.advertised.iter().chain(&self.observed).map(|address| address::with_port(address, port)).collect()
    }

    /// The addresses that others should dial. Advertised addresses replace all others.
    pub fn announced(&self) -> Vec<Multiaddr> {
        let listening = Vec::from_iter(self.listening().filter(|_| self.advertised.is_empty()).cloned());
        // Discovery prefers the first address. Behind a published port, no peer reaches those of the listeners.
        if self.is_listener_reached { [listening, self.external()] } else { [self.external(), listening] }.concat()
    }

    /// The addresses at which a peer should dial this node back. They include the listeners even if addresses are
    /// advertised, because many routers forward no port from the inside.
    pub fn dial_back_candidates(&self) -> Vec<String> {
        self.external().iter().chain(self.listening()).map(Multiaddr::to_string).collect()
    }

    pub fn on_listening(&mut self, listener: usize, address: Multiaddr) {
        self.listening.push((listener, address));
        self.has_changed = true;
        self.mark_if_changed();
    }

    pub fn on_expired(&mut self, address: &Multiaddr) {
        self.listening.retain(|(_, known)| known != address);
        self.has_changed = true;
    }

    /// Puts the addresses back into the order of the host's interfaces. Discovery and join strings prefer the first
    /// address, so a new DHCP address of the uplink must not stay behind the addresses of container bridges.
    pub fn sort_by_interface(&mut self, interfaces: impl FnOnce() -> Vec<IpAddr>) {
        if !std::mem::take(&mut self.has_changed) {
            return;
        }
        let places: HashMap<IpAddr, usize> = interfaces().into_iter().zip(0..).collect();
        let place = |own: &Multiaddr| address::ip(own).and_then(|ip| places.get(&ip).copied()).unwrap_or(usize::MAX);
        self.listening.sort_by_cached_key(|(listener, own)| (*listener, place(own)));
        self.mark_if_changed();
    }

    /// True if the node knows the addresses in their final order.
    pub fn is_settled(&self) -> bool {
        !self.has_changed && !self.has_unreported_change
    }

    pub fn on_stopped(&mut self) {
        self.listening.clear();
        self.reported.clear();
    }

    /// Notes that a peer has reached this node at this address. A name or a loopback address is not announced, because
    /// it may mean another host elsewhere.
    pub fn on_observed(&mut self, text: &str) {
        let Some(Ok((address, _))) = address::to_dialable(text).as_deref().map(address::parse) else { return };
        if self.listens_on(&address) && !is_loopback(&address) && !self.is_listener_reached {
            self.is_listener_reached = true;
            self.has_unreported_change |= !self.observed.is_empty();
        }
        let is_known = self.listens_on(&address) || self.observed.contains(&address);
        if self.advertised.is_empty() && !is_known && address::ip(&address).is_some() && !is_loopback(&address) {
            tracing::info!(%address, "a peer has reached this node at another address; announcing it");
            self.observed.insert(0, address);
            self.observed.truncate(OBSERVED_MAX);
            self.has_unreported_change = true;
        }
    }

    fn mark_if_changed(&mut self) {
        if !self.listening().eq(&self.reported) {
            self.reported = self.listening().cloned().collect();
            self.has_unreported_change = true;
        }
    }
}

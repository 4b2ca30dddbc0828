//! Resolves host names in addresses through the operating system, at every dial. So names in `/etc/hosts` work without
//! a DNS server, and the next dial already uses a changed DNS record.

use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, Transport, TransportError, TransportEvent};
use libp2p::multiaddr::{Multiaddr, Protocol};
use parking_lot::Mutex;
use rand::seq::SliceRandom;

use super::address::ADDRESSES_MAX;

/// The error of a failed look-up begins with these words.
pub(super) const LOOKUP_FAILED: &str = "cannot look up the name";

/// A wrapper around a libp2p transport that resolves the host name in an address at each dial. It passes everything
/// else on to `inner`.
pub(super) struct DnsTransport<O> {
    inner: Arc<Mutex<Boxed<O>>>,
}

impl<O> DnsTransport<O> {
    pub fn new(inner: Boxed<O>) -> Self {
        Self { inner: Arc::new(Mutex::new(inner)) }
    }
}

impl<O: Send + 'static> Transport for DnsTransport<O> {
    type Output = O;
    type Error = io::Error;
    type ListenerUpgrade = <Boxed<O> as Transport>::ListenerUpgrade;
    type Dial = BoxFuture<'static, io::Result<O>>;

    fn listen_on(&mut self, id: ListenerId, address: Multiaddr) -> Result<(), TransportError<io::Error>> {
        self.inner.lock().listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.inner.lock().remove_listener(id)
    }

    fn dial(&mut self, address: Multiaddr, options: DialOpts) -> Result<Self::Dial, TransportError<io::Error>> {
        let Some((name, (family, is_in_family))) = host_name_of(&address) else {
            return self.inner.lock().dial(address, options);
        };
        let inner = self.inner.clone();
        Ok(async move {
            let mut last = io::Error::new(io::ErrorKind::NotFound, format!("the name {name} has no {family} address"));
            let mut ips = resolve_host(&name).await?;
            // A name can stand for many members. The system sorts their addresses the same way each time, often with
            // this host first, so every attempt would end there.
            ips.shuffle(&mut rand::rng());
            for ip in ips.into_iter().filter(is_in_family).take(ADDRESSES_MAX) {
                let found = address.replace(0, |_| Some(ip.into())).unwrap_or_else(|| address.clone());
                let dial = inner.lock().dial(found, options);
                let dialled = match dial {
                    Ok(dial) => dial.await,
                    Err(TransportError::Other(error)) => Err(error),
                    Err(error) => Err(io::Error::other(error.to_string())),
                };
                match dialled {
                    Ok(output) => return Ok(output),
                    Err(error) => last = error,
                }
            }
            Err(last)
        }
        .boxed())
    }

    fn poll(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, Self::Error>> {
        Pin::new(&mut *self.inner.lock()).poll(context)
    }
}

/// An address family: its name, and a function that tests if an IP address belongs to the family.
type Family = (&'static str, fn(&IpAddr) -> bool);

/// If the address starts with a host name, returns that name and the requested address family.
fn host_name_of(address: &Multiaddr) -> Option<(String, Family)> {
    match address.iter().next()? {
        Protocol::Dns(name) => Some((name.into_owned(), ("IP", |_| true))),
        Protocol::Dns4(name) => Some((name.into_owned(), ("IPv4", IpAddr::is_ipv4))),
        Protocol::Dns6(name) => Some((name.into_owned(), ("IPv6", IpAddr::is_ipv6))),
        _ => None,
    }
}

/// Resolves a name through the operating system, which may take half a minute. The runtime cannot shut down while one
/// of its threads is blocked. So each look-up runs on a separate thread outside the runtime. There are at most as many
/// threads as dials.
pub(super) async fn resolve_host(name: &str) -> io::Result<Vec<IpAddr>> {
    let (answer, answered) = tokio::sync::oneshot::channel();
    let host = name.to_owned();
    std::thread::Builder::new().name("look-up".to_owned()).spawn(move || {
        let found = (host.as_str(), 0).to_socket_addrs().map(|found| found.map(|socket| socket.ip()).collect());
        // If the transport has ended, nobody waits for the answer.
        let _ = answer.send(found);
    })?;
    let found = answered.await.unwrap_or_else(|_| Err(io::Error::other("the system's resolver failed")));
    found.map_err(|error| io::Error::new(error.kind(), format!("{LOOKUP_FAILED} {name}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn names_are_resolved_by_the_operating_system() {
        assert!(resolve_host("localhost").await.unwrap().iter().all(IpAddr::is_loopback));
        let error = resolve_host("nobody.invalid").await.unwrap_err().to_string();
        assert!(error.contains("cannot look up the name nobody.invalid"), "{error}");
    }

    #[test]
    fn only_a_name_at_the_front_is_looked_up() {
        // Returns the host name and two flags: IPv4 is allowed, and IPv6 is allowed.
        let of = |text: &str| {
            let (name, (_, has)) = host_name_of(&text.parse().unwrap())?;
            Some((name, ["127.0.0.1", "::1"].map(|ip| has(&ip.parse().unwrap()))))
        };
        assert_eq!(of("/dns/seed/tcp/1"), Some(("seed".to_owned(), [true, true])));
        assert_eq!(of("/dns4/seed/tcp/1"), Some(("seed".to_owned(), [true, false])));
        assert_eq!(of("/dns6/seed/tcp/1"), Some(("seed".to_owned(), [false, true])));
        assert_eq!(of("/ip4/10.0.0.1/tcp/1"), None);
    }
}

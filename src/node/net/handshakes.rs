//! Limits the incoming handshakes. Anyone can start a handshake, so the limit must not let strangers keep members out.
//!
//! The limit has room for each node that may connect and has not yet. So when a voter restarts and all members dial it
//! at once, they do not push out each other's handshakes. At the limit, a new connection is still accepted. It replaces
//! the oldest handshake of the host that has the most handshakes running.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use futures::future::BoxFuture;
use libp2p::Multiaddr;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, Transport, TransportError, TransportEvent};
use tokio::sync::oneshot;

use super::address::ip;
use super::shared::TransportState;

/// A wrapper around a libp2p transport that limits the concurrent incoming handshakes. It ends those that exceed
/// [`TransportState::handshakes_max`], and passes everything else on to `inner`.
pub(super) struct HandshakeLimiter<O> {
    inner: Boxed<O>,
    running: Handshakes,
    shared: Arc<TransportState>,
}

impl<O> HandshakeLimiter<O> {
    pub fn new(inner: Boxed<O>, shared: Arc<TransportState>) -> Self {
        Self { inner, running: Handshakes::default(), shared }
    }
}

impl<O: Send + 'static> Transport for HandshakeLimiter<O> {
    type Output = O;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<O>>;
    type Dial = <Boxed<O> as Transport>::Dial;

    fn listen_on(&mut self, id: ListenerId, address: Multiaddr) -> Result<(), TransportError<io::Error>> {
        self.inner.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.inner.remove_listener(id)
    }

    fn dial(&mut self, address: Multiaddr, options: DialOpts) -> Result<Self::Dial, TransportError<io::Error>> {
        self.inner.dial(address, options)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, Self::Error>> {
        let event = ready!(Pin::new(&mut self.inner).poll(context));
        let host = if let TransportEvent::Incoming { send_back_addr, .. } = &event { ip(send_back_addr) } else { None };
        let max = self.shared.handshakes_max.load(Relaxed);
        Poll::Ready(event.map_upgrade(|handshake| until_replaced(handshake, self.running.add(host, max)).boxed()))
    }
}

async fn until_replaced<O>(
    handshake: impl Future<Output = io::Result<O>>,
    replaced: oneshot::Receiver<()>,
) -> io::Result<O> {
    tokio::select! {
        outcome = handshake => outcome,
        _ = replaced => Err(io::Error::other("too many handshakes are running")),
    }
}

/// The incoming handshakes that are running, the oldest first. Each has the IP address of the remote host, and a sender
/// that cancels the handshake when it is dropped.
#[derive(Default)]
struct Handshakes(Vec<(Option<IpAddr>, oneshot::Sender<()>)>);

impl Handshakes {
    fn add(&mut self, host: Option<IpAddr>, max: usize) -> oneshot::Receiver<()> {
        let (sender, replaced) = oneshot::channel();
        self.0.retain(|(_, sender)| !sender.is_closed());
        self.0.push((host, sender));
        while self.0.len() > max {
            let mut counts: HashMap<_, usize> = HashMap::new();
            self.0.iter().for_each(|(host, _)| *counts.entry(*host).or_default() += 1);
            let most = counts.values().max();
            self.0.remove(self.0.iter().position(|(host, _)| counts.get(host) == most).unwrap_or(0));
        }
        replaced
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn a_flood_from_one_host_ends_only_its_own_handshakes() {
        let mut running = Handshakes::default();
        let host = |n: u8| Some(IpAddr::from([10, 0, 0, n]));
        let mut member = running.add(host(1), 100);
        let mut flood: Vec<_> = (0..300).map(|_| running.add(host(2), 100)).collect();
        assert_eq!(running.0.len(), 100);
        assert_eq!((member.try_recv(), flood[0].try_recv()), (Err(TryRecvError::Empty), Err(TryRecvError::Closed)));
    }
}

//! The libp2p transport for *circuits*: connections that another member relays, because the two nodes cannot dial each
//! other. It opens circuits and accepts them. The address of a circuit is `/p2p/<relay>/p2p-circuit`.

use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use folkmoot_core::clock::NodeId;
use futures::FutureExt;
use futures::future::BoxFuture;
use libp2p::core::transport::{DialOpts, ListenerId, Transport, TransportError, TransportEvent};
use libp2p::multiaddr::{Multiaddr, Protocol};
use libp2p::{PeerId, Stream};
use tokio::sync::mpsc;

use super::request::{self, NatRequest, NatRequester};
use crate::net::key;

pub fn address(relay: PeerId) -> Multiaddr {
    Multiaddr::from(Protocol::P2p(relay)).with(Protocol::P2pCircuit)
}

/// The relay, if this is the address of a circuit.
pub fn relay_of(address: &Multiaddr) -> Option<NodeId> {
    let mut parts = address.iter();
    let (Protocol::P2p(relay), Protocol::P2pCircuit) = (parts.next()?, parts.next()?) else { return None };
    key::node_id(&relay)
}

pub struct CircuitTransport {
    pub requester: NatRequester,
    /// The circuits that others have opened, each with its relay. They need no listener.
    pub incoming: mpsc::Receiver<(PeerId, Stream)>,
}

impl Transport for CircuitTransport {
    type Output = Stream;
    type Error = io::Error;
    type ListenerUpgrade = Ready<io::Result<Stream>>;
    type Dial = BoxFuture<'static, io::Result<Stream>>;

    fn listen_on(&mut self, _: ListenerId, address: Multiaddr) -> Result<(), TransportError<io::Error>> {
        Err(TransportError::MultiaddrNotSupported(address))
    }

    fn remove_listener(&mut self, _: ListenerId) -> bool {
        false
    }

    fn dial(&mut self, address: Multiaddr, _: DialOpts) -> Result<Self::Dial, TransportError<io::Error>> {
        let target = if let Some(Protocol::P2p(peer)) = address.iter().nth(2) { key::node_id(&peer) } else { None };
        let Some((relay, target)) = relay_of(&address).zip(target) else {
            return Err(TransportError::MultiaddrNotSupported(address));
        };
        Ok(open(self.requester.clone(), relay, target).boxed())
    }

    fn poll(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        let Poll::Ready(Some((relay, stream))) = self.incoming.poll_recv(context) else { return Poll::Pending };
        Poll::Ready(TransportEvent::Incoming {
            listener_id: ListenerId::next(),
            upgrade: ready(Ok(stream)),
            local_addr: address(relay),
            send_back_addr: address(relay),
        })
    }
}

async fn open(requester: NatRequester, relay: NodeId, target: NodeId) -> io::Result<Stream> {
    let mut stream = requester.send(relay, &NatRequest::Relay(target)).await?;
    let answer: Result<(), String> = request::read(&mut stream).await?;
    answer.map_err(|reason| io::Error::other(format!("the relay refused: {reason:.200}")))?;
    Ok(stream)
}

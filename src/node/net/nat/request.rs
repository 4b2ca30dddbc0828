//! The requests of NAT traversal, which ask a peer to relay a connection or to dial this node back. Each request opens
//! a stream of its own beside the peer's link. The stream begins with the request and its answer. Both are JSON, after
//! a length of two bytes.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::iter::{Once, once};
use std::task::{Context, Poll};
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::core::transport::PortUse;
use libp2p::core::upgrade::{OutboundUpgrade, ReadyUpgrade, UpgradeInfo};
use libp2p::core::{Endpoint, Multiaddr};
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, NotifyHandler, OneShotHandler, OneShotHandlerConfig,
    SubstreamProtocol, THandlerOutEvent, ToSwarm,
};
use libp2p::{PeerId, Stream, StreamProtocol};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::dial_back::DialBack;

const PROTOCOL: StreamProtocol = StreamProtocol::new("/folkmoot/nat/1");
/// The time limit for a request, and for an answer.
const MESSAGE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
pub enum NatRequest {
    /// Asks for a circuit to this member. The answer is a `Result<(), String>`. After `Ok`, the stream is the circuit.
    Relay(NodeId),
    /// From a relay: the rest of this stream is a circuit. There is no answer.
    Circuit,
    /// The answer is an `Option<String>`: the address at which the sender was reached.
    DialBack(DialBack),
}

pub async fn write(stream: &mut Stream, message: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u16::try_from(json.len()).map_err(io::Error::other)?;
    let writing = async {
        stream.write_all(&[&length.to_le_bytes()[..], &json[..]].concat()).await?;
        stream.flush().await
    };
    timeout(MESSAGE_MAX, writing).await?
}

pub async fn read<T: DeserializeOwned>(stream: &mut Stream) -> io::Result<T> {
    let mut length = [0; 2];
    timeout(MESSAGE_MAX, stream.read_exact(&mut length)).await??;
    let mut json = vec![0; usize::from(u16::from_le_bytes(length))];
    timeout(MESSAGE_MAX, stream.read_exact(&mut json)).await??;
    Ok(serde_json::from_slice(&json)?)
}

/// A handle with which any task can send a request of NAT traversal to a peer. The swarm loop opens a stream for each
/// request, on the connection that carries the peer's link.
#[derive(Debug, Clone)]
pub struct NatRequester(pub mpsc::Sender<(NodeId, OpenStream)>);

impl NatRequester {
    /// Sends the request on a new stream.
    pub async fn send(&self, peer: NodeId, request: &NatRequest) -> io::Result<Stream> {
        let (opened, stream) = oneshot::channel();
        // A failure drops `opened`.
        let _ = self.0.send((peer, OpenStream(opened))).await;
        let mut stream = stream.await.map_err(|_| io::Error::other(format!("no link with {}", peer.short())))?;
        write(&mut stream, request).await?;
        Ok(stream)
    }
}

/// The libp2p upgrade that opens a stream for one request of NAT traversal, which asks a peer to relay a connection or
/// to dial back. It hands the open stream to the task that waits to send the request.
#[derive(Debug)]
pub struct OpenStream(oneshot::Sender<Stream>);

impl UpgradeInfo for OpenStream {
    type Info = StreamProtocol;
    type InfoIter = Once<StreamProtocol>;

    fn protocol_info(&self) -> Self::InfoIter {
        once(PROTOCOL)
    }
}

impl OutboundUpgrade<Stream> for OpenStream {
    type Output = Option<Stream>;
    type Error = Infallible;
    type Future = Ready<Result<Option<Stream>, Infallible>>;

    fn upgrade_outbound(self, stream: Stream, _: StreamProtocol) -> Self::Future {
        let _ = self.0.send(stream);
        ready(Ok(None))
    }
}

/// The libp2p handler that opens and accepts the request streams of NAT traversal on one connection. Its event carries
/// a stream only if the peer has opened that stream.
type Handler = OneShotHandler<ReadyUpgrade<StreamProtocol>, OpenStream, Option<Stream>>;

fn handler() -> Handler {
    // The handler never stops counting a stream that failed to open. So any limit would be reached in the end.
    let config = OneShotHandlerConfig { max_dial_negotiated: u32::MAX, outbound_substream_timeout: MESSAGE_MAX };
    Handler::new(SubstreamProtocol::new(ReadyUpgrade::new(PROTOCOL), ()), config)
}

/// The libp2p behaviour that opens the streams for the requests of NAT traversal (relaying and dial-backs). Its events
/// are the streams that peers open.
#[derive(Default)]
pub struct NatRequestBehaviour {
    /// Commands and events for libp2p. They need no waker, because the same task queues them and then polls the swarm.
    orders: VecDeque<ToSwarm<(ConnectionId, Stream), OpenStream>>,
}

impl NatRequestBehaviour {
    pub fn open_stream(&mut self, peer_id: PeerId, connection: ConnectionId, event: OpenStream) {
        self.orders.push_back(ToSwarm::NotifyHandler { peer_id, handler: NotifyHandler::One(connection), event });
    }
}

impl NetworkBehaviour for NatRequestBehaviour {
    type ConnectionHandler = Handler;
    type ToSwarm = (ConnectionId, Stream);

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(handler())
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(handler())
    }

    fn on_swarm_event(&mut self, _: FromSwarm<'_>) {}

    fn on_connection_handler_event(&mut self, _: PeerId, id: ConnectionId, event: THandlerOutEvent<Self>) {
        if let Ok(Some(stream)) = event {
            self.orders.push_back(ToSwarm::GenerateEvent((id, stream)));
        }
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Self::ToSwarm, OpenStream>> {
        self.orders.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

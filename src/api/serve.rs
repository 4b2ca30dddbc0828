//! Starts and stops the API server.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};

use super::front;
use super::room::RequestLimits;
use crate::node::Node;
use crate::telemetry::Metrics;

/// The state that all requests share.
#[derive(Debug)]
pub(super) struct Api {
    pub node: Node,
    pub metrics: Metrics,
    /// True if other hosts can reach this API.
    pub is_open: bool,
    pub rooms: RequestLimits,
    /// Becomes true when the API stops. This signal also ends the open streams.
    pub stopping: watch::Receiver<bool>,
}

impl Api {
    pub fn new(node: Node, bound: SocketAddr, rooms: RequestLimits, stopping: watch::Receiver<bool>) -> Self {
        let figures = node.clone();
        let metrics = Metrics::new(move || figures.figures());
        Self { node, metrics, is_open: !bound.ip().is_loopback(), rooms, stopping }
    }
}

/// Serves the API of `node` on `listener` until `shutdown` completes. After that, the server accepts no new requests
/// and ends all watches. It waits up to five seconds for running requests to finish.
///
/// The API has neither authentication nor TLS. Everybody who can reach the port can read and write everything.
pub async fn serve(
    node: Node,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    serve_within(node, listener, RequestLimits::of_this_process(), shutdown).await
}

pub(super) async fn serve_within(
    node: Node,
    listener: TcpListener,
    rooms: RequestLimits,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    // If this future is dropped, `stop` is dropped with it, and the API stops, too.
    let (stop, stopping) = watch::channel(false);
    let api = Api::new(node, listener.local_addr()?, rooms, stopping);
    let listener = listener.into_std()?;
    let (end, mut ended) = oneshot::channel();
    std::thread::Builder::new().name("api".to_owned()).spawn(move || {
        let _ = end.send(front::run(listener, api));
    })?;
    let lost = |_| Err(io::Error::other("the API's thread panicked: this is a bug"));
    tokio::select! {
        outcome = &mut ended => return outcome.unwrap_or_else(lost),
        () = shutdown => {}
    }
    // This fails only if the API has already stopped.
    let _ = stop.send(true);
    ended.await.unwrap_or_else(lost)
}

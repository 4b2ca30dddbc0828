//! Starts and stops the API server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use folkmoot_node::Node;
use folkmoot_node::runtime::alerts::limits::{Limit, watch_limits};
use folkmoot_node::runtime::alerts::use_metrics;
use folkmoot_node::runtime::metrics::Metrics;
use folkmoot_node::runtime::supervisor::{Ends, Supervisor};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{oneshot, watch};

use super::caller::Rates;
use super::front;
use super::host::Hosts;
use super::permits::RequestLimits;
use super::tls::{CertificateFiles, Tls};
use super::urls::ApiName;
use crate::socket::Sockets;

/// The settings of an API server.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Let other hosts use the API with plain HTTP and without a token.
    pub insecure: bool,
    /// Require a token from programs that connect to a loopback address. The Unix socket never needs one.
    pub loopback_needs_token: bool,
    /// More names under which clients reach the API.
    pub names: Vec<ApiName>,
    /// The certificate for TLS. With `None`, the node issues its own with the CA of its cluster.
    pub certificate: Option<Arc<CertificateFiles>>,
}

/// The sockets on which the API accepts connections.
#[derive(Debug)]
pub struct Listeners {
    /// The listener for HTTP and TLS.
    pub tcp: TcpListener,
    /// See [`SocketFile::bind`](crate::SocketFile::bind).
    pub unix: Option<UnixListener>,
}

impl From<TcpListener> for Listeners {
    fn from(tcp: TcpListener) -> Self {
        Self { tcp, unix: None }
    }
}

/// The state that all requests share.
#[derive(Debug)]
pub(crate) struct Api {
    pub node: Node,
    pub options: Options,
    /// The address of the TCP listener.
    pub bound: SocketAddr,
    pub hosts: Hosts,
    pub tls: Arc<Tls>,
    pub metrics: Metrics,
    pub pools: RequestLimits,
    pub rates: Rates,
    pub sockets: Arc<Sockets>,
    /// Becomes true when the API stops. This signal also ends the open streams.
    pub stopping: watch::Receiver<bool>,
}

impl Api {
    pub fn new(
        node: Node,
        bound: SocketAddr,
        options: Options,
        pools: RequestLimits,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        let hosts = Hosts {
            is_open: !bound.ip().is_loopback(),
            insecure: options.insecure,
            configured: options.names.iter().map(|name| name.host.clone()).collect(),
            own: ApiName::of_host().map(|name| name.host),
        };
        let names = hosts.configured.iter().chain(&hosts.own).cloned();
        let tls = Arc::new(Tls::new(&node, names, options.certificate.clone()));
        let sockets = Arc::new(Sockets::new(pools.sockets));
        let measured = (node.clone(), tls.clone(), sockets.clone());
        let metrics = Metrics::new(move || {
            let (node, tls, sockets) = &measured;
            node.metrics().into_iter().chain(tls.expiry()).chain(sockets.metrics()).collect()
        });
        use_metrics(&node, &metrics);
        // Requests hold the other permits only for a moment.
        let (watches, waiting, open) = (pools.watches.clone(), pools.long_polls.clone(), sockets.clone());
        watch_limits(&node, move || {
            [watches.usage(Limit::HttpWatches), waiting.usage(Limit::WaitingRequests), open.usage()].concat()
        });
        Self { node, options, bound, hosts, tls, metrics, pools, rates: Rates::default(), sockets, stopping }
    }
}

/// Serves the API of `node` until `shutdown` completes. After that, the server accepts no new requests and ends all
/// watches and WebSockets. It waits up to five seconds for running requests to finish.
///
/// The TCP listener accepts TLS. It accepts plain HTTP only on loopback addresses, unless [`Options::insecure`] is set.
pub async fn serve(
    node: Node,
    listeners: impl Into<Listeners>,
    options: Options,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    serve_within(node, listeners.into(), options, RequestLimits::of_this_process(), shutdown).await
}

pub(crate) async fn serve_within(
    node: Node,
    Listeners { tcp, unix }: Listeners,
    options: Options,
    pools: RequestLimits,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    // If this future is dropped, `stop` is dropped with it, and the API stops, too.
    let (stop, stopping) = watch::channel(false);
    let api = Api::new(node, tcp.local_addr()?, options, pools, stopping);
    let listeners = (tcp.into_std()?, unix.map(UnixListener::into_std).transpose()?);
    let (end, mut ended) = oneshot::channel();
    Supervisor::of(&api.node).clone().spawn_thread("api", Ends::WhenDone, move || {
        let _ = end.send(front::run(listeners, api));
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

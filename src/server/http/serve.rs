//! Starts and stops the API server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use folkmoot_node::Node;
use folkmoot_node::data::request_size::memory_budget;
use folkmoot_node::monitoring::alerts::attach_api_metrics;
use folkmoot_node::monitoring::alerts::limits::{Limit, register_api_limits};
use folkmoot_node::runtime::metrics::Metrics;
use folkmoot_node::runtime::supervisor::{Supervisor, TaskLifetime};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{oneshot, watch};

use super::caller::Rates;
use super::front;
use super::host::Hosts;
use super::loopback::LoopbackAccess;
use super::permits::RequestLimits;
use super::tls::{CertificateFiles, Tls};
use super::urls::ApiName;
use crate::dns::{self, DnsDomain, DnsListeners};
use crate::resources::waits::WITHDRAWALS_MAX;
use crate::socket::Sockets;

/// The settings of an API server.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Let other hosts use the API with plain HTTP and without a token.
    pub insecure: bool,
    /// Require a token from all programs that connect to a loopback address. Otherwise the user of this process and
    /// root need none. The Unix socket never needs one.
    pub loopback_needs_token: bool,
    /// Let every user of this host in as an admin over loopback, unless `loopback_needs_token` is set.
    pub trusts_all_users: bool,
    /// More names under which clients reach the API.
    pub names: Vec<ApiName>,
    /// The certificate for TLS. With `None`, the node issues its own with the CA of its cluster.
    pub certificate: Option<Arc<CertificateFiles>>,
    /// The domain of the names that [`Listeners::dns`] answers.
    #[doc(hidden)]
    pub dns_domain: DnsDomain,
}

/// The sockets on which the API accepts connections.
#[derive(Debug)]
pub struct Listeners {
    /// The listener for HTTP and TLS.
    pub tcp: TcpListener,
    /// See [`SocketFile::bind`](crate::SocketFile::bind).
    pub unix: Option<UnixListener>,
    /// The listener for Consul's discovery API. It has the same rules for TLS and tokens as `tcp`.
    pub consul: Option<TcpListener>,
    /// The sockets for DNS, which has no tokens.
    #[doc(hidden)]
    pub dns: Option<DnsListeners>,
}

impl From<TcpListener> for Listeners {
    fn from(tcp: TcpListener) -> Self {
        Self { tcp, unix: None, consul: None, dns: None }
    }
}

/// The state that all requests share.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    pub node: Node,
    pub options: Options,
    /// The address of the TCP listener.
    pub bound: SocketAddr,
    pub hosts: Hosts,
    pub loopback: Arc<LoopbackAccess>,
    pub tls: Arc<Tls>,
    pub metrics: Metrics,
    pub pools: RequestLimits,
    pub rates: Arc<Rates>,
    /// True on the port of Consul's API.
    pub is_consul: bool,
    /// The blocking queries that have woken wait in line here.
    pub woken: Arc<tokio::sync::Mutex<()>>,
    pub sockets: Arc<Sockets>,
    /// The ids of the waiting requests that their clients withdraw.
    pub withdrawals: tokio::sync::broadcast::Sender<Arc<crate::resources::waits::WaitName>>,
    /// The MCP requests that their clients have cancelled.
    pub cancellations: crate::mcp::cancellation::Cancellations,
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
        let options = options.with_names_of(&node, bound);
        let hosts = Hosts {
            is_open: !bound.ip().is_loopback(),
            insecure: options.insecure,
            configured: options.names.iter().map(|name| name.host.clone()).collect(),
            own: ApiName::of_host().map(|name| name.host),
        };
        // Consul's API can be open to other hosts while this one is not.
        let advertised = node.cluster().advertised_hosts().into_iter().filter_map(|host| host.parse::<ApiName>().ok());
        let advertised = advertised.map(|name| name.host).filter(|host| !hosts.configured.contains(host));
        let names = hosts.configured.iter().chain(&hosts.own).cloned().chain(advertised);
        let tls = Arc::new(Tls::new(&node, names, options.certificate.clone()));
        let sockets = Arc::new(Sockets::new(pools.sockets));
        let measured = (node.clone(), tls.clone(), sockets.clone());
        let metrics = Metrics::new(move || {
            let (node, tls, sockets) = &measured;
            node.metrics().into_iter().chain(tls.expiry()).chain(sockets.metrics()).collect()
        });
        attach_api_metrics(&node.alerts(), &metrics);
        // Requests hold the other permits only for a moment.
        let watches = pools.watches.clone();
        let waiting = pools.long_polls.clone();
        let open = sockets.clone();
        register_api_limits(&node.alerts(), move || {
            [watches.usage(Limit::HttpWatches), waiting.usage(Limit::WaitingRequests), open.usage()].concat()
        });
        let withdrawals = tokio::sync::broadcast::Sender::new(WITHDRAWALS_MAX);
        let is_consul = false;
        let loopback = Arc::new(LoopbackAccess::new(&options, bound));
        Self {
            node,
            options,
            bound,
            hosts,
            loopback,
            tls,
            metrics,
            pools,
            rates: Arc::default(),
            is_consul,
            woken: Arc::default(),
            sockets,
            withdrawals,
            cancellations: Default::default(),
            stopping,
        }
    }

    /// Consul's API shares the certificates and the rates of tokens. It has its own permits and threads, so that its
    /// blocking queries take nothing from this API.
    fn for_consul(&self, bound: SocketAddr, pools: RequestLimits) -> Self {
        let names = self.options.clone().with_names_of(&self.node, bound).names;
        let configured = names.into_iter().map(|name| name.host).collect();
        let hosts = Hosts { is_open: !bound.ip().is_loopback(), configured, ..self.hosts.clone() };
        Self { bound, hosts, pools, is_consul: true, ..self.clone() }
    }
}

/// Serves the API of `node` until `shutdown` completes. After that, the server accepts no new requests and ends all
/// watches and WebSockets. It waits up to five seconds for running requests to finish.
///
/// The TCP listener accepts TLS. It accepts plain HTTP only on loopback addresses, unless [`Options::insecure`] is set.
pub fn serve<L: Into<Listeners>, S: Future<Output = ()> + Send + 'static>(
    node: Node,
    listeners: L,
    options: Options,
    shutdown: S,
) -> impl Future<Output = io::Result<()>> + Send + use<L, S> {
    let pools = RequestLimits::of_this_process().within_memory(memory_budget(node.data()));
    serve_within(node, listeners.into(), options, pools, shutdown)
}

/// Prepares the API before the future runs, because a client may need the secret of the port for its first request.
pub(crate) fn serve_within(
    node: Node,
    Listeners { tcp, unix, consul, dns }: Listeners,
    options: Options,
    mut pools: RequestLimits,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> impl Future<Output = io::Result<()>> + Send {
    // If the future is dropped, `stop` is dropped with it, and the API stops, too.
    let (stop, stopping) = watch::channel(false);
    let consul = consul.map(|listener| (listener, pools.split_for_consul()));
    let api = tcp.local_addr().map(|bound| Api::new(node, bound, options, pools, stopping));
    async move { run(api?, (tcp, unix), consul, dns, stop, shutdown).await }
}

async fn run(
    api: Api,
    (tcp, unix): (TcpListener, Option<UnixListener>),
    consul: Option<(TcpListener, RequestLimits)>,
    dns: Option<DnsListeners>,
    stop: watch::Sender<bool>,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()> {
    let listeners = (tcp.into_std()?, unix.map(UnixListener::into_std).transpose()?);
    let supervisor = api.node.data().supervisor().clone();
    let mut threads = Vec::new();
    if let Some((listener, pools)) = consul {
        let api = api.for_consul(listener.local_addr()?, pools);
        let listener = listener.into_std()?;
        threads.push(spawn(&supervisor, "consul", move || front::run((listener, None), api))?);
    }
    if let Some(listeners) = dns {
        let node = api.node.clone();
        let domain = api.options.dns_domain.clone();
        let stopping = api.stopping.clone();
        threads.push(spawn(&supervisor, "dns", move || dns::run(&node, listeners, domain, stopping))?);
    }
    threads.push(spawn(&supervisor, "api", move || front::run(listeners, api))?);
    let mut ended = futures::future::try_join_all(threads.into_iter().map(outcome));
    tokio::select! {
        outcome = &mut ended => return outcome.map(drop),
        () = shutdown => {}
    }
    // This fails only if the API has already stopped.
    let _ = stop.send(true);
    ended.await.map(drop)
}

fn spawn(
    supervisor: &Supervisor,
    name: &'static str,
    serve: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<oneshot::Receiver<io::Result<()>>> {
    let (end, ended) = oneshot::channel();
    supervisor.spawn_thread(name, TaskLifetime::UntilDone, move || _ = end.send(serve()))?;
    Ok(ended)
}

async fn outcome(thread: oneshot::Receiver<io::Result<()>>) -> io::Result<()> {
    thread.await.unwrap_or_else(|_| Err(io::Error::other("a thread of the API panicked: this is a bug")))
}

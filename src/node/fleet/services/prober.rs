//! Carries out the health checks of a real node: HTTP requests, TCP connections and commands.
//!
//! A check looks up the addresses of its name once, drops those that the settings do not allow, and connects to the
//! rest. So a name cannot change its address between the test and the connection (DNS rebinding).

use std::error::Error;
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_fleet::services::{Answer, Check, CheckOutcome, Prober, monitor, split_host};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{CONNECTION, VIA};
use reqwest::{Client, Url, redirect};
use rustix::io::Errno;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;

use super::Services;
use super::commands::{self, BackgroundProcesses};
use super::handle::CheckSettings;
use super::lookups::DnsLookups;
use crate::runtime::trust::with_system_cas;

/// The maximum number of addresses of one name that a check tries.
const ADDRESSES_MAX: usize = 4;
/// These errors mean that this host lacks a resource, or that its firewall forbids the connection. `ADDRNOTAVAIL` means
/// that it has no free port, or no address of this family.
const OWN_ERRORS: [Errno; 9] = [
    Errno::MFILE,
    Errno::NFILE,
    Errno::NOMEM,
    Errno::NOBUFS,
    Errno::PERM,
    Errno::ACCESS,
    Errno::ADDRNOTAVAIL,
    Errno::ADDRINUSE,
    Errno::AFNOSUPPORT,
];
/// The value of the header `Via`. The API of a node may trust a client on loopback, but never one with this header.
/// So a check gives a writer no access to the API of any node on this host.
const VIA_CHECK: &str = "1.1 folkmoot-check";

/// Checks services until the node stops. Commands that still run are then killed.
pub(crate) async fn run_checks(services: Services) {
    tokio::select! {
        () = monitor(services.node.clone(), NodeProber::new(&services)) => {}
        () = services.node.stopping() => {}
    }
}

/// Carries out the health checks of services on a real node: it sends HTTP requests, opens TCP connections and runs
/// commands. It implements [`Prober`].
#[derive(Clone)]
pub(crate) struct NodeProber {
    services: Services,
    /// The id of the checked instance, if the service has instances.
    instance: Option<String>,
    lookups: DnsLookups,
    /// How to request a URL that begins with `https`.
    https: TlsMode,
    /// The six HTTP clients: for each kind of [`TlsMode`], with or without access to loopback addresses.
    clients: Arc<[[OnceCell<Client>; 2]; 3]>,
}

#[derive(Clone, Copy)]
enum TlsMode {
    Off,
    Verified,
    Unverified,
}

/// The DNS resolver of the health checks. It returns only those addresses of a host that the node's settings allow a
/// check to connect to.
#[derive(Clone)]
struct Resolver {
    services: Services,
    lookups: DnsLookups,
    allows_loopback: bool,
}

/// The error of the [`Resolver`] for a host without a usable address. It carries the outcome of the check through the
/// HTTP client.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NoAddress(CheckOutcome);

impl Prober for NodeProber {
    async fn check(&self, service: &str, check: &Check, is_owner: bool) -> Answer {
        let checked = match check {
            Check::Http(url) => self.get(url, is_owner).await,
            Check::Tcp(address) => self.connect(address, is_owner).await,
            Check::Command(name) => {
                let settings = settings(&self.services);
                return commands::run(
                    &settings.check_commands,
                    name,
                    service,
                    self.instance.as_deref(),
                    BackgroundProcesses::Kill,
                )
                .await;
            }
        };
        checked.unwrap_or_else(Answer::from)
    }

    async fn recover(&self, service: &str, command: &str) -> Answer {
        let settings = settings(&self.services);
        // The command may have started the service in the background.
        commands::run(
            &settings.recovery_commands,
            command,
            service,
            self.instance.as_deref(),
            BackgroundProcesses::Keep,
        )
        .await
    }

    fn for_instance(&self, id: &str, verifies_tls: bool) -> Self {
        let https = if verifies_tls { TlsMode::Verified } else { TlsMode::Unverified };
        Self { instance: Some(id.to_owned()), https, ..self.clone() }
    }

    fn has_recovery(&self, service: &str, command: &str) -> bool {
        commands::find(&settings(&self.services).recovery_commands, command, service).is_some()
    }

    /// If the DNS did not answer, the check never reached the service.
    fn explain_timeout(&self, check: &Check, timeout: Duration) -> CheckOutcome {
        let name = match check {
            Check::Http(url) => Url::parse(url).ok().and_then(|url| url.host_str().map(str::to_owned)),
            Check::Tcp(target) => split_host(target).map(|(host, _)| host.to_owned()),
            Check::Command(_) => None,
        };
        let hangs = name.is_some_and(|name| self.lookups.is_stalled(&name, timeout / 2));
        if hangs { CheckOutcome::NotStarted } else { CheckOutcome::TimedOut }
    }
}

impl fmt::Debug for NodeProber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeProber").field("instance", &self.instance).finish_non_exhaustive()
    }
}

impl NodeProber {
    pub fn new(services: &Services) -> Self {
        Self {
            services: services.clone(),
            instance: None,
            lookups: DnsLookups::default(),
            https: TlsMode::Verified,
            clients: Arc::default(),
        }
    }

    /// Sends a request, and reads only the head of the response.
    async fn get(&self, url: &str, is_owner: bool) -> Result<Answer, CheckOutcome> {
        let url = Url::parse(url).map_err(|_| CheckOutcome::Forbidden)?;
        let host = url.host_str().ok_or(CheckOutcome::Forbidden)?;
        let resolver = self.resolver(is_owner);
        let tls = if url.scheme() == "https" { self.https } else { TlsMode::Off };
        // The client asks the resolver only for names. `Url` has already turned forms like `0x7f.1` into addresses.
        if let Ok(address) = host.trim_matches(['[', ']']).parse() {
            resolver.keep_allowed(vec![address])?;
        }
        let request = self.client(resolver, tls).await?.get(url).header(VIA, VIA_CHECK).header(CONNECTION, "close");
        let status = request.send().await.map_err(|error| outcome_of(&error))?.status();
        let outcome = if status.is_success() { CheckOutcome::Passed } else { CheckOutcome::BadStatus };
        Ok(outcome.with_code(status.as_u16().into()))
    }

    /// Connects to all addresses at once. One open connection is enough.
    async fn connect(&self, target: &str, is_owner: bool) -> Result<Answer, CheckOutcome> {
        let Some((host, Some(port))) = split_host(target) else { return Err(CheckOutcome::Forbidden) };
        let addresses = self.resolver(is_owner).addresses(host.to_owned()).await?;
        let mut attempts = FuturesUnordered::new();
        for address in addresses {
            attempts.push(TcpStream::connect(SocketAddr::new(address, port)));
        }
        let mut outcome = CheckOutcome::Unreachable;
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(_) => return Ok(CheckOutcome::Passed.into()),
                // Prefer a refused connection to other errors, because it shows that the host is reachable.
                Err(error) if outcome != CheckOutcome::Refused => outcome = outcome_of(&error),
                Err(_) => {}
            }
        }
        Err(outcome)
    }

    /// Reading the CAs can take longer than a check. So a task builds the client, and continues after a timeout.
    async fn client(&self, resolver: Resolver, tls: TlsMode) -> Result<Client, CheckOutcome> {
        let clients = self.clients.clone();
        let loopback = resolver.allows_loopback;
        if let Some(client) = clients[tls as usize][usize::from(loopback)].get() {
            return Ok(client.clone());
        }
        let build = async move {
            clients[tls as usize][usize::from(loopback)].get_or_try_init(|| new_client(resolver, tls)).await.cloned()
        };
        tokio::spawn(build).await.map_err(|_| CheckOutcome::NotStarted)?
    }

    fn resolver(&self, is_owner: bool) -> Resolver {
        Resolver { services: self.services.clone(), lookups: self.lookups.clone(), allows_loopback: is_owner }
    }
}

impl Resolver {
    async fn addresses(self, host: String) -> Result<Vec<IpAddr>, CheckOutcome> {
        if let Ok(address) = host.parse() {
            return self.keep_allowed(vec![address]);
        }
        self.keep_allowed(self.lookups.resolve(&host).await?)
    }

    fn keep_allowed(&self, mut addresses: Vec<IpAddr>) -> Result<Vec<IpAddr>, CheckOutcome> {
        let targets = &settings(&self.services).targets;
        addresses.retain(|address| self.allows_loopback || !address.to_canonical().is_loopback());
        addresses.retain(|address| targets.iter().any(|target| target.allows(*address)));
        addresses.truncate(ADDRESSES_MAX);
        // The HTTP client reports the error of the last address. Many hosts have no IPv6, so IPv4 comes last.
        addresses.sort_by_key(IpAddr::is_ipv4);
        if addresses.is_empty() { Err(CheckOutcome::Forbidden) } else { Ok(addresses) }
    }
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let addresses = self.clone().addresses(name.as_str().to_owned());
        Box::pin(async move {
            let addresses = addresses.await.map_err(NoAddress)?;
            Ok(Box::new(addresses.into_iter().map(|address| SocketAddr::new(address, 0))) as Addrs)
        })
    }
}

fn settings(services: &Services) -> Arc<CheckSettings> {
    services.checks.0.lock().clone()
}

/// A redirect or a proxy would lead to an address that the resolver has not tested. Each check opens a new connection,
/// because an old connection can still work while the service accepts no new ones.
async fn new_client(resolver: Resolver, tls: TlsMode) -> Result<Client, CheckOutcome> {
    let build = move || {
        // This fails if the program has already chosen a provider.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = Client::builder().dns_resolver(resolver).no_proxy().redirect(redirect::Policy::none());
        let builder = builder.pool_max_idle_per_host(0).user_agent("folkmoot-check");
        // Only a client that verifies reads the CAs of the system. A host may have none.
        match tls {
            TlsMode::Off => builder.tls_certs_only([]).build(),
            TlsMode::Verified => with_system_cas(builder),
            TlsMode::Unverified => builder.tls_danger_accept_invalid_certs(true).build(),
        }
    };
    let built = tokio::task::spawn_blocking(build).await.map_err(|_| CheckOutcome::NotStarted)?;
    built.map_err(|error| {
        tracing::warn!(?error, "cannot set up HTTP checks");
        CheckOutcome::NotStarted
    })
}

fn outcome_of(error: &(dyn Error + 'static)) -> CheckOutcome {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(NoAddress(outcome)) = error.downcast_ref() {
            return *outcome;
        }
        if let Some(error) = error.downcast_ref::<io::Error>() {
            match error.kind() {
                _ if is_local_error(error) => return CheckOutcome::NotStarted,
                ErrorKind::ConnectionRefused => return CheckOutcome::Refused,
                ErrorKind::TimedOut => return CheckOutcome::TimedOut,
                ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable | ErrorKind::NetworkDown => {
                    return CheckOutcome::Unreachable;
                }
                _ => {}
            }
        }
        cause = error.source();
    }
    CheckOutcome::Broken
}

fn is_local_error(error: &io::Error) -> bool {
    Errno::from_io_error(error).is_some_and(|errno| OWN_ERRORS.contains(&errno))
}

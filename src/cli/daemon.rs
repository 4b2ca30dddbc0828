//! Runs a node and its API server.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use folkmoot_lab::processes::FAULTS_FILE_VARIABLE;
use folkmoot_node::net::is_exposed;
use folkmoot_node::secret::Secret;
use folkmoot_node::store::{DataDirError, ownership};
use folkmoot_node::{Builder, CheckpointSource, Node, Ready, RunError};
use folkmoot_server::DnsListeners;
use folkmoot_terminal::local::{SERVICE_CONFIG_FILE, socket_path};
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio::sync::watch;

use crate::config::Config;
use crate::settings::{NodeSettings, keys};
use crate::systemd::Reporter;

/// The time to wait for the cluster to accept or refuse this node. After the wait, the node reports that it is ready.
const REFUSAL_WAIT: Duration = Duration::from_millis(1_500);

/// The settings of the health checks of services. A reload applies them.
const CHECK_KEYS: [&str; 3] = ["check_targets", "check_commands", "recovery_commands"];

/// Commands for a running node. The node acts only on the newest value.
#[derive(Debug, Clone, Default)]
pub struct Orders {
    pub stop: bool,
    /// The new settings, if they were reloaded.
    pub settings: Option<NodeSettings>,
}

/// The flags with which other parts of Folkmoot start a node. They are no settings.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct HiddenFlags {
    /// Shorten the retentions that have no setting to minutes, so that a test can see their end.
    #[arg(long, hide = true)]
    short_retentions: bool,
    /// Give a new cluster a key even if it listens only on loopback, so that `invite` works.
    #[arg(long, hide = true)]
    create_key: bool,
}

/// Runs a node until it gets a stop command, leaves its cluster, is refused as a member, or breaks. Calls `ready` when
/// the API accepts requests. `restore` names a checkpoint, if the node starts from one.
///
/// A node that the cluster has forgotten starts again as a new member, with its API at the same address.
pub async fn run(
    mut config: Config,
    encryption_key: Option<Secret>,
    mut restore: Option<CheckpointSource>,
    hidden: HiddenFlags,
    ready: impl FnOnce(&Ready, &Node) + Send,
    orders: watch::Receiver<Orders>,
) -> Result<(), RunError> {
    let mut ready = Some(ready);
    loop {
        let at_first = |line: &Ready, node: &Node| ready.take().into_iter().for_each(|ready| ready(line, node));
        let once = config.clone();
        let bound = &mut config.settings.api;
        let run = run_once(once, &encryption_key, restore.take(), hidden, at_first, orders.clone(), bound);
        match Box::pin(run).await {
            Err(RunError::Forgotten) => {}
            ended => return ended,
        }
    }
}

/// Sets `bound` to the address of the API, with the port that the system chose.
async fn run_once(
    Config { settings, given }: Config,
    encryption_key: &Option<Secret>,
    restore: Option<CheckpointSource>,
    hidden: HiddenFlags,
    ready: impl FnOnce(&Ready, &Node) + Send,
    mut orders: watch::Receiver<Orders>,
    bound: &mut SocketAddr,
) -> Result<(), RunError> {
    let setup = settings.setup();
    let options = setup.api_options()?;
    check_owner(&settings.data_dir)?;
    raise_descriptor_limit();
    let refused = |what, key: &str, address, error| {
        cannot_bind(what, key, given.get(key).map_or("default", |given| &given.origin), address, &error)
    };
    let listener = TcpListener::bind(settings.api).await.map_err(|it| refused("the API", "api", settings.api, it))?;
    let dns = settings.dns.map(|at| DnsListeners::bind(at).map_err(|it| refused("DNS", "dns", at, it))).transpose()?;
    let consul = match settings.consul_api {
        Some(at) => Some(TcpListener::bind(at).await.map_err(|it| refused("Consul's API", "consul_api", at, it))?),
        None => None,
    };
    let hold = |what, key, at| hold_ipv6_twin(at).map_err(|(twin, error)| refused(what, key, twin, error));
    let _api_twin = hold("the API", "api", settings.api)?;
    let _consul_twin = settings.consul_api.map(|at| hold("Consul's API", "consul_api", at)).transpose()?;
    if let Some(at) = settings.dns.filter(|at| !at.ip().is_loopback()) {
        tracing::warn!("DNS has no tokens: everybody who reaches {at} can look up services. Keep it off the internet");
    }
    let address = listener.local_addr().map_err(|error| RunError::Failed(error.to_string()))?;
    *bound = address;
    let faults_file = std::env::var_os(FAULTS_FILE_VARIABLE).filter(|_| settings.chaos).map(Into::into);
    let builder = setup.into_builder()?.faults_file(faults_file);
    let builder = builder.short_retentions(hidden.short_retentions).create_key(hidden.create_key);
    // The API must serve while the node joins: `status` shows the progress, and each read waits for the data.
    let builder = builder.join_wait(Duration::ZERO);
    let builder = encryption_key.as_deref().into_iter().fold(builder, Builder::encryption_key);
    let node = restore.into_iter().fold(builder, Builder::restore).start().await?;
    if encryption_key.is_some() {
        tracing::info!("the data directory and the checkpoints are encrypted");
    }
    if node.keys().has_key()
        && !hidden.create_key
        && settings.trust_loopback.value != folkmoot_node::LoopbackTrust::Off
        && !settings.listen.iter().chain(&settings.advertise).any(|address| is_exposed(address))
    {
        tracing::warn!(
            "this node has a cluster key, but other hosts cannot connect to it. If they should, set --listen"
        );
    }
    let options = options.with_names_of(&node, address);
    let api = options.url(address);
    let announced = options.clone();
    node.cluster().announce(move || announced.url(address));
    if let Some(error) = node.cluster().admission(REFUSAL_WAIT).await {
        let _ = node.shutdown().await;
        return Err(error);
    }
    let (socket_file, unix) = bind_socket(&settings).unzip();
    let (close_api, api_closed) = tokio::sync::oneshot::channel::<()>();
    let serve = folkmoot_server::serve(
        node.clone(),
        folkmoot_server::Listeners { tcp: listener, unix, consul, dns },
        options,
        async {
            let _ = api_closed.await;
        },
    );
    let mut serving = tokio::spawn(serve);
    ready(
        &Ready {
            node: node.id().to_string(),
            replica: node.replica().to_string(),
            api,
            listen: node.listen_addresses(),
        },
        &node,
    );
    let reporter = Reporter::start(&node);
    let outcome = loop {
        tokio::select! {
            received = orders.changed() => {
                let received = received.map(|()| orders.borrow_and_update().clone());
                match received {
                    Ok(Orders { stop: false, settings: new }) => {
                        new.iter().for_each(|new| reload(&node, &settings, new));
                    }
                    // Either a stop was requested, or the sender is gone and no more commands can arrive.
                    Ok(_) | Err(_) => break Ok(()),
                }
            }
            () = node.stopping() => break Ok(()),
            error = async { node.cluster().refused().await } => break Err(error),
            ended = &mut serving => {
                let error = ended.unwrap_or_else(|panic| Err(panic.into())).err();
                let cause = error.map(|error| format!(": {error}")).unwrap_or_default();
                break Err(RunError::Failed(format!("the API has stopped{cause}. Restart the node")));
            }
        }
    };
    reporter.stop();
    // Remove the file while this node still holds the lock of the data directory.
    drop(socket_file);
    let _ = close_api.send(());
    if !serving.is_finished() {
        let _ = tokio::time::timeout(Duration::from_secs(2), serving).await;
    }
    let stopped = node.shutdown().await;
    node.data().supervisor().check_no_bug()?;
    outcome.and(stopped)
}

/// Keeps other programs from listening on this port of `[::1]`. Most clients try that address first for `localhost`, so
/// another user of the host could get their requests and tokens. The socket accepts nothing, and they go on to IPv4.
fn hold_ipv6_twin(address: SocketAddr) -> Result<Option<TcpSocket>, (SocketAddr, std::io::Error)> {
    let serves_localhost = address.ip() == Ipv4Addr::LOCALHOST || address.ip() == Ipv4Addr::UNSPECIFIED;
    if !serves_localhost || address.port() == 0 {
        return Ok(None);
    }
    let twin = SocketAddr::from((Ipv6Addr::LOCALHOST, address.port()));
    match TcpSocket::new_v6().and_then(|socket| socket.bind(twin).map(|()| socket)) {
        Ok(socket) => Ok(Some(socket)),
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => Err((twin, error)),
        // This host has no IPv6.
        Err(_) => Ok(None),
    }
}

/// `key` is the setting with the address, and `origin` says where it was set.
fn cannot_bind(what: &str, key: &str, origin: &str, address: SocketAddr, error: &std::io::Error) -> RunError {
    let failure = format!("cannot serve {what} on {address} ({origin})");
    if error.kind() == std::io::ErrorKind::AddrNotAvailable {
        // The address may come later, so systemd must try again.
        let advice = "this host does not have the address. Start its interface, or use another one";
        return RunError::Failed(format!("{failure}: {advice}"));
    }
    RunError::Settings(format!(
        "{failure}: {error}. If a node already runs here, `folkmoot status` shows it. Otherwise choose another address \
         with --{}",
        key.replace('_', "-")
    ))
}

/// The node checks its directory too. This check comes before the ports, which the owner's node may be using.
pub(super) fn check_owner(data_dir: &Path) -> Result<(), RunError> {
    ownership::check_dir(data_dir).map_err(|error| match error {
        DataDirError::Foreign { .. } if Path::new(SERVICE_CONFIG_FILE).exists() => RunError::Denied(format!(
            "{error}. The service of the package takes no flags: write settings into {SERVICE_CONFIG_FILE}, and a join \
             string into /etc/folkmoot/join. Then run `sudo systemctl restart folkmoot`"
        )),
        error => error.into(),
    })
}

/// The start of the warning of a node that runs without its socket.
pub(super) const NO_SOCKET: &str = "cannot serve the API on the socket";

/// The node can run without its socket, because it also serves TCP. The data directory must be locked.
fn bind_socket(settings: &NodeSettings) -> Option<(folkmoot_server::SocketFile, UnixListener)> {
    let path = socket_path(settings.socket.as_deref(), &settings.data_dir)?;
    let warn = |error: &std::io::Error| {
        tracing::warn!(
            "{NO_SOCKET} {}: {error}. Choose another path with the setting `socket`, or give commands the node's URL \
             in FOLKMOOT_API",
            path.display()
        );
    };
    let checked = ownership::check_path(&path).map_err(std::io::Error::other);
    checked.and_then(|()| folkmoot_server::SocketFile::bind(&path)).inspect_err(warn).ok()
}

/// Clients, peers and the store all need file descriptors. Many systems start a process with a limit of 1,024, but
/// allow the process to raise this limit.
fn raise_descriptor_limit() {
    if let Err(error) = folkmoot_system::files::raise_open_limit(u64::MAX) {
        tracing::warn!(%error, "could not raise the limit of open files");
    }
}

/// Applies the new list of allowed nodes, and the new settings of checks. Logs which settings now apply, and which need
/// a restart. `started` contains the settings from the start of the node.
fn reload(node: &Node, started: &NodeSettings, new: &NodeSettings) {
    let setup = new.setup();
    let mut taken = vec!["log"];
    let mut waiting = changed(started, new);
    match setup.allowed().map(|nodes| node.cluster().set_allowed(nodes)) {
        Some(true) => taken.push("allow"),
        None if started.allow.is_empty() => {}
        _ => waiting.push("allow".to_owned()),
    }
    let checks = setup.checks();
    if node.services().configure(checks.clone()) != checks {
        taken.extend(CHECK_KEYS);
    }
    match setup.alerts() {
        Ok(alerts) => {
            node.alerts().configure(alerts);
            taken.extend(new.alerts_file.as_ref().map(|_| "alerts_file"));
        }
        Err(error) => tracing::error!(%error, "reload failed: the alerts were not changed"),
    }
    tracing::info!("reloaded: {}", taken.join(", "));
    if !waiting.is_empty() {
        tracing::warn!("reload: restart the node to apply {}", waiting.join(", "));
    }
}

/// Returns the keys of the settings that have changed and need a restart.
fn changed(started: &NodeSettings, new: &NodeSettings) -> Vec<String> {
    let values = |settings: &NodeSettings| serde_json::to_value(settings).unwrap_or_default();
    let started = values(started);
    let new = values(new);
    let fixed = keys().filter(|key| !["log", "allow", "alerts_file"].contains(key) && !CHECK_KEYS.contains(key));
    fixed.filter(|key| started[key] != new[key]).map(str::to_owned).collect()
}

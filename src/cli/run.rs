//! `folkmoot run`: runs a node in this process.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, Args};
use folkmoot_node::net::peer_address;
use folkmoot_node::runtime::supervisor::Ends;
use folkmoot_node::{Node, Ready, was_restored};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::log::{LogError, LogFilter};
use folkmoot_terminal::output::{Block, Output};
use folkmoot_terminal::signals::{INTERRUPTED, SignalAction, Signals};
use folkmoot_terminal::{local, log};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::checkpoint::read_chain;
use crate::daemon::Orders;
use crate::settings::{Given, Layer, keys, socket};
use crate::{config, daemon, encryption, secrets, systemd};

const EXAMPLES: &str = "\
Examples:
  folkmoot run                                 # create a cluster; the API is on 127.0.0.1:7117
  folkmoot run --listen 0.0.0.0:7118           # also accept other hosts, and print how they join
  folkmoot run --join fm1…                     # join with the string that `folkmoot invite` prints
  folkmoot run --api 127.0.0.1:7127 --listen 127.0.0.1:7128 --data-dir ./second \\
               --join 127.0.0.1:7118 --name second
  FOLKMOOT_STORE=redb folkmoot run --config /etc/folkmoot/folkmoot.toml
  folkmoot run --restore /mnt/backup/folkmoot  # bring back a cluster whose hosts were all lost

Each setting is also a variable (FOLKMOOT_DATA_DIR, lists with commas) and a key of folkmoot.toml
(data_dir = \"…\"). Flags override variables, and variables override the file. To see the result, run
`folkmoot config show --origin`.

When the node is ready, it prints one line. With --json it is
  {\"event\":\"ready\",\"node\":\"…\",\"replica\":\"…\",\"api\":\"http://…\",\"listen\":[\"…/p2p/…\"]}

After SIGTERM or Ctrl-C, the node saves all acknowledged writes and stops within 10 s. A second
Ctrl-C ends it at once. SIGHUP reloads log, alerts_file, check_targets, check_commands and
recovery_commands, and also allow if the node started with it. For other changed settings, the log
says that they need a restart. A node that was started in a terminal stops when that terminal is
closed, unless it was started with nohup.

A node that other hosts can reach creates a cluster key, unless you give --join, --allow or
--insecure. Only hosts with the join string can then connect. The node prints the string only on a
terminal, so that it does not get into a log.";

/// Run a node on this host.
///
/// With a new data directory, the node creates a cluster, or joins one if you give --join. With an existing data
/// directory, it continues in its cluster.
#[derive(Debug, Clone, Default, Args)]
#[command(after_long_help = EXAMPLES)]
pub struct RunArgs {
    /// Create a new cluster from a checkpoint, after all hosts were lost. Name a file, a directory or an s3:// URL. Use
    /// this on one host, with a new data directory and without --join. A node that is already restored ignores it
    #[arg(long, value_name = "FILE|DIR|URL")]
    pub restore: Option<String>,
    #[command(flatten)]
    pub settings: SettingArgs,
    /// Stop when stdin is closed. With this option, the process also ends if its parent crashes.
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
    /// Rotate this file when it is full. Stderr must append to it.
    #[arg(long, value_name = "FILE", hide = true)]
    pub rotate_log: Option<PathBuf>,
}

/// The settings of a node, as flags.
#[derive(Clone, Default, Args, Serialize)]
#[command(next_help_heading = "Settings")]
pub struct SettingArgs {
    /// The directory for the node's key and data. It is created if it is missing [default: $XDG_DATA_HOME/folkmoot or
    /// ~/.local/share/folkmoot; for the user root, /var/lib/folkmoot]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// The node's name, unique in its cluster. It is also the id of the host's worker [default: the host's name]
    #[arg(long)]
    name: Option<String>,
    /// Publish this host's CPU, memory, disk, load and uptime every 2 s [default: on]
    #[arg(long, value_name = "on|off")]
    host_report: Option<String>,
    /// Find peers on the local network by multicast DNS. `auto` means on, unless the node listens only on loopback
    /// addresses [default: auto]
    #[arg(long, value_name = "on|off|auto")]
    mdns: Option<String>,
    /// Listen for peers on this address. You can repeat this option [default: 127.0.0.1:7118, or
    /// 0.0.0.0:7118 if the node has joined other hosts with a join string]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Vec<String>,
    /// Serve the HTTP API on this address. Clients on other hosts need TLS and a token [default: 127.0.0.1:7117]
    #[arg(long, value_name = "ADDR")]
    api: Option<String>,
    /// A DNS name of the API, or its address behind a NAT or a load balancer. The node adds it to its certificate and
    /// to client strings. You can repeat this option
    #[arg(long, value_name = "NAME[:PORT]")]
    api_names: Vec<String>,
    /// Also serve the API on this Unix socket. Commands on this host use it [default: api.sock in the data directory]
    #[arg(long, value_name = "PATH|off")]
    socket: Option<String>,
    /// Let every user of this host use the API over loopback without a token, as an admin. With `off`, only the Unix
    /// socket needs no token, and nodes on this host also need the cluster key [default: on]
    #[arg(long, value_name = "on|off")]
    trust_loopback: Option<String>,
    /// Use the certificate chain in this PEM file for the API. The node notices when the file changes [default: the
    /// node issues its own certificates]
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<String>,
    /// The PEM file with the private key for --tls-cert
    #[arg(long, value_name = "FILE")]
    tls_key: Option<String>,
    /// Join a cluster with the string that `folkmoot invite` prints. For a cluster without a key, give the address of a
    /// node. You can repeat this option with more addresses
    #[arg(long, value_name = "STRING|HOST:PORT")]
    join: Vec<String>,
    /// Read the join string from this file. Other users must not be able to read the file
    #[arg(long, value_name = "FILE")]
    join_file: Option<String>,
    /// Import the libp2p swarm key of an existing cluster as its first cluster key. Ignored after a rotation
    #[arg(long, value_name = "FILE")]
    psk: Option<String>,
    /// Accept connections only from the node with this id. You can repeat this option [default: every node with the
    /// cluster key]
    #[arg(long, value_name = "NODE_ID")]
    allow: Vec<String>,
    /// The store: sled, redb, or memory (all data is lost when the node stops) [default: sled]
    #[arg(long, value_name = "sled|redb|memory")]
    store: Option<String>,
    /// Encrypt the data directory and the checkpoints with the key in this file. `folkmoot config new-key` makes one.
    /// Give the key at every start, including the first [default: the key in $FOLKMOOT_ENCRYPTION_KEY, or the systemd
    /// credential folkmoot.key, or no encryption]
    #[arg(long, value_name = "FILE")]
    encryption_key_file: Option<String>,
    /// Keep the history of documents on this node. With `off`, the node asks a member that keeps it [default: on]
    #[arg(long, value_name = "on|off")]
    history: Option<String>,
    /// Delete history that is older than this [default: 7d]
    #[arg(long, value_name = "DURATION")]
    history_age: Option<String>,
    /// Delete the oldest history if it needs more space than this [default: 2GiB]
    #[arg(long, value_name = "SIZE")]
    history_size: Option<String>,
    /// Remember idempotency keys for this long. Choose more than the time for which your clients repeat a write. Use
    /// the same value on all nodes [default: 24h]
    #[arg(long, value_name = "DURATION")]
    idempotency_age: Option<String>,
    /// Refuse writes with new idempotency keys while the node remembers this many. Each key takes about 500 bytes of
    /// memory on every node [default: 500000]
    #[arg(long, value_name = "N")]
    idempotency_keys: Option<String>,
    /// The maximum number of entries in the cache. Raise it if `folkmoot cache stats` shows many evicted entries and a
    /// low hit rate [default: 1000]
    #[arg(long, value_name = "N")]
    cache_entries: Option<String>,
    /// The maximum memory of the cache [default: 64MiB]
    #[arg(long, value_name = "SIZE")]
    cache_size: Option<String>,
    /// The default time to live of a cache entry. Choose the age at which a result is too old to use [default: 5m]
    #[arg(long, value_name = "DURATION")]
    cache_ttl: Option<String>,
    /// The addresses that health checks of services may connect to: loopback, private, internal (both), public, none,
    /// or a network like 10.1.0.0/16. Allow only what every writer may reach. You can repeat this option [default:
    /// internal]
    #[arg(long, value_name = "TARGET")]
    check_targets: Vec<String>,
    /// Define a shell command that a service can name as its check. You can repeat this option
    #[arg(long, value_name = "NAME=COMMAND")]
    check_commands: Vec<String>,
    /// Define a shell command that a service can name as its recovery, and the services that may use it, as in
    /// 'restart-db for db=systemctl restart postgresql'. You can repeat this option
    #[arg(long, value_name = "NAME for SERVICES=COMMAND")]
    recovery_commands: Vec<String>,
    /// The name of this host's region. It matters in a cluster of more than 32 members. A member that gets a change
    /// from another region forwards it within its own region [default: none]
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Let tests cut this node's connections and shift its clock, through /v1/chaos
    #[arg(long)]
    chaos: bool,
    /// Let other hosts use the API without TLS and tokens, and let peers connect without a key or --allow. Anyone can
    /// then read and write. Browsers on other hosts still need HTTPS
    #[arg(long)]
    insecure: bool,
    /// The maximum time by which a write's timestamp may be ahead of this host's clock. A larger difference raises an
    /// alert. Use twice the expected error of your clocks. With a higher value, it takes longer to detect a wrong clock
    /// [default: 500ms]
    #[arg(long, value_name = "DURATION")]
    max_clock_skew: Option<String>,
    /// Replace a voter with another member if the voter is unreachable for this long [default: 2m]
    #[arg(long, value_name = "DURATION")]
    replace_voters_after: Option<String>,
    /// Write checkpoints to this directory, or to s3://BUCKET/PREFIX. Choose a place that survives the loss of this
    /// host [default: `checkpoints` in the data directory]
    #[arg(long, value_name = "DIR|URL")]
    checkpoint_to: Option<String>,
    /// The time between two checkpoints [default: 5m]
    #[arg(long, value_name = "DURATION|off")]
    checkpoint_every: Option<String>,
    /// Keep the N newest checkpoints [default: 12]
    #[arg(long, value_name = "N")]
    keep_last: Option<String>,
    /// Also keep the newest checkpoint of each of N hours [default: 24]
    #[arg(long, value_name = "N")]
    keep_hourly: Option<String>,
    /// Also keep the newest checkpoint of each of N days [default: 7]
    #[arg(long, value_name = "N")]
    keep_daily: Option<String>,
    /// A TOML file that tunes the built-in alerts, adds your own rules, and names a webhook. See docs/alerts.md
    #[arg(long, value_name = "FILE")]
    alerts_file: Option<String>,
    /// The log filter, as in info,folkmoot=debug [default: info]
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Read settings from this file [default: the absolute path in $FOLKMOOT_CONFIG, or folkmoot.toml in the working
    /// directory if it exists]
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    config: Option<PathBuf>,
}

/// Shortens the help of a command that takes the settings of `run`. Only the settings that select a node stay visible.
pub fn hide_most_settings(argument: Arg) -> Arg {
    let names_node = matches!(argument.get_id().as_str(), "data_dir" | "api" | "encryption_key_file" | "config");
    if argument.get_help_heading() == Some("Settings") && !names_node { argument.hide(true) } else { argument }
}

/// Does not print the values, because one may be a secret.
impl std::fmt::Debug for SettingArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SettingArgs").finish_non_exhaustive()
    }
}

impl SettingArgs {
    /// If an argument is a join string, starts the program again without this argument.
    pub fn hide_from_process_list(&self) -> Result<(), Error> {
        if self.join.iter().all(|join| peer_address(join).is_ok()) {
            return Ok(());
        }
        // Check the settings first, so that an error names the flag and not the variable.
        self.load()?;
        let error = secrets::move_join_to_variable(&self.join);
        Err(Error::Failed(format!("cannot remove the join string from the process list: {error}. Use --join-file")))
    }

    /// Uses the settings of the service, unless the user has named or runs another node. For commands that inspect a
    /// node.
    pub fn or_of_service(mut self) -> Self {
        if self.means_service() {
            self.config = Some(local::SERVICE_CONFIG_FILE.into());
        }
        self
    }

    /// True if this host has a service, and the user has named no other node.
    pub fn means_service(&self) -> bool {
        self.config.is_none() && self.data_dir.is_none() && !local::has_default_config() && local::means_service()
    }

    /// The address of an API that the user has given, unless a flag names a data directory or a settings file.
    pub fn only_api(&self) -> Option<String> {
        let api = self.api.clone().or_else(|| local::variable("FOLKMOOT_API"));
        api.filter(|_| self.config.is_none() && self.data_dir.is_none())
    }

    /// Like [`Self::only_api`], but `None` for a listen address such as `127.0.0.1:7117`. The doctor uses a client
    /// string only if this returns an address.
    pub fn api_url(&self) -> Option<String> {
        self.only_api().filter(|api| api.contains("://") || socket(api).is_err())
    }

    /// Replaces the address of the API with the port 0, so that the other settings can be read.
    pub fn without_api(self) -> Self {
        Self { api: Some("0".to_owned()), ..self }
    }

    /// The settings that were given as flags. Each field has the name of its setting.
    fn layer(&self) -> Layer {
        let given = json!(self);
        let texts = |key: &str| match &given[key] {
            Value::String(text) => vec![text.clone()],
            Value::Bool(true) => vec![String::from("on")],
            Value::Array(texts) => texts.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            _ => Vec::new(),
        };
        let setting = |key: &'static str| {
            let given = Given { texts: texts(key), origin: format!("--{}", key.replace('_', "-")) };
            (!given.texts.is_empty()).then_some((key, given))
        };
        keys().filter_map(setting).collect()
    }

    /// Reads the settings from the flags, the variables and the file.
    pub fn load(&self) -> Result<config::Config, Error> {
        config::load(self.layer(), self.config.as_deref(), None)
    }

    /// Like [`Self::load`], but ignores `variable`. Also ignores the join string if `with_join` is false. The doctor
    /// uses this to continue after a bad value.
    pub fn load_ignoring(&self, variable: Option<&str>, with_join: bool) -> Result<config::Config, Error> {
        let mut flags = self.layer();
        if !with_join {
            let ignored = |key| (key, Given { texts: Vec::new(), origin: String::from("ignored") });
            flags.extend(["join", "join_file"].map(ignored));
        }
        config::load(flags, self.config.as_deref(), variable)
    }
}

pub async fn run(args: RunArgs, output: Output) -> Result<(), Error> {
    systemd::starting();
    let outcome = run_node(args, output).await;
    systemd::ended(&outcome);
    outcome
}

async fn run_node(args: RunArgs, output: Output) -> Result<(), Error> {
    if let Some(path) = &args.rotate_log {
        log::rotate(path);
    }
    let config = args.settings.load()?;
    let filter = start_log(&config.settings.log)?;
    let key = encryption::node_key(&config.settings)?;
    let restore = match &args.restore {
        // The node ignores the files, and they may be gone.
        Some(_) if was_restored(&config.settings.data_dir) => Some(Vec::new()),
        Some(location) => Some(read_chain(location, key, output).await?),
        None => None,
    };
    // Create the receiver before a thread reads stdin, because stdin may close at once. A receiver that is created
    // later would miss the stop command.
    let (orders, told) = watch::channel(Orders::default());
    let orders = Arc::new(orders);
    if args.exit_with_parent {
        let orders = orders.clone();
        // Use a plain thread: a blocking read of stdin inside the runtime would keep the runtime from ending.
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
            orders.send_modify(|orders| orders.stop = true);
        });
    }
    let signals = tokio::spawn(handle_signals(Signals::listen()?, args.settings, filter, orders));
    let on_ready = move |ready: &Ready, node: &Node| {
        // This task is older than the node, because a signal can arrive during the start.
        node.supervisor().spawn("signals", Ends::WithNode, async { _ = signals.await });
        announce(ready, node, output);
    };
    let ended = daemon::run(config, key, restore, on_ready, told).await;
    log::flush();
    Ok(ended?)
}

/// Prints that the node is ready. If nobody reads the line, the node continues.
fn announce(ready: &Ready, running: &Node, output: Output) {
    #[derive(Serialize)]
    struct Line<'a> {
        event: &'static str,
        #[serde(flatten)]
        ready: &'a Ready,
    }
    let Ready { node, api, listen, .. } = ready;
    let text = || format!("folkmoot node {node} serves {api} and listens on {}", listen.join(" "));
    let _ = output.either(&Line { event: "ready", ready }, text);
    if api.starts_with("https://") && !output.json {
        let _ = output.line("To connect a client from another host, run here: folkmoot token create NAME --role read");
    }
    if !output.json && running.has_cluster_key() {
        tokio::spawn(tell_how_to_join(running.clone(), output));
    }
}

/// Prints the join string only on a terminal. Under a service manager, stdout is the log.
async fn tell_how_to_join(node: Node, output: Output) {
    if !output.stdout_is_terminal() {
        return output.say("To add a host, run `folkmoot invite` on a member. It prints the string for --join.");
    }
    node.wait_for_open_address(Duration::from_secs(1)).await;
    let Ok(string) = node.invite() else { return };
    let intro = "To add a host, run this command there. Keep it secret, because it contains the cluster key:";
    let _ = output.line(Block(format!("{intro}\n  folkmoot run --join {}", string.reveal())));
}

/// Sets up logging. Returns `None` if the process already has a logger, for example in a test or in a program that
/// embeds the node. The existing logger stays unchanged.
fn start_log(filter: &str) -> Result<Option<LogFilter>, Error> {
    match log::init(&quieted(filter)) {
        Ok(filter) => Ok(Some(filter)),
        Err(LogError::AlreadySet) => Ok(None),
        Err(error) => Err(Error::Usage(error.to_string())),
    }
}

/// Lowers the log level of libp2p, which logs a lot at `info`. A filter that mentions libp2p stays unchanged.
fn quieted(filter: &str) -> String {
    let quiet = if filter.contains("libp2p") { "" } else { ",libp2p_swarm=warn,libp2p_kad=error,libp2p_mdns=error" };
    format!("{filter}{quiet}")
}

/// Handles signals for as long as the process lives.
async fn handle_signals(
    mut signals: Signals,
    args: SettingArgs,
    filter: Option<LogFilter>,
    orders: Arc<watch::Sender<Orders>>,
) {
    loop {
        match signals.next().await {
            // Exiting at once is safe: all writes that were acknowledged as durable are already on disk.
            SignalAction::Interrupt if orders.borrow().stop => std::process::exit(INTERRUPTED),
            SignalAction::Stop | SignalAction::Interrupt | SignalAction::Hangup => {
                orders.send_modify(|orders| orders.stop = true)
            }
            SignalAction::Nothing => tracing::info!("ignored SIGUSR1 or SIGUSR2; SIGHUP reloads the settings"),
            SignalAction::Reload => match args.load() {
                Ok(config) => {
                    // `load` has checked the settings, including the filter.
                    let _ = filter.as_ref().map(|filter| filter.set(&quieted(&config.settings.log)));
                    orders.send_modify(|orders| orders.settings = Some(config.settings));
                }
                Err(error) => tracing::error!(%error, "reload failed: no setting was changed"),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_layer_contains_only_the_given_flags() {
        let max_clock_skew = Some("250ms".into());
        let args = SettingArgs { max_clock_skew, chaos: true, ..SettingArgs::default() };
        let layer = args.layer();
        assert_eq!(layer.keys().copied().collect::<Vec<_>>(), ["chaos", "max_clock_skew"]);
        assert_eq!(layer["max_clock_skew"].origin, "--max-clock-skew");
    }

    #[test]
    fn every_setting_has_a_flag() {
        let flags = json!(SettingArgs::default());
        let flags: BTreeSet<&str> = flags.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(flags, keys().collect());
    }
}

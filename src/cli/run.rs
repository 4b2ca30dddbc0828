//! `folkmoot run`: runs a node in this process.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use folkmoot_node::cluster::keys::wait_for_open_address;
use folkmoot_node::runtime::supervisor::TaskLifetime;
use folkmoot_node::{CheckpointSource, Node, Ready, reap_orphans, was_restored};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::log;
use folkmoot_terminal::log::{LogError, LogFilter};
use folkmoot_terminal::output::{Block, Output};
use folkmoot_terminal::signals::{INTERRUPTED, SignalAction, Signals};
use serde::Serialize;
use tokio::sync::watch;

use crate::checkpoint::to_restore;
use crate::daemon::Orders;
use crate::settings::SettingArgs;
use crate::{daemon, encryption, systemd};

const EXAMPLES: &str = "\
Examples:
  folkmoot run                                 # create a cluster; the API is on 127.0.0.1:7117
  folkmoot run --listen 0.0.0.0:7118           # also accept other hosts, and print how they join
  folkmoot run --join fm1…                     # join with the string that `folkmoot invite` prints
  folkmoot run --api 127.0.0.1:7127 --listen 127.0.0.1:7128 --data-dir ./second \\
               --join 127.0.0.1:7118 --name second
  FOLKMOOT_STORE=redb folkmoot run --config /etc/folkmoot/folkmoot.toml
  folkmoot run --restore /mnt/backup/folkmoot  # bring back a cluster whose hosts were all lost

Each setting is also a variable (FOLKMOOT_DATA_DIR, lists with commas) and a key of the TOML file
that --config names (data_dir = \"…\"). Flags override variables, and variables override the file. To
see the result, run `folkmoot config show --origin`.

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
    /// this on one host, with a new data directory. With a join string of the lost cluster, client strings stay valid.
    /// A node that is already restored ignores this flag
    #[arg(long, value_name = "FILE|DIR|URL")]
    pub restore: Option<String>,
    /// Restore the last state that was saved up to this time: 14:03, -10m or an ISO time [default: the newest]
    #[arg(long, value_name = "TIME", requires = "restore", allow_hyphen_values = true, value_parser = crate::time::wall_ms)]
    pub at: Option<u64>,
    #[command(flatten)]
    pub settings: SettingArgs,
    /// Stop when stdin is closed. With this option, the process also ends if its parent crashes.
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
    /// Rotate this file when it is full. Stderr must append to it.
    #[arg(long, value_name = "FILE", hide = true)]
    pub rotate_log: Option<PathBuf>,
    #[command(flatten)]
    pub hidden: daemon::HiddenFlags,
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
    let is_json = config.settings.log_format == "json";
    log::choose_json(is_json);
    // A container or a service manager mixes stdout into the log.
    let output = Output { json: output.json || is_json };
    let filter = start_log(&config.settings.log)?;
    let key = encryption::node_key(&config.settings)?;
    let restore = match &args.restore {
        // The node ignores the files, and they may be gone.
        Some(location) if was_restored(&config.settings.data_dir) => Some(CheckpointSource::open(location)?),
        Some(location) => Some(to_restore(location, args.at, key.as_deref(), output).await?),
        None => None,
    };
    // Create the receiver before a thread reads stdin, because stdin may close at once. A receiver that is created
    // later would miss the stop command.
    let (orders, received) = watch::channel(Orders::default());
    let orders = Arc::new(orders);
    if args.exit_with_parent {
        // A paused node must wake up to see the end of its stdin.
        folkmoot_system::signals::continue_after_parent();
        let orders = orders.clone();
        // Use a plain thread: a blocking read of stdin inside the runtime would keep the runtime from ending.
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
            orders.send_modify(|orders| orders.stop = true);
        });
    }
    tokio::spawn(reap_orphans());
    let signals = tokio::spawn(handle_signals(Signals::listen()?, args.settings, filter, orders));
    let on_ready = move |ready: &Ready, node: &Node| {
        // This task is older than the node, because a signal can arrive during the start.
        node.data().supervisor().spawn("signals", TaskLifetime::UntilNodeStops, async { _ = signals.await });
        announce(ready, node, output);
    };
    let ended = daemon::run(config, key, restore, args.hidden, on_ready, received).await;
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
    // Under a service manager, stdout is the log, which must not get the secret.
    if let Some(link) =
        folkmoot_system::private::login_link(api).filter(|_| output.stdout_is_terminal() && !output.json)
    {
        let _ = output.line(format!("To open the dashboard, use this secret link: {link}"));
    }
    if api.starts_with("https://") && !output.json {
        let _ = output.line("To connect a client from another host, run here: folkmoot token create NAME --role read");
    }
    if !output.json && running.keys().has_key() {
        tokio::spawn(tell_how_to_join(running.clone(), output));
    }
}

/// Prints the join string only on a terminal. Under a service manager, stdout is the log.
async fn tell_how_to_join(node: Node, output: Output) {
    if !output.stdout_is_terminal() {
        return output.say("To add a host, run `folkmoot invite` on a member. It prints the string for --join.");
    }
    wait_for_open_address(node.data(), Duration::from_secs(1)).await;
    let Ok(string) = node.keys().invite() else { return };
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

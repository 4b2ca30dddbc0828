//! Starts the nodes, and watches them until Ctrl-C.

use std::io::IsTerminal;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use folkmoot_terminal::signals::{Signals, end_at_signal_in_container};
use rustix::process::{Signal, getpid, kill_process};
use serde_json::json;
use tokio::time::sleep;

use super::control::{self, Control};
use super::request::ControlRequest;
use super::screen::{Members, Screen};
use super::settings::{CheckSetting, NODES_MAX, check_names, node_flags};
use super::temporary::Temporary;
use crate::driver::{Driver, NodeState, node_name};
use crate::processes::{Guests, Plan};

/// Run a cluster on this machine, and cause faults in it.
///
/// One node creates the cluster, and the others join it. The table appears when the nodes have a quorum. In
/// another terminal, the commands below then cut, kill or slow the nodes. None of them needs root.
///
/// Ctrl-C stops all nodes. They also stop when this command is killed. If a node ends by itself, the others continue.
/// The command prints the last messages of that node. If the node failed, the command later exits with code 1. The data
/// stays in --dir. To reuse the data, start the cluster with the same --dir. The nodes ignore the FOLKMOOT_ variables.
/// Give them settings with --set. Your program can also bring its own node: see `folkmoot cluster invite`.
///
/// Each node serves a dashboard. To see it, open the address in the column API in a browser. For other commands, give
/// that address with --api, or in $FOLKMOOT_API.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot cluster --nodes 3
  folkmoot cluster --nodes 5 --dir ./five --base-port 7200
  folkmoot cluster --names server,ada,bob,cy --set ada,bob,cy:vote=off
  folkmoot --json cluster --nodes 3  # one line of JSON with the nodes' URLs, then one per change
  folkmoot cluster cut node-3        # in another terminal
  folkmoot cluster heal")]
pub struct ClusterArgs {
    #[command(subcommand)]
    request: Option<ControlRequest>,
    /// The number of nodes [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
    nodes: Option<u8>,
    /// The names of the nodes, with commas between them [default: node-1, node-2 and so on]
    #[arg(long, value_name = "NAMES", value_delimiter = ',', conflicts_with = "nodes")]
    names: Vec<String>,
    /// A setting of `folkmoot run` for all nodes, or for those before the colon. Repeat it for further settings
    #[arg(long = "set", value_name = "[NODES:]KEY=VALUE")]
    settings: Vec<String>,
    /// The directory for data and logs. Without it, a new cluster uses a temporary one and removes it at the end.
    /// If several clusters run, it tells a subcommand which one you mean
    #[arg(long, global = true)]
    dir: Option<PathBuf>,
    /// Node i (from 0) serves its API on P + 2i and listens for peers on P + 2i + 1 [default: free ports]
    #[arg(long, value_name = "P")]
    base_port: Option<u16>,
    /// The store of the nodes
    #[arg(long, value_parser = ["sled", "redb", "memory"])]
    store: Option<String>,
    /// Stop when stdin is closed, so that the cluster ends with its parent
    #[arg(long, hide = true)]
    exit_with_parent: bool,
}

pub async fn cluster(args: ClusterArgs, check_setting: CheckSetting, output: Output) -> Result<(), Error> {
    let Some(request) = &args.request else { return run(plan(&args, check_setting)?, args, output).await };
    let command = request.name();
    let describes_nodes = args.nodes.is_some() || !args.names.is_empty() || !args.settings.is_empty();
    if describes_nodes || args.base_port.is_some() || args.store.is_some() {
        let advice = "leave out --nodes, --names, --set, --base-port and --store, and choose the cluster with --dir";
        return Err(Error::Usage(format!("`cluster {command}` acts on a running cluster: {advice}")));
    }
    end_at_signal_in_container()?;
    let reply = control::send(args.dir.as_deref(), request).await?;
    let mut json = json!(reply);
    json["command"] = command.into();
    output.either(&json, || reply.message.clone())
}

/// The plan has no directory yet, so that a mistake in the arguments leaves none behind.
fn plan(args: &ClusterArgs, check_setting: CheckSetting) -> Result<Plan, Error> {
    let mut names = args.names.clone();
    if names.is_empty() {
        names.extend((0..args.nodes.unwrap_or(3).into()).map(node_name));
    }
    check_names(&names)?;
    let plan = Plan {
        node_flags: node_flags(&names, &args.settings, check_setting)?,
        names,
        base_port: args.base_port,
        store: args.store.clone(),
        host_report: true,
        guests: Guests::ByName,
        ..Plan::default()
    };
    // The founder votes, whatever its settings say.
    let Some(founder) = (0..plan.names.len()).find(|node| plan.may_vote(*node)) else {
        let advice = "give at least one node neither `vote=off` nor `ephemeral=on`";
        return Err(Error::Usage(format!("no node may vote, so the cluster would have no quorum: {advice}")));
    };
    Ok(Plan { founder, ..plan })
}

async fn run(plan: Plan, args: ClusterArgs, output: Output) -> Result<(), Error> {
    let (dir, _temporary) = directory(args.dir)?;
    // A request that comes during the start waits in the socket.
    let control = Control::bind(&dir).await?;
    output.say(format!("starting {} nodes, data in {}", plan.names.len(), dir.display()));
    let plan = Plan { dir, ..plan };
    let mut signals = Signals::listen()?;
    if args.exit_with_parent {
        // A blocking read of stdin inside the runtime would keep the runtime from ending.
        std::thread::spawn(|| {
            let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
            kill_process(getpid(), Signal::TERM)
        });
    }
    let driver = tokio::select! {
        started = start(plan) => started?,
        // Dropping the other future kills the nodes that already run.
        () = signals.end() => return Err(Error::Failed(String::from("stopped before all nodes were up"))),
    };
    let api = driver.node(0)?.ready.api;
    // The link has a secret, which must not get into a log.
    let link = folkmoot_system::private::login_link(&api).filter(|_| std::io::stderr().is_terminal());
    let link = link.unwrap_or_else(|| format!("{api}/"));
    output.say(format!("dashboard: {link} (in a terminal: folkmoot top --api {api})"));
    output.say(format!("to use this cluster in another terminal: export FOLKMOOT_API={api}"));
    let mut failed = Vec::new();
    let watched = tokio::select! {
        watched = watch(&driver, output, &mut failed) => watched,
        never = control.serve(&driver) => match never {},
        never = driver.receive_guests() => match never {},
        () = signals.end() => Ok(()),
    };
    output.say("stopping the nodes; press Ctrl-C again to kill them");
    let stopped = tokio::select! {
        stopped = driver.stop() => stopped,
        () = signals.second_interrupt() => Err(Error::Failed(String::from("killed the nodes that had not stopped yet"))),
    };
    watched?;
    match failed.is_empty() {
        true => stopped,
        false => Err(Error::Failed(format!("ended unexpectedly: {}", failed.join(", ")))),
    }
}

async fn start(plan: Plan) -> Result<Driver, Error> {
    let driver = Driver::start(plan).await?;
    let advice =
        "If --dir has the data of an earlier cluster, start as many nodes as it had, or use an empty directory";
    // In the data of an earlier cluster, a guest can be a voter.
    let formed = tokio::select! {
        formed = driver.wait_for_quorum() => formed,
        never = driver.receive_guests() => match never {},
    };
    formed.map_err(|error| Error::Failed(format!("{error}\n{advice}")))?;
    Ok(driver)
}

/// Creates the named directory, or a temporary one.
pub fn directory(named: Option<PathBuf>) -> Result<(PathBuf, Option<Temporary>), Error> {
    if let Some(dir) = named {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .map_err(|error| Error::Failed(format!("cannot create {}: {error}", dir.display())))?;
        folkmoot_node::store::ownership::check_path(&dir).map_err(|error| Error::Node(error.into()))?;
        return Ok((dir, None));
    }
    let temporary = Temporary::create_in(&std::env::temp_dir());
    let temporary =
        temporary.map_err(|error| Error::Failed(format!("cannot create a temporary directory: {error}")))?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}

/// The pause between two updates of the table.
const REFRESH: Duration = Duration::from_millis(500);

/// Shows the cluster until all nodes have ended by themselves. Adds each node that ended with an error to `failed`.
async fn watch(driver: &Driver, output: Output, failed: &mut Vec<String>) -> Result<(), Error> {
    let mut screen = Screen::new(output);
    loop {
        let (rows, guests) = tokio::join!(driver.views(), driver.guest_views());
        for ended in driver.take_ended() {
            let name = ended.name;
            let status = ended.status;
            let log = ended.log;
            screen.say(format!("{name} ended ({status}); the other nodes continue. The end of its log:\n{log}"));
            failed.extend((!status.success()).then(|| format!("{name} ({status})")));
        }
        if rows.iter().all(|(node, _)| node.state == NodeState::Ended) {
            return Ok(());
        }
        screen.show(&Members { nodes: &rows, guests: &guests, links: &driver.links() })?;
        sleep(REFRESH).await;
    }
}

//! `folkmoot cluster`: runs a cluster of node processes on this machine, and shows their state in a live table.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use folkmoot_client::view::{ClusterView, short_digest};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table};
use folkmoot_terminal::signals::Signals;
use serde_json::{Value, json};
use tokio::time::{interval, timeout};

use crate::processes::{LocalCluster, Plan, Process};

/// Run a cluster of node processes on this machine.
///
/// The first node creates the cluster, and the others join it. Ctrl-C stops all nodes. They also stop when this command
/// is killed. If one node ends early, the others continue. The command prints the last messages of that node. If the
/// node failed, the command later exits with code 1. The data stays in --dir. To reuse the data, start the cluster with
/// the same --dir. The nodes ignore the FOLKMOOT_ variables. For nodes with your own settings, use `folkmoot run`.
///
/// Each node serves a dashboard. To see it, open the address in the column API in a browser.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot cluster --nodes 3
  folkmoot cluster --nodes 5 --dir ./five --base-port 7200 --chaos
  folkmoot --json cluster --nodes 3  # one line of JSON with the nodes' URLs, then one per change")]
pub struct ClusterArgs {
    /// The number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=32))]
    nodes: u8,
    /// The directory for data and logs [default: a temporary directory, removed at the end]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Node i (from 0) serves its API on P + 2i and listens for peers on P + 2i + 1 [default: free ports]
    #[arg(long, value_name = "P")]
    base_port: Option<u16>,
    /// The store of the nodes
    #[arg(long, value_parser = ["sled", "redb", "memory"])]
    store: Option<String>,
    /// Serve /v1/chaos on each node, so that tests can cut connections
    #[arg(long)]
    chaos: bool,
}

pub async fn cluster(args: ClusterArgs, output: Output) -> Result<(), Error> {
    let (dir, _temporary) = directory(args.dir)?;
    let plan = Plan {
        names: (1..=args.nodes).map(|n| format!("node-{n}")).collect(),
        dir,
        base_port: args.base_port,
        store: args.store,
        chaos: args.chaos,
        host_report: true,
        ..Plan::default()
    };
    output.say(format!("starting {} nodes, data in {}", args.nodes, plan.dir.display()));
    let mut signals = Signals::listen()?;
    let mut cluster = tokio::select! {
        started = LocalCluster::start(&plan) => started?,
        // Dropping the other future kills the nodes that already run.
        () = signals.end() => return Err(Error::Failed(String::from("stopped before all nodes were up"))),
    };
    if let Some(first) = cluster.processes.first() {
        output.say(format!("dashboard: {0}/ (in a terminal: folkmoot top --api {0})", first.ready.api));
    }
    let watched = watch(&mut cluster, &mut signals, output).await;
    output.say("stopping the nodes; press Ctrl-C again to kill them");
    let stopped = tokio::select! {
        stopped = cluster.stop() => stopped,
        () = signals.second_interrupt() => return Err(Error::Failed(String::from("killed the nodes that had not stopped yet"))),
    };
    let failed = watched?;
    match failed.is_empty() {
        true => stopped,
        false => Err(Error::Failed(format!("ended unexpectedly: {}", failed.join(", ")))),
    }
}

/// Creates the named directory, or a temporary one. Dropping the returned `TempDir` removes the temporary directory.
pub fn directory(named: Option<PathBuf>) -> Result<(PathBuf, Option<tempfile::TempDir>), Error> {
    if let Some(dir) = named {
        std::fs::create_dir_all(&dir)
            .map_err(|error| Error::Failed(format!("cannot create {}: {error}", dir.display())))?;
        return Ok((dir, None));
    }
    let temporary = tempfile::Builder::new().prefix("folkmoot-").tempdir();
    let temporary =
        temporary.map_err(|error| Error::Failed(format!("cannot create a temporary directory: {error}")))?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}

/// The interval between two updates of the table. If stdout is not a terminal, the table is printed only after a
/// change, or after `QUIET_MAX` without output.
const REFRESH: Duration = Duration::from_millis(500);
const QUIET_MAX: Duration = Duration::from_secs(10);
const VIEW_TIMEOUT: Duration = Duration::from_secs(2);

/// Shows the cluster until a signal comes, or until no node runs. Returns the nodes that ended with an error, and how
/// they ended.
async fn watch(cluster: &mut LocalCluster, signals: &mut Signals, output: Output) -> Result<Vec<String>, Error> {
    let mut screen = Screen { output, lines_drawn: 0, last: None };
    let mut tick = interval(REFRESH);
    let mut failed = Vec::new();
    loop {
        tokio::select! {
            () = signals.end() => return Ok(failed),
            _ = tick.tick() => {}
        }
        for process in cluster.processes.iter_mut().filter(|process| process.runs()) {
            if let Some((status, words)) = process.ended() {
                screen.say(&format!(
                    "{} ended ({status}); the other nodes continue. The end of its log:\n{words}",
                    process.name
                ));
                failed.extend((!status.success()).then(|| format!("{} ({status})", process.name)));
            }
        }
        if !cluster.processes.iter().any(Process::runs) {
            return Ok(failed);
        }
        let mut rows = Vec::new();
        for process in &cluster.processes {
            // Do not ask a process that has ended: another process may use its port now. A node that does not answer in
            // time is shown as `silent`.
            let asked = async || timeout(VIEW_TIMEOUT, process.client.cluster_view()).await.ok()?.ok();
            rows.push((process, if process.runs() { asked().await } else { None }));
        }
        screen.show(&rows)?;
    }
}

/// Shows the table. On a terminal, each table overwrites the previous one. In a file or pipe, tables are appended.
struct Screen {
    output: Output,
    lines_drawn: usize,
    last: Option<(Value, std::time::Instant)>,
}

impl Screen {
    fn show(&mut self, rows: &[(&Process, Option<ClusterView>)]) -> Result<(), Error> {
        if !self.output.json && self.output.stdout_is_terminal() {
            self.lines_drawn =
                self.output.redraw(self.lines_drawn, &Block(format!("{}\nCtrl-C stops all nodes.", table(rows))))?;
            return Ok(());
        }
        let facts = facts(rows);
        let stale = |(last, at): &(Value, std::time::Instant)| *last != facts || at.elapsed() > QUIET_MAX;
        if !self.last.as_ref().is_none_or(stale) {
            return Ok(());
        }
        match self.output.json {
            true => self.output.compact(&facts)?,
            false => self.output.line(Block(table(rows)))?,
        }
        self.last = Some((facts, std::time::Instant::now()));
        Ok(())
    }

    /// Prints a message. The next table is drawn below it.
    fn say(&mut self, text: &str) {
        self.output.say(Block(text.to_owned()));
        self.lines_drawn = 0;
    }
}

/// The state of the nodes as JSON. Any change of this state causes new output. Digests and counts are left out, because
/// they change too often.
fn facts(rows: &[(&Process, Option<ClusterView>)]) -> Value {
    let one = |(process, view): &(&Process, Option<ClusterView>)| {
        json!({
            "name": process.name,
            "node": process.ready.node,
            "api": process.ready.api,
            "pid": process.id(),
            "serves": view.is_some(),
            "alive": view.as_ref().map(ClusterView::alive),
            "partitioned": view.as_ref().map(|view| view.partitioned),
        })
    };
    json!({ "event": "cluster", "nodes": rows.iter().map(one).collect::<Vec<_>>() })
}

fn table(rows: &[(&Process, Option<ClusterView>)]) -> String {
    let mut table = Table::new(["NAME", "API", "STATE", "ALIVE", "DOCUMENTS", "NETWORK", "STATE DIGEST"]);
    for (process, view) in rows {
        let (name, api) = (process.name.as_str(), process.ready.api.as_str());
        let Some(view) = view else {
            table.add_row([name, api, if process.runs() { "silent" } else { "ended" }]);
            continue;
        };
        let network = match view.partitioned {
            true => format!("{} missing", view.unreachable.len()),
            false if view.has_cluster() => "connected".to_owned(),
            false => "none yet".to_owned(),
        };
        let (alive, documents) = (format!("{} of {}", view.alive(), rows.len()), view.documents.to_string());
        table.add_row([name, api, "serves", &alive, &documents, &network, short_digest(&view.state_digest)]);
    }
    let views: Vec<&ClusterView> = rows.iter().filter_map(|(_, view)| view.as_ref()).collect();
    let running = rows.iter().filter(|(process, _)| process.runs()).count();
    let equal = views.len() == running && views.windows(2).all(|pair| pair[0].equals(pair[1]));
    let words = match (equal, running == rows.len()) {
        (true, true) => "All nodes have the same state.",
        (true, false) => "All running nodes have the same state.",
        (false, _) => "The nodes do not have the same state yet.",
    };
    format!("{table}\n{words}")
}

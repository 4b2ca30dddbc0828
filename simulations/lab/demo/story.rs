//! Runs the demo on three real processes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use folkmoot_client::view::{ClusterView, all_equal, short, short_digest};
use folkmoot_client::{Client, Document};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, bytes};
use folkmoot_terminal::signals::{Signals, stopped};
use serde_json::{Map, Value, json};

use crate::cluster::directory;
use crate::demo::acts::STEP_TIMEOUT;
use crate::demo::report::DemoReport;
use crate::demo::script::{ASH, DemoStep, ELM, NAMES, OAK};
use crate::demo::{acts, checks, mistake, script, task};
use crate::driver::{Driver, Fault};
use crate::processes::{Plan, until};

/// Start three nodes, split their network, and watch them heal.
///
/// The command starts three nodes in a temporary directory, and writes to all of them. It cuts one node off, lets it
/// finish a task, writes conflicting values on both sides, and reconnects the node. Then it reports the result of each
/// conflict. The demo takes about 10 s. The exit code is 0 if all nodes end with the same state and all checks pass.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot demo
  folkmoot demo --keep  # keep the nodes running, to try commands on them
  folkmoot demo --json | jq .healed_ms")]
pub struct DemoArgs {
    /// Keep the cluster running at the end, until Ctrl-C
    #[arg(long)]
    keep: bool,
    /// The store of the nodes
    #[arg(long, value_parser = ["sled", "redb", "memory"])]
    store: Option<String>,
}

pub async fn demo(args: DemoArgs, output: Output) -> Result<(), Error> {
    let (dir, temporary) = directory(None)?;
    let mut signals = Signals::listen()?;
    let played = tokio::select! {
        played = play(&args, dir, output) => played,
        // Dropping the future of `play` kills the node processes.
        () = signals.end() => return Err(stopped()),
    };
    let ended = match played {
        Ok((cluster, held)) => {
            if args.keep {
                keep_up(&cluster, output);
                signals.end().await;
            }
            cluster.stop().await?;
            held.then_some(()).ok_or_else(|| Error::Failed(String::from("some checks failed; see the report")))
        }
        Err(error) => Err(error),
    };
    // After a failure, keep the data and the logs.
    if let (Err(_), Some(temporary)) = (&ended, temporary) {
        output.say(format!("the nodes' data and logs are kept in {}", temporary.keep().display()));
    }
    ended
}

/// Returns the cluster, and `true` if all checks passed.
async fn play(args: &DemoArgs, dir: PathBuf, output: Output) -> Result<(Driver, bool), Error> {
    let begin = Instant::now();
    let plan = Plan {
        names: NAMES.map(String::from).to_vec(),
        dir,
        store: args.store.clone(),
        host_report: true,
        ..Plan::default()
    };
    output.say("Starting oak, ash and elm: three processes, each with its own data…");
    let cluster = Driver::start(plan).await?;
    let mut report = DemoReport::new(output);
    meet(&cluster, begin, &mut report).await?;
    write_together(&cluster, &mut report).await?;
    let claim = task::claim(&cluster).await?;
    split(&cluster, &mut report).await?;
    let mut of_task = task::finish(&cluster, claim).await?;
    write_apart(&cluster, &mut report).await?;
    heal(&cluster, &mut report).await?;
    of_task.extend(task::check_result(&cluster).await?);
    let found = checks::all(&cluster.clients()).await?;
    report.tell_checks("checks", "The result on every node", &found)?;
    report.tell_checks("task", "A task on the side that was cut off", &of_task)?;
    let title = "A conflict: list it, resolve it with a policy, find it in the ledger, undo the decision";
    report.tell_checks("conflict", title, &acts::settle_conflict(&cluster).await?)?;
    report.tell_checks("vm", "A VM on the side that was cut off", &acts::move_vm(&cluster).await?)?;
    report.tell_checks("restore", "A wrong bulk update is undone", &mistake::undo_bulk_update(&cluster).await?)?;
    let held = report.end(begin.elapsed().as_secs_f64())?;
    Ok((cluster, held))
}

/// Waits until all nodes are connected, and every node has the metrics of every host.
async fn meet(cluster: &Driver, begin: Instant, report: &mut DemoReport) -> Result<(), Error> {
    cluster.wait_joined(STEP_TIMEOUT).await?;
    let mut nodes = Vec::new();
    let mut lines = String::new();
    for member in cluster.nodes() {
        let name = &member.name;
        let node = &member.ready.node;
        let api = &member.ready.api;
        let mut figures = Map::new();
        for client in cluster.clients() {
            figures = figures_of(&client, name).await?;
        }
        lines += &format!("\n  {name}  {}  {api}  {}", short(node), in_words(&figures));
        nodes.push(json!({ "name": name, "node": node, "api": api, "figures": figures }));
    }
    let start_ms = millis(begin.elapsed());
    let text = format!("\nThree nodes, up in {:.1} s{lines}", start_ms / 1e3);
    report.tell(json!({ "nodes": nodes, "start_ms": start_ms }), text)
}

/// Waits until this node has the metrics of a host, and returns them.
async fn figures_of(client: &Client, name: &str) -> Result<Map<String, Value>, Error> {
    let path = format!("/v1/docs/workers/{name}");
    until("a host's figures", STEP_TIMEOUT, async || match client.read::<Document>(&path).await {
        Ok(document) => Ok(Some(document.fields)),
        Err(error) if error.status() == Some(404) => Ok(None),
        Err(error) => Err(error.into()),
    })
    .await
}

/// Formats the most important metrics of a host on one line.
fn in_words(figures: &Map<String, Value>) -> String {
    let number = |key: &str| figures.get(key).and_then(Value::as_f64);
    let mut words = Vec::new();
    words.extend(number("cpu_percent").map(|percent| format!("cpu {percent:.0} %")));
    if let (Some(used), Some(total)) = (number("memory_used_bytes"), number("memory_total_bytes")) {
        words.push(format!("memory {:.1} of {:.1} GB", used / 1e9, total / 1e9));
    }
    words.extend(number("load_1m").map(|load| format!("load {load:.2}")));
    words.join(", ")
}

async fn write_together(cluster: &Driver, report: &mut DemoReport) -> Result<(), Error> {
    let steps = script::together();
    let (act, _) = write(cluster, &steps, "all nodes", all_equal).await?;
    let mut lines = format!(
        "\nBefore the partition: {} writes. All three nodes are equal after {}",
        act["writes"],
        ms(&act["settled_ms"])
    );
    lines.extend(steps.iter().map(|step| format!("\n  {}  {}", NAMES[step.node], step.words)));
    report.tell(json!({ "together": act }), lines)
}

/// The pause between two steps. It ensures that the later write wins. Hybrid clocks count milliseconds, so concurrent
/// writes within one millisecond would be ordered by replica instead.
const STEP_PAUSE: Duration = Duration::from_millis(5);

/// Runs the steps in order, and waits until the connected nodes have the same data. Returns the JSON for the report,
/// and the views of the nodes.
async fn write(
    cluster: &Driver,
    steps: &[DemoStep],
    on: &str,
    settled: fn(&[ClusterView]) -> bool,
) -> Result<(Value, Vec<ClusterView>), Error> {
    let start = Instant::now();
    for step in steps {
        step.play(&cluster.node(step.node)?.client).await?;
        tokio::time::sleep(STEP_PAUSE).await;
    }
    let write_ms = millis(start.elapsed());
    let (settled, views) = cluster.wait_until(&format!("equal digests on {on}"), STEP_TIMEOUT, settled).await?;
    let writes: u64 = steps.iter().map(DemoStep::writes).sum();
    let steps: Vec<Value> = steps.iter().map(|step| json!({ "node": NAMES[step.node], "wrote": step.words })).collect();
    Ok((json!({ "writes": writes, "steps": steps, "write_ms": write_ms, "settled_ms": millis(settled) }), views))
}

/// Cuts elm off, and waits until all nodes have noticed.
async fn split(cluster: &Driver, report: &mut DemoReport) -> Result<(), Error> {
    let start = Instant::now();
    cluster.apply(&Fault::partition(&[vec![OAK, ASH], vec![ELM]])).await?;
    let all_say_so = |views: &[ClusterView]| views.iter().all(|view| view.partitioned);
    cluster.wait_until("all nodes detect the partition", STEP_TIMEOUT, all_say_so).await?;
    let noticed = json!({ "noticed_ms": millis(start.elapsed()) });
    let text =
        format!("\nPartition: oak and ash | elm. All three nodes detected it within {}", ms(&noticed["noticed_ms"]));
    report.tell(noticed, text)
}

/// The width of the column for oak and ash, in characters.
const LEFT_WIDTH: usize = 54;

async fn write_apart(cluster: &Driver, report: &mut DemoReport) -> Result<(), Error> {
    let steps = script::apart();
    let settled = |views: &[ClusterView]| views[OAK].equals(&views[ASH]);
    let (act, views) = write(cluster, &steps, "oak and ash", settled).await?;
    if views[OAK].equals(&views[ELM]) {
        return Err(Error::Failed(String::from(
            "elm received the writes of the other side: the partition did not work",
        )));
    }
    let mut lines = format!("\nDuring the partition: {} more writes, on both sides", act["writes"]);
    for DemoStep { node, words, .. } in &steps {
        let wrote = format!("{}  {words}", NAMES[*node]);
        let (left, right) = if *node == ELM { (String::new(), format!(" {wrote}")) } else { (wrote, String::new()) };
        lines += &format!("\n  {left:LEFT_WIDTH$}|{right}");
    }
    lines += "\n  State digests:";
    let digests: Vec<&str> = views.iter().map(|view| view.state_digest.as_str()).collect();
    lines.extend(NAMES.iter().zip(&digests).map(|(name, digest)| format!("  {name} {}", short_digest(digest))));
    report.tell(json!({ "apart": act, "digests_apart": digests }), lines)
}

async fn heal(cluster: &Driver, report: &mut DemoReport) -> Result<(), Error> {
    let before = cluster.bytes_sent(0).await?.unwrap_or(0);
    let start = Instant::now();
    cluster.apply(&Fault::Heal).await?;
    let (_, views) = cluster.wait_equal(STEP_TIMEOUT).await?;
    let healed = json!({
        "healed_ms": millis(start.elapsed()),
        "healed_bytes": cluster.bytes_sent(before).await?,
        "clock_digests": views.iter().map(|view| &view.clock_digest).collect::<Vec<_>>(),
        "state_digests": views.iter().map(|view| &view.state_digest).collect::<Vec<_>>(),
    });
    let sent = healed["healed_bytes"].as_u64().map(|count| format!(", {} sent", bytes(count)));
    let clock = short_digest(&views[OAK].clock_digest);
    let state = short_digest(&views[OAK].state_digest);
    let took = ms(&healed["healed_ms"]);
    let sent = sent.unwrap_or_default();
    let text = format!(
        "\nAfter the partition: all three nodes are equal after {took}{sent}\n  Digests: clock {clock}, state \
         {state}"
    );
    report.tell(healed, text)?;
    let whole = |views: &[ClusterView]| views.iter().all(|view| !view.partitioned);
    cluster.wait_until("all nodes reach each other again", STEP_TIMEOUT, whole).await.map(drop)
}

fn keep_up(cluster: &Driver, output: Output) {
    output.say(Block("\nThe nodes stay up; Ctrl-C stops them. Try:".to_owned()));
    for member in cluster.nodes() {
        output.say(format!("  folkmoot status --api {}", member.ready.api));
    }
    let first = cluster.node(OAK).map(|node| node.ready.api).unwrap_or_default();
    output.say(format!("  folkmoot get vms/vm-07 --api {first}"));
    output.say(format!("  folkmoot watch --api {first}"));
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Formats a duration that is given in milliseconds.
fn ms(figure: &Value) -> String {
    match figure.as_f64().unwrap_or(0.0) {
        ms if ms < 1_000.0 => format!("{ms:.0} ms"),
        ms => format!("{:.2} s", ms / 1e3),
    }
}

//! The order of the parts, their goals, and the page.

use std::time::Duration;

use clap::Args;
use folkmoot_lab::cluster::directory;
use folkmoot_lab::driver::{Driver, node_name};
use folkmoot_lab::processes::Plan;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use super::targets::{self, TargetRow, row, row_by_ids};
use super::{alone, cluster, metrics, recovery, updates};
use crate::client::Ids;
use crate::measurement::Target::{AtLeast, AtMost};
use crate::measurement::median;
use crate::page::Page;
use crate::run::{Run, RunArgs};
use crate::scratch::settle;

/// Measure the main figures, and show each beside its goal.
///
/// The nodes have the default settings. The command writes headline.md. It takes about six minutes, and needs a quiet
/// machine. A missed goal does not change the exit code.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench headline --out results")]
pub struct HeadlineArgs {
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct HeadlineSizes {
    /// The documents that both sides of a partition write.
    pub contested: usize,
    /// The documents of a node that writes checkpoints, or is restored.
    pub documents: usize,
    /// The requests for one median.
    pub samples: usize,
    /// The time for one rate.
    pub length: Duration,
    /// A rate is the median of this many rounds. The recovery is the worst of as many.
    pub rounds: u32,
}

impl HeadlineSizes {
    const FULL: Self =
        Self { contested: 10_000, documents: 100_000, samples: 500, length: Duration::from_secs(10), rounds: 3 };
    const TINY: Self =
        Self { contested: 20, documents: 100, samples: 5, length: Duration::from_millis(200), rounds: 1 };
}

pub async fn headline(args: &HeadlineArgs, output: Output) -> Result<(), Error> {
    let mut page = Page::new(&args.run.out, "headline", "The main figures")?;
    let run = Run::new(&args.run, output)?;
    let sizes = if run.tiny { HeadlineSizes::TINY } else { HeadlineSizes::FULL };
    let mut rows = Vec::new();
    run.measure(measure(&run, sizes, &mut rows)).await;
    run.introduce(&mut page, "headline");
    targets::write(&mut page, &rows);
    explain(&mut page, sizes);
    run.finish(&page, &rows)
}

async fn measure(run: &Run, sizes: HeadlineSizes, rows: &mut Vec<TargetRow>) {
    run.say("three idle nodes…");
    let Some(three) = run.keep("three nodes", start(run, "three", 3, &[]).await) else { return };
    let [processor, memory] = each(run.keep("the idle nodes", cluster::idle(&three, sizes).await));
    run.say("votes, notifications and bytes…");
    let vote = run.keep("the votes", cluster::vote_ms(&three, sizes).await);
    let notification = run.keep("the notifications", cluster::notification_ms(&three, sizes).await);
    let gossip = run.keep("the bytes of gossip", updates::saved_in_gossip(&three, sizes).await);
    let subscribe = |text_bytes| updates::saved_for_subscriber(&three, sizes, text_bytes);
    let partial = run.keep("the updates of large documents", subscribe(updates::TEXT_BYTES).await);
    let small = run.keep("the updates of small documents", subscribe(0).await);
    run.say("checkpoints…");
    let compression = run.keep("the compression", cluster::saved_by_compression(&three, sizes).await);
    let checkpoints = run.keep("the checkpoints", cluster::checkpoints(&three, sizes).await);
    run.keep("three nodes", three.stop().await);
    run.say("conflicts and merges…");
    let heals =
        by_ids(sizes, async |turn: String, ids: Ids| heal(run, sizes, &format!("heal-{turn}"), ids).await).await;
    let [detected, resolved, hold, merged] = each_by_ids(run.keep("the conflicts and merges", heals));
    run.say("the loss of all hosts…");
    let [outage, lost] = each(run.keep("the recovery", recovery::worst(run, sizes).await));
    run.say("one node…");
    let cached = run.keep("the cached reads", alone::cached_reads(run, sizes).await);
    let batches = by_ids(sizes, async |turn: String, ids: Ids| {
        alone::batched_writes(run, sizes, &format!("batches-{turn}"), ids).await.map(|rate| [rate])
    });
    let [batched] = each_by_ids(run.keep("the batches", batches.await));
    let metrics = run.keep("the metrics", metrics::share(run, sizes.documents as u64, sizes.length / 2).await);
    rows.extend([
        row_by_ids("conflicts detected", detected, "/s", AtLeast(10_000.0)),
        row_by_ids("conflicts resolved", resolved, "/s", AtLeast(1_000.0)),
        row_by_ids("longest hold of the lock in a heal", hold, "ms", AtMost(10.0)),
        row_by_ids("CRDT merges", merged, "/s", AtLeast(5_000.0)),
        row("a vote", vote, "ms", AtMost(100.0)),
        row("a notification", notification, "ms", AtMost(100.0)),
        row("checkpoints", checkpoints, "/s", AtLeast(100.0)),
        row("recovery", outage, "s", AtMost(30.0)),
        row("writes lost with all hosts", lost, "s", AtMost(1.0)),
        row("cached reads", cached, "/s", AtLeast(100_000.0)),
        row_by_ids("batched writes", batched, "/s", AtLeast(50_000.0)),
        row("saved by compression", compression, "%", AtLeast(50.0)),
        row("payload saved by partial updates", partial, "%", AtLeast(80.0))
            .beside("for a small document", small)
            .beside("in gossip", gossip),
        row("processor time of an idle node", processor, "% of a core", AtMost(2.0)),
        row("memory of an idle node", memory, "MB", AtMost(45.0)),
        row("cost of the metrics", metrics, "%", AtMost(1.0)),
    ]);
}

fn each<const N: usize>(figures: Option<[f64; N]>) -> [Option<f64>; N] {
    figures.map_or([None; N], |figures| figures.map(Some))
}

/// The medians of `N` figures, each with random and with ascending ids. The two kinds take turns. `measure` gets a new
/// name for each turn.
async fn by_ids<const N: usize>(
    sizes: HeadlineSizes,
    measure: impl AsyncFn(String, Ids) -> Result<[f64; N], Error>,
) -> Result<[[f64; 2]; N], Error> {
    let mut rounds = [Vec::new(), Vec::new()];
    for round in 0..sizes.rounds {
        for (ids, figures) in [Ids::Random, Ids::Ascending].into_iter().zip(&mut rounds) {
            figures.push(measure(format!("{ids:?}-{round}"), ids).await?);
        }
    }
    let of = |figures: &Vec<[f64; N]>, index: usize| median(figures.iter().map(|round| round[index]).collect());
    Ok(std::array::from_fn(|index| rounds.each_ref().map(|figures| of(figures, index))))
}

fn each_by_ids<const N: usize>(figures: Option<[[f64; 2]; N]>) -> [[Option<f64>; 2]; N] {
    figures.map_or([[None; 2]; N], |figures| figures.map(|pair| pair.map(Some)))
}

/// The figures of [`cluster::conflicts`], and then that of [`cluster::merges`], on three new nodes.
async fn heal(run: &Run, sizes: HeadlineSizes, name: &str, ids: Ids) -> Result<[f64; 4], Error> {
    let three = start(run, name, 3, &[]).await?;
    settle();
    let [detected, resolved, hold] = cluster::conflicts(&three, sizes, ids).await?;
    let merged = cluster::merges(&three, sizes, ids).await?;
    three.stop().await?;
    Ok([detected, resolved, hold, merged])
}

/// Starts a cluster with the default settings and these flags, and waits for its voters.
pub(super) async fn start(run: &Run, name: &str, nodes: usize, flags: &[String]) -> Result<Driver, Error> {
    let names = (0..nodes).map(node_name).collect();
    let dir = directory(Some(run.dir().join(name)))?.0;
    let cluster =
        Driver::start(Plan { names, dir, host_report: true, flags: flags.to_vec(), ..Plan::default() }).await?;
    cluster.wait_for_quorum().await?;
    Ok(cluster)
}

fn explain(page: &mut Page, HeadlineSizes { contested, documents, samples, rounds, .. }: HeadlineSizes) {
    page.paragraph(&format!(
        "Unless a line says otherwise, a client sends requests over HTTP to three nodes on loopback. Each rate, and \
         the hold of the lock, is the median of {rounds} rounds. Conflicts, merges and batches use random ids. \
         Many other benchmarks use ascending ids, which are easier for a store, so the last column has that figure too."
    ));
    page.list(&[
        format!(
            "**Conflicts.** Both sides of a partition write {contested} documents. The time begins with the heal, and \
             ends when a node has listed all conflicts. Then 64 clients resolve them, each with a request of its own. \
             **The hold of the lock** is the longest on any node until the conflicts are listed. If a node had a \
             longer one before the heal, its figure is an upper bound."
        ),
        "**Merges.** Both sides increment as many counters. The time ends when all nodes are equal.".to_owned(),
        format!(
            "**A vote** grants a new lock. **A notification** counts from a write request to its event at another \
             node. Both are medians of {samples}."
        ),
        format!(
            "**Checkpoints.** A node has over {documents} documents. A client writes one, asks for a checkpoint, and \
             repeats this. Each checkpoint is verified."
        ),
        format!(
            "**Recovery.** Three nodes with {documents} documents ship to a directory, and are killed during writes. \
             The time ends when a restored node has taken a write. The loss is the age of the oldest lost write. Both \
             are the worst of {rounds}."
        ),
        "**Cached reads** are hits in the cache of an embedded node, on one thread. **Batched writes** create \
         documents of 100 bytes on a single node, from 8 clients."
            .to_owned(),
        "**Compression** counts the frames over 1 KiB, while batches create documents that resemble VMs.".to_owned(),
        format!(
            "**A partial update** changes one of the 20 fields of such a document, which also has a text of {} KiB. \
             The payload is what a subscriber receives on a WebSocket with `deltas`, compared with one without. The \
             larger the document, the more a delta saves. A small document has only the 20 fields: it is below 1 KiB, \
             and so comes whole. In gossip, the bytes of its update are compared with those of its creation.",
            updates::TEXT_BYTES >> 10
        ),
        "**The memory** is resident, and includes the program.".to_owned(),
        "**The metrics** are a share of the processor time of one busy node. It has history and checkpoints off, which \
         makes this share larger."
            .to_owned(),
    ]);
}

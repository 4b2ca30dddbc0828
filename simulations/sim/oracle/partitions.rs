//! All nodes report the same partitions. If the scenario plans a partition, the nodes must report it. The report lists
//! the members of each side and the documents that both sides wrote.

use std::collections::BTreeSet;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::partition::observation::NAMES_MAX;
use folkmoot_fleet::partitions::{Partition, partitions};

use super::ledger::Ledger;
use super::{Verdict, differing, wrong};

/// A planned cut that is the only fault of its run.
#[derive(Debug)]
pub struct Cut {
    pub from_us: u64,
    pub until_us: u64,
    /// The wall clock at the beginning of the run, ms.
    pub epoch_ms: u64,
    pub sides: Vec<BTreeSet<NodeId>>,
}

/// The margins at the start and at the end of the cut, µs. The check ignores writes within these margins. Early writes
/// may have spread before some nodes were cut off. Late writes may reach their own side only after the cut has ended.
const MARGIN_US: (u64, u64) = (1_000_000, 2_500_000);
/// Nodes notice a cut at different times, and their clocks differ. The reported times may be wrong by this much, ms.
const BLUR_MS: u64 = 2_500;

/// Checks that all nodes report the same partitions.
pub fn check_alike<'a>(replicas: impl Iterator<Item = &'a Replica>) -> Verdict {
    match differing(replicas.map(partitions)) {
        Some((first, other)) => {
            wrong("partitions", format!("the reports of two nodes differ: {first:?} and {other:?}"))
        }
        None => Ok(()),
    }
}

/// Checks the report of a node against the planned cut.
pub fn check_planned(cut: &Cut, replica: &Replica, ledger: &Ledger) -> Verdict {
    let reported = partitions(replica);
    let sides: BTreeSet<BTreeSet<String>> =
        cut.sides.iter().map(|side| side.iter().map(NodeId::to_string).collect()).collect();
    let has = |partition: &&Partition| {
        let found = partition.sides.iter().map(|side| side.members.iter().cloned().collect::<BTreeSet<_>>());
        found.collect::<BTreeSet<_>>() == sides
    };
    let Some(partition) = reported.iter().find(has) else {
        return wrong("partitions", format!("no report has the sides {sides:?}: {reported:?}"));
    };
    let from_ms = cut.epoch_ms + cut.from_us / 1_000;
    let until_ms = cut.epoch_ms + cut.until_us / 1_000;
    if partition.from_ms.abs_diff(from_ms) > BLUR_MS || partition.until_ms + BLUR_MS < until_ms {
        return wrong(
            "partitions",
            format!("the partition lasted from {from_ms} to {until_ms} ms, but the report is {partition:?}"),
        );
    }
    if !partition.complete {
        return wrong("partitions", format!("all nodes are back, but the report is incomplete: {partition:?}"));
    }
    if let Some([a, b]) = unreported_loss(partition).filter(|_| !replica.membership().uses_tree()) {
        return wrong("partitions", format!("neither {a} nor {b} reports the loss of their link: {partition:?}"));
    }
    let both = written_on_both_sides(cut, ledger);
    let named: BTreeSet<&str> = partition.diverged.names.iter().map(String::as_str).collect();
    let missing = both.iter().find(|name| !named.contains(name.as_str()));
    match missing.filter(|_| (partition.diverged.count as usize) < NAMES_MAX) {
        Some(name) => {
            wrong("partitions", format!("{name} was written on both sides, but is missing in the report {partition:?}"))
        }
        None => Ok(()),
    }
}

/// Finds two nodes on different sides of which neither has lost the other. A full mesh has no such pair.
fn unreported_loss(partition: &Partition) -> Option<[&String; 2]> {
    let has_lost = |by: &String, of: &String| {
        let own = partition.observations.iter().filter(|observation| observation.observer == *by);
        own.flat_map(|observation| &observation.lost).any(|lost| lost.node == *of)
    };
    let (first, others) = partition.sides.split_first()?;
    let across = others.iter().flat_map(|side| &side.members);
    let mut pairs = across.flat_map(|b| first.members.iter().map(move |a| [a, b]));
    pairs.find(|[a, b]| !has_lost(a, b) && !has_lost(b, a))
}

/// Returns the documents that every side wrote during the cut. Superseded values do not count.
fn written_on_both_sides(cut: &Cut, ledger: &Ledger) -> BTreeSet<String> {
    let during = (cut.from_us + MARGIN_US.0)..cut.until_us.saturating_sub(MARGIN_US.1);
    let mut of_sides = cut.sides.iter().map(|side| {
        let written =
            ledger.standing().filter(|(writer, op)| side.contains(&writer.node) && during.contains(&op.at_us));
        written.filter_map(|(_, op)| Some(op.cell.split_once(' ')?.0.to_owned())).collect::<BTreeSet<_>>()
    });
    let first = of_sides.next().unwrap_or_default();
    let both = of_sides.fold(first, |both, side| both.intersection(&side).cloned().collect());
    let is_unreported = |name: &str| ["members/", "partitions/", "mailboxes/"].iter().any(|it| name.starts_with(it));
    both.into_iter().filter(|name| !is_unreported(name)).collect()
}

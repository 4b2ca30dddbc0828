//! Builds a report for each network partition. The report shows the nodes on each side and the duration of the
//! partition. It also lists the affected writes and work, and the resolution of each conflict.
//!
//! | | |
//! |---|---|
//! | [`reports`] | combines the observations of many nodes |
//! | `sides` | finds out which nodes were on which side |
//! | [`conflicts`] | finds the places where the sides made conflicting writes |
//! | [`resolution`] | describes how a conflict between the sides was resolved |
//! | [`evidence`] | records the attempts and the leases that a partition may have harmed |
//! | [`findings`] | lists those of one partition |
//! | `overruled` | lists the values that the type `lww` has overruled |
//!
//! Each node writes an *observation* of the members that it lost, once it reaches them again: see
//! [`engine::partition`](folkmoot_core::engine::partition).
//!
//! A report is computed at each read. Its inputs are all replicated: the observations, the conflicts, the notes on
//! conflicts, the evidence, and the names of the members. The computation uses no clock, no failure detector and no
//! ledger. So nodes with the same data print exactly the same report.

pub mod conflicts;
pub mod evidence;
pub mod findings;
mod overruled;
pub(crate) mod reports;
pub(crate) mod resolution;
mod sides;

use folkmoot_core::engine::Replica;
use folkmoot_core::engine::partition::observations;
pub use reports::{Counted, ObservationSummary, Partition, combine_observations};
pub use resolution::PartitionConflict;
pub use sides::{OneWay, Side};

use crate::host::Host;

/// Builds the reports from all observations that this node has, without their [details](with_details). The oldest
/// partition comes first.
pub fn partitions(replica: &Replica) -> Vec<Partition> {
    let mut partitions = combine_observations(&observations(replica.documents()));
    for partition in &mut partitions {
        reports::set_names(partition, |node| Some(replica.members().get(node)?.name.clone()));
        partition.conflicts = resolution::reports(&partition.examples, replica);
        let repeated = partition.examples.len() - partition.conflicts.len();
        partition.conflict_count -= repeated as u64;
    }
    partitions
}

/// Adds the findings and the overruled values to a report.
pub fn with_details<H: Host>(host: &H, partition: Partition) -> Partition {
    Partition {
        findings: findings::summarize(host, &partition),
        overruled_values: host.read_replica(|replica| overruled::overruled_values(replica, &partition)),
        ..partition
    }
}

//! Computes the medians over all rounds. Each figure gets one row per service.

use folkmoot_terminal::output::{Block, Table};
use serde::Serialize;

use crate::measurement::{Measurement, median, round};

/// A row of the table.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Row {
    pub figure: String,
    /// The number of voters.
    pub nodes: usize,
    pub service: &'static str,
    /// The median over all rounds. For a latency, this is the median of the rounds' medians.
    pub value: f64,
    pub unit: &'static str,
    /// Each round has a 99th percentile. This is the median of these percentiles.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p99: Option<f64>,
    pub samples: u64,
    /// The median time, divided by the median time of one sync of the disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub of_sync: Option<f64>,
    /// The time that Folkmoot takes, divided by the time that the service of this row takes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub folkmoot_takes: Option<f64>,
}

/// The figures of all rounds. Each entry has the number of voters, the name of the service, and the figure.
#[derive(Debug, Default)]
pub struct Rounds(Vec<(usize, &'static str, Measurement)>);

/// The service name that the table shows for the disk sync.
pub const DISK: &str = "disk";
pub const OURS: &str = "folkmoot";
pub const SYNC: &str = "4 KiB written and synced";

impl Rounds {
    pub fn add(&mut self, nodes: usize, service: &'static str, figure: Measurement) {
        self.0.push((nodes, service, figure));
    }

    /// The figures of one measurement, one for each round.
    fn of<'a>(&'a self, nodes: usize, service: &'a str, name: &'a str) -> impl Iterator<Item = &'a Measurement> {
        let is_it =
            move |known: &&(usize, &str, Measurement)| (known.0, known.1, &*known.2.name) == (nodes, service, name);
        self.0.iter().filter(is_it).map(|(_, _, figure)| figure)
    }

    /// Makes a row for each measurement. Rows of the same figure are adjacent. The figures keep the order in which they
    /// were first measured.
    pub fn rows(&self) -> Vec<Row> {
        let mut rows: Vec<Row> = Vec::new();
        for (nodes, service, Measurement { name, unit, p99, .. }) in &self.0 {
            if rows.iter().any(|row| (row.nodes, row.service, &row.figure) == (*nodes, *service, name)) {
                continue;
            }
            let value =
                |service: &str, name: &str| median(self.of(*nodes, service, name).map(|figure| figure.value).collect());
            // The ratio is NaN if the other measurement is missing.
            let ratio = |wanted: bool, ratio: f64| Some(ratio).filter(|ratio| wanted && !ratio.is_nan());
            let (this, ours, is_time) = (value(service, name), value(OURS, name), *unit != "/s");
            rows.push(Row {
                figure: name.clone(),
                nodes: *nodes,
                service,
                value: this,
                unit,
                p99: p99.map(|_| median(self.of(*nodes, service, name).filter_map(|figure| figure.p99).collect())),
                samples: self.of(*nodes, service, name).map(|figure| figure.samples).sum(),
                // Only lock requests are compared with a disk sync. The time of a vote includes other delays.
                of_sync: ratio(is_time && name.starts_with("lock "), this / value(DISK, SYNC)),
                folkmoot_takes: ratio(*service != OURS, if is_time { ours / this } else { this / ours }),
            });
        }
        rows.sort_by_key(|row| (row.nodes, self.0.iter().position(|(_, _, figure)| figure.name == row.figure)));
        rows
    }
}

pub fn table(rows: &[Row]) -> Block {
    let mut table =
        Table::new(["FIGURE", "NODES", "SERVICE", "VALUE", "UNIT", "P99", "SYNCS", "FOLKMOOT TAKES", "SAMPLES"]);
    for row in rows {
        let times = |ratio: Option<f64>| ratio.map(|ratio| format!("{} ×", round(ratio))).unwrap_or_default();
        table.add_row([
            row.figure.clone(),
            row.nodes.to_string(),
            row.service.to_owned(),
            round(row.value),
            row.unit.to_owned(),
            row.p99.map(round).unwrap_or_default(),
            times(row.of_sync),
            times(row.folkmoot_takes),
            row.samples.to_string(),
        ]);
    }
    table.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(name: &str, value: f64) -> Measurement {
        Measurement { p99: Some(value * 3.0), ..Measurement::once(name, value, "ms p50") }
    }

    fn rate(name: &str, value: f64) -> Measurement {
        Measurement::once(name, value, "/s")
    }

    #[test]
    fn rows_show_medians_and_ratios_to_the_disk_sync_and_to_etcd() {
        let mut rounds = Rounds::default();
        for factor in [1.0, 50.0, 2.0] {
            rounds.add(3, DISK, time(SYNC, 0.5 * factor));
            rounds.add(3, OURS, time("lock acquire", 2.0 * factor));
            rounds.add(3, OURS, rate("ballots", 1_000.0));
            rounds.add(3, "etcd", time("lock acquire", 1.0 * factor));
            rounds.add(3, "etcd", rate("ballots", 500.0));
            rounds.add(5, OURS, time("lock acquire", 9.0));
        }
        let rows = rounds.rows();
        let figures: Vec<_> = rows.iter().map(|row| (row.figure.as_str(), row.nodes, row.service, row.value)).collect();
        assert_eq!(
            figures,
            [
                (SYNC, 3, DISK, 1.0),
                ("lock acquire", 3, OURS, 4.0),
                ("lock acquire", 3, "etcd", 2.0),
                ("ballots", 3, OURS, 1_000.0),
                ("ballots", 3, "etcd", 500.0),
                ("lock acquire", 5, OURS, 9.0),
            ]
        );
        let beside: Vec<_> = rows.iter().map(|row| (row.of_sync, row.folkmoot_takes)).collect();
        let none = (None, None);
        assert_eq!(
            beside,
            [none, (Some(4.0), None), (Some(2.0), Some(2.0)), none, (None, Some(0.5)), none],
            "twice as long for a lock, and half as long for a ballot"
        );
        assert_eq!((rows[1].p99, rows[1].samples), (Some(12.0), 3));
    }
}

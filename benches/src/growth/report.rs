//! The tables and plots of the page.

use folkmoot_core::engine::Limits;
use folkmoot_terminal::exit::Error;
use serde::Serialize;

use super::nodes::NodeCosts;
use crate::core::CellCosts;
use crate::page::Page;
use crate::plot::{Axis, Lines, short};

#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub cells: Vec<CellCosts>,
    pub nodes: Vec<NodeCosts>,
}

/// The name of a line, and its value for one size.
type Line<T> = (&'static str, fn(&T) -> f64);

/// One plot. Each of its lines is also a row of the table.
struct Topic<T: 'static> {
    id: &'static str,
    title: &'static str,
    unit: &'static str,
    lines: &'static [Line<T>],
}

const CELL_TOPICS: [Topic<CellCosts>; 4] = [
    Topic {
        id: "requests",
        title: "Time of a read or a write",
        unit: "µs",
        lines: &[
            ("read one field", |it| it.read_field_ns / 1e3),
            ("read a document as JSON", |it| it.read_json_ns / 1e3),
            ("write one field", |it| it.write_ns / 1e3),
        ],
    },
    Topic {
        id: "memory",
        title: "Memory of the state",
        unit: "MB",
        lines: &[
            ("memory, as the process grows", |it| it.allocated_bytes / 1e6),
            ("memory, as the node reports it", |it| it.reported_bytes / 1e6),
        ],
    },
    Topic {
        id: "recovery",
        title: "Time of a restart or a catch-up",
        unit: "ms",
        lines: &[
            ("restart with sled", |it| it.restart_sled_s * 1e3),
            ("restart with redb", |it| it.restart_redb_s * 1e3),
            ("catch-up", |it| it.catch_up_ms),
        ],
    },
    Topic {
        id: "catch-up",
        title: "Traffic of a catch-up",
        unit: "bytes",
        lines: &[("sent for each cell that differs", |it| it.catch_up_bytes / it.differ as f64)],
    },
];

const NODE_TOPICS: [Topic<NodeCosts>; 5] = [
    Topic {
        id: "delay",
        title: "Time from a write until another node has it",
        unit: "ms",
        lines: &[
            ("delay, median", |it| it.p50_ms),
            ("delay, p99", |it| it.p99_ms),
            ("longest delay until all nodes have a write", |it| it.max_ms),
        ],
    },
    Topic {
        id: "messages",
        title: "Messages for one write, in the whole cluster",
        unit: "messages",
        lines: &[
            ("sent for one write", |it| it.messages_per_write),
            ("minimum: one for each other node", |it| it.nodes as f64 - 1.0),
        ],
    },
    Topic {
        id: "bytes",
        title: "Bytes for one write",
        unit: "bytes",
        lines: &[
            ("one write, whole cluster", |it| it.bytes_per_write),
            ("one write, for each other node", |it| it.bytes_per_write / (it.nodes as f64 - 1.0)),
        ],
    },
    Topic {
        id: "control",
        title: "Traffic of one node that carries no write",
        unit: "KB/s",
        lines: &[("other traffic of one node", |it| it.control_bytes_per_node_s / 1e3)],
    },
    Topic {
        id: "node-memory",
        title: "Memory of the simulator for one node",
        unit: "MB",
        lines: &[("memory for one node", |it| it.bytes_per_node / 1e6)],
    },
];

impl Report {
    pub fn write(&self, page: &mut Page) -> Result<(), Error> {
        if let Some(largest) = self.cells.last() {
            page.heading("More data");
            page.paragraph(&format!(
                "A cell is one field of a document. Each document has 20 fields with short texts. Reads and writes \
                 choose random documents, and call the core in the same process. A write has the durability `memory`. \
                 A restart reads files that the operating system has cached. In the catch-up, {} cells differ between \
                 two replicas, and their link has no delay. Each restart and each catch-up was measured once. \
                 A small state partly fits into memory that the process already has.",
                largest.differ
            ));
            section(page, "cells", &self.cells, |it| it.cells, &CELL_TOPICS)?;
        }
        if !self.nodes.is_empty() {
            page.heading("More nodes");
            page.paragraph(&format!(
                "The simulator runs the real core of each node in virtual time, so the delays include no CPU time. \
                 Each link has a delay of 1 to 10 ms. Clients make 50 small writes per second for one second. Each \
                 size ran once, without faults. Up to {} nodes, each node has a link to every other. Larger clusters \
                 relay writes along trees. The figures for one write count only the messages that carry it. All other \
                 messages, such as heartbeats and acknowledgements, count as other traffic. The bytes do not include \
                 encryption and TCP. The memory is that of the simulator, not of a real node. It includes the \
                 simulated disk, and the copies that the checks of the simulator keep.",
                Limits::default().mesh_members
            ));
            section(page, "nodes", &self.nodes, |it| it.nodes, &NODE_TOPICS)?;
        }
        Ok(())
    }
}

fn section<T>(page: &mut Page, x: &str, costs: &[T], size: fn(&T) -> usize, topics: &[Topic<T>]) -> Result<(), Error> {
    let sizes: Vec<String> = costs.iter().map(|it| format!("{} {x}", short(size(it) as f64))).collect();
    let head: Vec<&str> = ["", "unit"].into_iter().chain(sizes.iter().map(String::as_str)).collect();
    let mut rows = Vec::new();
    for topic in topics {
        for (name, value) in topic.lines {
            let values = costs.iter().map(|it| short(value(it)));
            rows.push([*name, topic.unit].map(String::from).into_iter().chain(values).collect());
        }
    }
    page.table(&head, &rows);
    for Topic { id, title, unit, lines } in topics {
        let points = |value: fn(&T) -> f64| costs.iter().map(|it| (size(it) as f64, value(it))).collect::<Vec<_>>();
        let series: Vec<_> = lines.iter().map(|(name, value)| ((*name).to_owned(), points(*value))).collect();
        let values = || series.iter().flat_map(|(_, points)| points).map(|(_, value)| *value);
        let is_wide = values().fold(0.0, f64::max) > 20.0 * values().fold(f64::INFINITY, f64::min);
        let y = if is_wide { Axis::Log(unit) } else { Axis::Linear(unit) };
        page.lines(id, &Lines { title, x: Axis::Log(x), y, series })?;
    }
    Ok(())
}

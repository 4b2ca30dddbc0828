//! The tables of the page.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::Serialize;

use super::client::Figures;
use super::rows::{Figure, Row, Setup, System};
use crate::measurement::{Target, round};
use crate::page::Page;

/// The figures for what one operation costs, and their titles.
const COSTS: [(&str, &str); 5] = [
    ("syncs", "syncs"),
    ("decisions", "decisions"),
    ("lost_ballots", "lost ballots"),
    ("messages", "messages"),
    ("client_ms", "client's CPU, ms"),
];

#[derive(Debug, Default, Serialize)]
pub struct TasksReport {
    /// The program of the nodes, unless it is this one.
    pub program: Option<PathBuf>,
    pub rounds: u32,
    pub round_trip_ms: u32,
    /// Each server and its client library, with their versions.
    pub systems: BTreeSet<String>,
    /// The reason for each system that is missing.
    pub left_out: BTreeSet<String>,
    pub rows: Vec<Compared>,
}

#[derive(Debug, Serialize)]
pub struct Compared {
    pub setup: Setup,
    pub row: Row,
    pub systems: Vec<Measured>,
}

#[derive(Debug, Serialize)]
pub struct Measured {
    pub system: System,
    /// The medians of the rounds.
    pub figures: Figures,
}

impl TasksReport {
    pub fn title(&self, setup: Setup) -> String {
        match setup {
            Setup::OneNode => "One node".to_owned(),
            Setup::Loopback => "Three nodes on loopback".to_owned(),
            Setup::Distant => format!("Three nodes, a round trip of {} ms apart", self.round_trip_ms),
        }
    }

    pub fn write(&self, page: &mut Page) {
        page.paragraph(&format!(
            "The systems are {}. Each figure is the median of {} rounds. A ratio compares Folkmoot with the system \
             beside it. The second table of a section has the costs of one operation, summed over all nodes. The \
             manual's page on performance describes the method.",
            Vec::from_iter(self.systems.iter().cloned()).join(", "),
            self.rounds,
        ));
        if let Some(program) = &self.program {
            page.paragraph(&format!("**The nodes ran another build:** `{}`.", program.display()));
        }
        page.list(&Vec::from_iter(self.left_out.iter().cloned()));
        for rows in self.rows.chunk_by(|one, other| one.setup == other.setup) {
            page.heading(&self.title(rows[0].setup));
            self.write_figures(page, rows);
            write_costs(page, rows);
        }
    }

    fn write_figures(&self, page: &mut Page, rows: &[Compared]) {
        let setup = rows[0].setup;
        let mut head = vec!["case", "figure"];
        head.extend(setup.systems().iter().map(|system| system.name()));
        head.splice(4..4, ["ratio", "target"]);
        let mut lines = Vec::new();
        for compared in rows {
            for Figure { key, unit, target } in compared.row.figures(setup) {
                let values = compared.values(key);
                let ratio = values[0].zip(values[1]).map(|(ours, theirs)| ours / theirs);
                lines.push(line(compared.row, unit, &values, [cell(ratio), verdict(ratio, target, " ×")]));
            }
            if (setup, compared.row) == (Setup::Distant, Row::OneWorker) {
                lines.push(self.round_trips(compared));
            }
        }
        page.table(&head, &lines);
    }

    /// A single worker waits for each round trip of its tasks, and for little else.
    fn round_trips(&self, compared: &Compared) -> Vec<String> {
        let trips = |per_s: f64| 1e3 / per_s / f64::from(self.round_trip_ms);
        let values = Vec::from_iter(compared.values("per_s").into_iter().map(|per_s| per_s.map(trips)));
        let verdict = verdict(values[0].map(f64::round), Some(Target::AtMost(1.0)), ", rounded");
        line(compared.row, "time of a task, in round trips", &values, [String::new(), verdict])
    }
}

impl Compared {
    /// The figure of each system of the setup.
    fn values(&self, key: &str) -> Vec<Option<f64>> {
        let value = |system: &System| self.systems.iter().find(|it| it.system == *system)?.figures.get(key).copied();
        self.setup.systems().iter().map(value).collect()
    }
}

fn write_costs(page: &mut Page, rows: &[Compared]) {
    let head = Vec::from_iter(["case", "system"].into_iter().chain(COSTS.map(|(_, title)| title)));
    let mut lines = Vec::new();
    for compared in rows {
        for Measured { system, figures } in &compared.systems {
            let names = [compared.row.title(), system.name()].map(String::from);
            lines.push(names.into_iter().chain(COSTS.map(|(key, _)| cell(figures.get(key).copied()))).collect());
        }
    }
    page.table(&head, &lines);
}

/// The `comparison` follows the two values that it is about.
fn line(row: Row, unit: &str, values: &[Option<f64>], comparison: [String; 2]) -> Vec<String> {
    let mut line = vec![row.title().to_owned(), unit.to_owned()];
    line.extend(values.iter().copied().map(cell));
    line.splice(4..4, comparison);
    line
}

fn cell(value: Option<f64>) -> String {
    value.map(round).unwrap_or_default()
}

fn verdict(value: Option<f64>, target: Option<Target>, unit: &str) -> String {
    let Some((value, target)) = value.zip(target) else { return String::new() };
    let (sign, bound, is_met) = match target {
        Target::AtLeast(bound) => ("≥", bound, value >= bound),
        Target::AtMost(bound) => ("≤", bound, value <= bound),
    };
    format!("{sign} {bound}{unit}: {}", if is_met { "met" } else { "missed" })
}

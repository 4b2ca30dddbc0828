//! Computes the medians over all rounds, and compares them with the targets of the design.

use std::time::Duration;

use folkmoot_lab::percentile_ms;
use folkmoot_terminal::output::{Block, Table};
use serde::Serialize;

use super::CLIENTS;
use super::load::{KEYS, Protocol, Server};
use crate::measurement::{Measurement, Target, median, round, table};

/// The measurements of all rounds.
#[derive(Debug, Default)]
pub struct Rounds {
    pub appends: Vec<Duration>,
    pub overwrites: Vec<Duration>,
    /// Each entry starts with the index of its server.
    speeds: Vec<(usize, Speed)>,
}

impl Rounds {
    pub fn add(&mut self, server: usize, clients: usize, times: &[Duration], took: Duration) {
        let per_s = times.len() as f64 / took.as_secs_f64();
        let (p50_ms, p99_ms) = (percentile_ms(times, 50), percentile_ms(times, 99));
        self.speeds.push((server, Speed { clients, per_s, p50_ms, p99_ms }));
    }

    pub fn median(&self, server: usize, clients: usize) -> Speed {
        let of = |field: fn(&Speed) -> f64| {
            let rounds = self.speeds.iter().filter(|(index, speed)| (*index, speed.clients) == (server, clients));
            median(rounds.map(|(_, speed)| field(speed)).collect())
        };
        Speed { clients, per_s: of(|s| s.per_s), p50_ms: of(|s| s.p50_ms), p99_ms: of(|s| s.p99_ms) }
    }
}

#[derive(Debug, Clone, Copy, Serialize)]
pub struct Speed {
    clients: usize,
    pub per_s: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
}

#[derive(Debug, Serialize)]
struct Row {
    server: String,
    #[serde(skip)]
    protocol: Protocol,
    /// The medians, in the order of `CLIENTS`.
    speeds: [Speed; 3],
}

#[derive(Debug, Serialize)]
pub struct Report {
    rows: Vec<Row>,
    /// The sync times and the targets.
    figures: Vec<Measurement>,
    notes: Vec<String>,
}

impl Report {
    pub fn new(servers: &[Server], rounds: &Rounds, notes: Vec<String>) -> Self {
        let mut rows = Vec::new();
        for (index, server) in servers.iter().enumerate() {
            let speeds = CLIENTS.map(|clients| rounds.median(index, clients));
            rows.push(Row { server: server.name.clone(), protocol: server.protocol, speeds });
        }
        let append = Measurement::times("sync of an append, 128 bytes", &rounds.appends);
        let targets = targets(&rows, append.value);
        let mut figures = vec![append, Measurement::times("sync of an overwrite, 512 bytes", &rounds.overwrites)];
        figures.extend(targets);
        Self { rows, figures, notes }
    }

    pub fn text(&self) -> Block {
        let mut rates = Table::new(["SERVER", "1 CLIENT", "8 CLIENTS", "64 CLIENTS"]);
        for row in &self.rows {
            let cells = row.speeds.map(|s| format!("{:.0} ({} / {})", s.per_s, round(s.p50_ms), round(s.p99_ms)));
            rates.add_row(std::iter::once(&row.server).chain(&cells));
        }
        let title = format!("Durable writes of 100 bytes to {KEYS} keys: requests/s (median / p99 latency in ms)");
        Block(format!("{title}\n{rates}\n\n{}\n\n{}", table(&self.figures).0, self.notes.join("\n")))
    }
}

fn targets(rows: &[Row], sync_ms: f64) -> Vec<Measurement> {
    let speeds = |protocol: Protocol| rows.iter().find(|row| row.protocol == protocol).map(|row| row.speeds);
    let mut figures = Vec::new();
    for row in rows.iter().filter(|row| row.protocol == Protocol::Folkmoot) {
        let mut add = |name: &str, value: f64, unit: &'static str, target: Target| {
            figures.push(Measurement::once(format!("{}, {name}", row.server), value, unit).with_target(target));
        };
        let [one, _, many] = row.speeds;
        add("1 client: latency minus sync of an append", one.p50_ms - sync_ms, "ms", Target::AtMost(0.1));
        if let Some([redis, ..]) = speeds(Protocol::Redis) {
            add("1 client: latency", one.p50_ms / redis.p50_ms, "× Redis", Target::AtMost(1.5));
        }
        if let Some([.., etcd]) = speeds(Protocol::Etcd) {
            add("64 clients: rate", many.per_s / etcd.per_s, "× etcd", Target::AtLeast(2.5));
        }
    }
    figures
}

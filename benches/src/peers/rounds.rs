//! Measures the systems. They take turns, so that noise affects all of them alike.

use std::time::Duration;

use folkmoot_lab::percentile_ms;
use folkmoot_lab::processes::{allocated_bytes, resident_bytes};
use folkmoot_terminal::exit::Error;
use futures::future::join_all;
use serde::Serialize;

use super::comparisons::{Comparison, Entry};
use super::sync;
use crate::client::{KEYS, Protocol, Server};
use crate::measurement::median;
use crate::run::Run;
use crate::scratch::settle;
use crate::systems::Servers;

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct RoundSizes {
    pub rounds: usize,
    /// The time of one system in one round, for one number of clients.
    pub turn_ms: u64,
    pub keys: u64,
    /// The memory is measured with this many keys.
    pub memory_keys: u64,
    /// A system gets this time to settle before its memory is measured.
    pub rest_ms: u64,
}

impl RoundSizes {
    pub const FULL: Self = Self { rounds: 5, turn_ms: 300, keys: KEYS, memory_keys: 100_000, rest_ms: 3_000 };
    pub const TINY: Self = Self { rounds: 1, turn_ms: 10, keys: 20, memory_keys: 20, rest_ms: 0 };
}

/// The result of a comparison.
#[derive(Debug, Serialize)]
pub struct Compared {
    #[serde(skip)]
    pub comparison: &'static Comparison,
    pub id: &'static str,
    /// The median time to append 128 bytes to a file and sync it, measured between the turns.
    pub sync_ms: f64,
    pub rows: Vec<SystemMedians>,
}

/// The medians over all rounds.
#[derive(Debug, Serialize)]
pub struct SystemMedians {
    #[serde(skip)]
    pub system: Protocol,
    pub label: &'static str,
    pub promise: &'static str,
    pub one: Speed,
    pub many: Option<Speed>,
}

#[derive(Debug, Serialize)]
pub struct Memory {
    #[serde(skip)]
    pub system: Protocol,
    pub name: &'static str,
    pub idle_bytes: u64,
    /// The memory without the program and other mapped files.
    pub idle_allocated_bytes: u64,
    pub filled_bytes: Option<u64>,
}

/// Starts the systems, and writes `keys` keys to each. Leaves out a system that fails.
pub async fn start(run: &Run, systems: &[Protocol], part: &str, nodes: usize, keys: u64) -> Vec<Servers> {
    run.say(&format!("{part}: starting the systems…"));
    let dir = run.dir().join(part.replace(' ', "-"));
    let start = async |system: &Protocol| -> Result<Servers, Error> {
        let servers = Servers::start(*system, nodes, &dir).await?;
        servers.client().fill(keys).await?;
        Ok(servers)
    };
    let started = join_all(systems.iter().map(start)).await;
    settle();
    systems.iter().zip(started).filter_map(|(system, it)| run.keep(&format!("{part}, {}", system.name()), it)).collect()
}

const SYNCS_PER_ROUND: u64 = 100;

/// Leaves out a system that fails in any round.
pub async fn compare(run: &Run, comparison: &'static Comparison, running: &[Servers], sizes: RoundSizes) -> Compared {
    let mut players: Vec<Player> = comparison.entries.iter().filter_map(|it| Player::new(it, running, sizes)).collect();
    for player in &mut players {
        player.has_failed = run.keep(comparison.title, player.client.acquire_locks().await).is_none();
    }
    let mut rounds = Rounds::default();
    let count = players.len();
    let length = Duration::from_millis(sizes.turn_ms);
    for round in 0..sizes.rounds {
        run.say(&format!("{}: round {} of {}", comparison.title, round + 1, sizes.rounds));
        rounds.appends.extend(run.keep("the disk", sync::append(run.dir(), 128, SYNCS_PER_ROUND)).unwrap_or_default());
        for clients in std::iter::once(1).chain(comparison.clients) {
            // Each round begins with a different system.
            for index in (0..count).map(|turn| (round + turn) % count) {
                let player = &mut players[index];
                let turn = match comparison.clients {
                    _ if player.has_failed => continue,
                    Some(_) => player.client.load(clients, length).await,
                    None => player.client.watched(&player.servers.addresses[1..], length).await,
                };
                match run.keep(comparison.title, turn) {
                    Some((times, took)) => rounds.add(index, clients, &times, took),
                    None => player.has_failed = true,
                }
            }
        }
    }
    let row = |(index, player): (usize, &Player)| SystemMedians {
        system: player.entry.system,
        label: player.entry.label,
        promise: player.entry.promise,
        one: rounds.median(index, 1),
        many: comparison.clients.map(|clients| rounds.median(index, clients)),
    };
    let rows = players.iter().enumerate().filter(|(_, player)| !player.has_failed).map(row).collect();
    Compared { comparison, id: comparison.id, sync_ms: percentile_ms(&rounds.appends, 50), rows }
}

/// The measurements of all rounds.
#[derive(Debug, Default)]
struct Rounds {
    appends: Vec<Duration>,
    /// Each entry starts with the index of its server.
    speeds: Vec<(usize, Speed)>,
}

impl Rounds {
    fn add(&mut self, server: usize, clients: usize, times: &[Duration], took: Duration) {
        let per_s = times.len() as f64 / took.as_secs_f64();
        let p50_ms = percentile_ms(times, 50);
        let p99_ms = percentile_ms(times, 99);
        self.speeds.push((server, Speed { clients, per_s, p50_ms, p99_ms }));
    }

    fn median(&self, server: usize, clients: usize) -> Speed {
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

/// A system that takes part in a comparison.
struct Player<'a> {
    entry: &'static Entry,
    servers: &'a Servers,
    client: Server,
    has_failed: bool,
}

impl<'a> Player<'a> {
    fn new(entry: &'static Entry, running: &'a [Servers], sizes: RoundSizes) -> Option<Self> {
        let servers = running.iter().find(|servers| servers.system == entry.system)?;
        let mut client = servers.client();
        // Each value contains the number of its write. A random start makes it differ from the stored value, because
        // a system may skip a write that changes nothing.
        client.request = entry.request;
        client.keys = sizes.keys;
        client.written = rand::random::<u32>().into();
        Some(Self { entry, servers, client, has_failed: false })
    }
}

/// Measures new nodes before and after each key is written once.
pub async fn memory(run: &Run, systems: &[Protocol], sizes: RoundSizes) -> Vec<Memory> {
    let running = start(run, systems, "memory", 1, 0).await;
    let rest = Duration::from_millis(sizes.rest_ms);
    tokio::time::sleep(rest).await;
    let measure = async |servers: &Servers| {
        let system = servers.system;
        let name = servers.system.name();
        let idle_bytes = run.keep("memory", servers.memory(resident_bytes))?;
        let idle_allocated_bytes = run.keep("memory", servers.memory(allocated_bytes))?;
        let filled = run.keep("memory", servers.client().fill(sizes.memory_keys).await);
        tokio::time::sleep(rest).await;
        let filled_bytes = filled.and_then(|()| run.keep("memory", servers.memory(resident_bytes)));
        Some(Memory { system, name, idle_bytes, idle_allocated_bytes, filled_bytes })
    };
    run.say(&format!("memory: writing {} keys to each system…", sizes.memory_keys));
    let rows = join_all(running.iter().map(measure)).await.into_iter().flatten().collect();
    join_all(running.into_iter().map(Servers::kill)).await;
    rows
}

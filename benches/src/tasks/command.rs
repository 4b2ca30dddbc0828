//! Starts the servers of each setup, and lets the systems take turns.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use futures::future::join_all;

use super::client::{Figures, NodeJs, TYPESCRIPT_CLIENT, check_packages};
use super::report::{Compared, Measured, TasksReport};
use super::rows::{Row, Setup, System, Turn, Workload};
use crate::measurement::median;
use crate::page::Page;
use crate::run::{Run, RunArgs};
use crate::scratch::settle;
use crate::systems::{Relays, Servers, version};

/// The tasks of a turn stay until the end of the setup, and the results of one turn must fit into one answer of etcd.
const COUNT_MAX: u64 = 12_000;

/// Compare locks and task queues with those on etcd, and with BullMQ.
///
/// All requests come from JavaScript. The systems take turns, and each turn checks that every task has run exactly
/// once, and that no lock had two holders. The command writes tasks.md. It takes under four minutes, and needs a quiet
/// machine, this checkout, Node, and `.ci/install npm servers bullmq`. A missed target does not change the exit code.
///
/// Stop the command with Ctrl-C: after `kill -9`, the servers of the other systems keep running.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench tasks --out results
  folkmoot-bench tasks --out results --on loopback,distant --only moved-lock,contended-lock
  folkmoot-bench tasks --out before --program old/folkmoot --client old/clients/typescript")]
pub struct TasksArgs {
    #[command(flatten)]
    run: RunArgs,
    /// Use only these setups
    #[arg(long, value_name = "SETUP", value_enum, value_delimiter = ',')]
    on: Vec<Setup>,
    /// Measure only these rows
    #[arg(long, value_name = "ROW", value_enum, value_delimiter = ',')]
    only: Vec<Row>,
    /// Each figure is the median of this many rounds
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// The approximate length of a turn. That of a contended lock is twice as long
    #[arg(long, value_name = "MS", default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..=30_000))]
    turn_ms: u32,
    /// The round trip between two distant nodes
    #[arg(long, value_name = "MS", default_value_t = 20, value_parser = clap::value_parser!(u32).range(2..=200))]
    round_trip_ms: u32,
    /// The program that runs the nodes, to measure another build [default: this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
    /// The folder of the TypeScript client, to measure another version [default: that of this checkout]
    #[arg(long, value_name = "DIR")]
    client: Option<PathBuf>,
}

pub async fn tasks(args: &TasksArgs, output: Output) -> Result<(), Error> {
    let typescript = args.client.as_deref().unwrap_or(Path::new(TYPESCRIPT_CLIENT));
    let missing = |error| Error::Usage(format!("cannot find the client in {}: {error}", typescript.display()));
    let typescript = typescript.canonicalize().map_err(missing)?;
    check_packages(&typescript)?;
    let mut page = Page::new(&args.run.out, "tasks", "Locks and tasks, beside etcd and BullMQ")?;
    let run = Run::new(&args.run, output)?;
    let bench = Bench { args, run: &run, typescript };
    let mut report = TasksReport {
        program: args.program.clone(),
        rounds: bench.rounds(),
        round_trip_ms: args.round_trip_ms,
        ..TasksReport::default()
    };
    run.measure(async {
        for setup in chosen(&args.on) {
            run.keep(&report.title(setup), bench.measure(setup, &mut report).await);
        }
    })
    .await;
    run.introduce(&mut page, "tasks");
    report.write(&mut page);
    run.finish(&page, &report)
}

/// The values that the user has named, or else all. They are in the order of their declaration.
fn chosen<T: ValueEnum + PartialEq>(named: &[T]) -> Vec<T> {
    T::value_variants().iter().filter(|value| named.is_empty() || named.contains(value)).cloned().collect()
}

struct Bench<'a> {
    args: &'a TasksArgs,
    run: &'a Run,
    typescript: PathBuf,
}

impl Bench<'_> {
    fn rounds(&self) -> u32 {
        if self.run.tiny { 1 } else { self.args.rounds }
    }

    async fn measure(&self, setup: Setup, report: &mut TasksReport) -> Result<(), Error> {
        let mut rows = chosen(&self.args.only);
        rows.retain(|row| row.shortest_turn().nodes <= setup.nodes());
        if rows.is_empty() {
            return Ok(());
        }
        let (servers, mut clients) = self.start(setup, report).await?;
        for row in rows {
            self.run.say(&format!("{}: {}", report.title(setup), row.title()));
            let systems = self.compare(row, &mut clients).await?;
            if setup == Setup::Distant {
                self.check_distance(&systems)?;
            }
            report.rows.push(Compared { setup, row, systems });
        }
        drop(clients);
        join_all(servers.into_iter().map(Servers::kill)).await;
        Ok(())
    }

    /// Returns the servers, and a client for each system whose server is installed.
    async fn start(&self, setup: Setup, report: &mut TasksReport) -> Result<(Vec<Servers>, Vec<NodeJs>), Error> {
        let dir = self.run.dir().join(format!("{setup:?}"));
        let round_trip_ms = if setup == Setup::Distant { self.args.round_trip_ms } else { 0 };
        let mut running = Vec::new();
        let mut clients = Vec::new();
        for systems in setup.systems().chunk_by(|one, other| one.server() == other.server()) {
            let server = systems[0].server();
            let version = match version(server).await {
                Ok(version) => version,
                Err(reason) => {
                    self.run.say(&reason);
                    report.left_out.insert(reason);
                    continue;
                }
            };
            let relays = Relays::new(Duration::from_millis(round_trip_ms.into()));
            let servers = Servers::start_apart(server, setup.nodes(), &dir, self.args.program.clone(), relays).await?;
            for system in systems {
                let client = NodeJs::start(*system, &servers.addresses, &self.typescript, &dir).await?;
                report.systems.insert(format!("{} {version} with {}", server.name(), client.library));
                clients.push(client);
            }
            running.push(servers);
        }
        settle();
        Ok((running, clients))
    }

    async fn compare(&self, row: Row, clients: &mut [NodeJs]) -> Result<Vec<Measured>, Error> {
        let shortest = row.shortest_turn();
        let takes_part = |system| system != System::EtcdCombined || shortest.workload == Workload::Tasks;
        let clients = clients.iter_mut().filter(|client| takes_part(client.system));
        let mut turns: Vec<(&mut NodeJs, Vec<Figures>)> = clients.map(|client| (client, Vec::new())).collect();
        // The first round does not count. It warms up, and tells how much fits into a turn.
        let warm_ups = u32::from(!self.run.tiny);
        for _ in 0..warm_ups + self.rounds() {
            for (client, rounds) in &mut turns {
                let turn = rounds.last().map_or(shortest, |last| self.fitted(shortest, last["per_s"]));
                rounds.push(client.take_turn(turn).await?);
            }
        }
        let measured = |(client, rounds): &(&mut NodeJs, Vec<Figures>)| Measured {
            system: client.system,
            figures: medians(&rounds[warm_ups as usize..]),
        };
        Ok(turns.iter().map(measured).collect())
    }

    /// The rates differ a thousandfold, so no count would suit all rows and systems.
    fn fitted(&self, shortest: Turn, per_s: f64) -> Turn {
        let turns = if shortest.workload == Workload::ContendedLock { 2.0 } else { 1.0 };
        let count = (per_s * turns * f64::from(self.args.turn_ms) / 1e3) as u64;
        Turn { count: count.clamp(shortest.count, COUNT_MAX).next_multiple_of(shortest.clients), ..shortest }
    }

    /// Nodes that have found a way around their relays would grant a lock in less than a round trip.
    fn check_distance(&self, systems: &[Measured]) -> Result<(), Error> {
        for Measured { system, figures } in systems {
            if figures.get("median_ms").is_some_and(|ms| *ms < f64::from(self.args.round_trip_ms)) {
                return Err(Error::Failed(format!("the nodes of {} do not use their relays", system.name())));
            }
        }
        Ok(())
    }
}

fn medians(rounds: &[Figures]) -> Figures {
    let keys = rounds.iter().take(1).flat_map(Figures::keys);
    keys.map(|key| (key.clone(), median(rounds.iter().map(|round| round[key]).collect()))).collect()
}

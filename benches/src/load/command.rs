//! `folkmoot-bench load`: finds the maximum rate of writes, holds 80 % of it, and then overloads the nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use folkmoot_lab::driver::Fault;
use folkmoot_lab::processes::until_signal;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use super::generator::{Generator, LoadOutcome, Pace, Phase, READ, REFUSED_WRITE, WRITE};
use super::ledger::Ledger;
use super::nodes::{NODES, Nodes, NodesArgs};
use super::report::{Criterion, LoadReport};
use super::sampler::{CURVE_FILE, LAG, LOG, MEMORY, P50, Sampler};
use crate::command::profile;
use crate::measurement::{Measurement, round};
use crate::plot::{Axis, Lines};

/// Test three nodes under a high load, and under an overload.
///
/// The command finds the maximum rate of durable writes, and measures the latency at lower rates. Then it sends 80 % of
/// the maximum for `--minutes`. Queues and memory must not grow, and the 99th percentile of the latency must stay
/// within 3 times that of unloaded nodes. Then thousands of writers send as fast as they get answers, up to 10 times
/// the maximum. Each write must succeed or be refused clearly, and reads must stay fast. At the end, the command kills
/// all nodes, starts them again, and counts the writes.
///
/// The exit code is 9 if a criterion is missed. Use a release build on an idle machine.
/// docs/internals/performance.md defines the terms.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench load --out load
  folkmoot-bench load --out load --minutes 1 --json
  folkmoot-bench load --out load --dir /var/tmp --program /usr/bin/folkmoot")]
pub struct LoadArgs {
    #[command(flatten)]
    nodes: NodesArgs,
    /// The time at 80 % of the maximum. The other phases together take a little more than half as long
    #[arg(long, value_name = "N", default_value = "10", value_parser = minutes)]
    minutes: Duration,
    /// The number of documents that each node writes in turn
    #[arg(long, value_name = "N", default_value_t = 3_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    documents: u32,
    /// The connections to each node during the overload. The other phases use at most 256
    #[arg(long, value_name = "N", default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=2_000))]
    connections: u32,
}

/// The numbers of writers per node to try. The best rate is the maximum. A node runs 64 writes at once.
const WRITERS: [usize; 3] = [16, 64, 256];
/// The connections to each node in an open loop.
const OPEN_CONNECTIONS: usize = 128;
const UNLOADED_PER_S: f64 = 100.0;
/// Short phases at these shares of the maximum show where the latency begins to rise.
const STEPS_PERCENT: [f64; 4] = [10.0, 20.0, 40.0, 60.0];
const STEADY_PERCENT: f64 = 80.0;
const STEADY: &str = "steady";
const P99_FACTOR_MAX: f64 = 3.0;
const OVERLOAD_FACTOR: f64 = 10.0;
/// A write waits up to 1 s for its turn, and then for the disk. A later answer counts as a hang.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);
/// A person notices a longer delay.
const READ_P99_MS_MAX: f64 = 100.0;
const CREATE_TIME_MAX: Duration = Duration::from_secs(600);

/// Parses a number of minutes, which may have a fraction.
fn minutes(text: &str) -> Result<Duration, String> {
    let minutes = text.parse::<f64>().ok().filter(|minutes| (0.01..=100_000.0).contains(minutes));
    minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0)).ok_or("use a number from 0.01 to 100000".to_owned())
}

pub async fn load(args: &LoadArgs, output: Output) -> Result<(), Error> {
    let report = LoadReport::new(profile(output));
    // If the limit stays too low, a connection fails later and reports the cause.
    let _ = folkmoot_system::files::raise_open_limit(u64::MAX);
    let report = until_signal(async {
        let nodes = Nodes::start(&args.nodes).await?;
        output.say(format!("the first node serves {}", nodes.clients[0].api()));
        let sampler = Sampler::new(&args.nodes.out, args.minutes)?;
        let address = |api: &str| api.trim_start_matches("http://").trim_end_matches('/').to_owned();
        let generator = Generator {
            addresses: nodes.clients.iter().map(|client| address(client.api())).collect(),
            ledger: Arc::new(Ledger::new(args.documents as usize * NODES)),
            recent: sampler.recent.clone(),
        };
        Run { args, output, nodes, sampler, generator, report, curve: Vec::new() }.all_phases().await
    });
    report.await?.finish(&args.nodes.out, output)
}

struct Run<'a> {
    args: &'a LoadArgs,
    output: Output,
    nodes: Nodes,
    sampler: Sampler,
    generator: Generator,
    report: LoadReport,
    /// The rate and the outcome of each open loop.
    curve: Vec<(f64, LoadOutcome)>,
}

impl Run<'_> {
    async fn all_phases(mut self) -> Result<LoadReport, Error> {
        let connections = WRITERS[0].min(self.args.connections as usize);
        self.generator
            .run(Phase { pace: Pace::Closed, connections, length: CREATE_TIME_MAX, has_reads: false })
            .await?;
        self.nodes.wait_equal().await?;
        let maximum = self.maximum().await?;
        let length = self.args.minutes;
        // The unloaded phase comes late, so that the nodes have finished the flushes of the maximum phase.
        for percent in STEPS_PERCENT.into_iter().rev() {
            self.open_loop(&format!("{percent} %"), maximum * percent / 100.0, length / 20).await?;
        }
        let unloaded_ms = self.open_loop("unloaded", UNLOADED_PER_S, length / 10).await?;
        self.steady(maximum * STEADY_PERCENT / 100.0, unloaded_ms).await?;
        self.plot_curve()?;
        self.overload(maximum).await?;
        self.sampler.plot().await?;
        self.verify().await?;
        Ok(self.report)
    }

    async fn phase(
        &mut self,
        name: &str,
        pace: Pace,
        connections: usize,
        length: Duration,
    ) -> Result<LoadOutcome, Error> {
        self.output.say(format!("{name}: {} s…", round(length.as_secs_f64())));
        let connections = connections.min(self.args.connections as usize);
        let running = self.generator.run(Phase { pace, connections, length, has_reads: true });
        self.sampler.during(name, &self.nodes, running).await
    }

    /// The time of a phase includes the time until all nodes have its writes. So a growing backlog lowers the rate.
    async fn maximum(&mut self) -> Result<f64, Error> {
        let mut maximum: f64 = 0.0;
        for writers in WRITERS.into_iter().filter(|n| *n == WRITERS[0] || *n <= self.args.connections as usize) {
            let name = format!("closed loop, {} writers", writers.min(self.args.connections as usize) * NODES);
            let outcome = self.phase(&name, Pace::Closed, writers, self.args.minutes / 20).await?;
            let ended = Instant::now();
            self.nodes.wait_equal().await?;
            let writes = outcome.latencies.of(WRITE).count();
            let took = outcome.took + ended.elapsed();
            let rate = Measurement::rate(format!("{name}: writes"), writes, took);
            maximum = maximum.max(rate.value);
            self.report.figures.push(rate);
            self.add_latencies(&name, &outcome);
        }
        self.report.figures.push(Measurement::once("maximum", maximum, "/s"));
        if maximum > 0.0 {
            Ok(maximum)
        } else {
            Err(Error::Failed("no write succeeded: see the nodes' logs".to_owned()))
        }
    }

    /// Returns the 99th percentile of the writes in ms.
    async fn open_loop(&mut self, name: &str, per_s: f64, length: Duration) -> Result<f64, Error> {
        let outcome = self.phase(name, Pace::Open(per_s), OPEN_CONNECTIONS, length).await?;
        let writes = outcome.latencies.of(WRITE);
        self.report.figures.push(Measurement::rate(
            format!("{name}: writes"),
            writes.count(),
            outcome.took.max(length),
        ));
        self.add_latencies(name, &outcome);
        self.curve.push((per_s, outcome));
        Ok(writes.percentile_ms(99))
    }

    async fn steady(&mut self, per_s: f64, unloaded_ms: f64) -> Result<(), Error> {
        let p99_ms = self.open_loop(STEADY, per_s, self.args.minutes).await?;
        let succeeded = self.curve.last().map_or(0, |(_, outcome)| outcome.latencies.of(WRITE).count());
        let sent = self.curve.last().map_or(0, |(_, outcome)| outcome.writes_sent);
        // The product is rounded down, so the generator may have sent one more.
        let due = sent.max((per_s * self.args.minutes.as_secs_f64()) as u64);
        let factor = p99_ms / unloaded_ms;
        let level = |name, measure, noise| self.sampler.check_level(name, STEADY, measure, noise);
        self.report.criteria.extend([
            Criterion::new("80 %: every write succeeds", succeeded >= due, format!("{succeeded} of {due}")),
            level("80 %: the wait of requests does not grow", P50, unloaded_ms),
            // A node reports its durable ops with a heartbeat, every 0.4 s. Each write has two ops.
            level("80 %: the lag of the nodes does not grow", LAG, per_s * 2.0 * 0.4),
            // The log grows by 8 MiB between two flushes.
            level("80 %: the log does not grow", LOG, 4.0),
            level("80 %: memory does not grow", MEMORY, 0.0),
            Criterion::new(
                format!("80 %: p99 is within {P99_FACTOR_MAX} × of the unloaded one"),
                factor <= P99_FACTOR_MAX,
                format!("{} ms, unloaded {} ms: {factor:.1} ×", round(p99_ms), round(unloaded_ms)),
            ),
        ]);
        Ok(())
    }

    async fn overload(&mut self, maximum: f64) -> Result<(), Error> {
        let per_s = maximum * OVERLOAD_FACTOR;
        let length = self.args.minutes / 10;
        let outcome = self.phase("overload", Pace::Flood(per_s), usize::MAX, length).await?;
        let [writes, refused, reads] = [WRITE, REFUSED_WRITE, READ].map(|kind| outcome.latencies.of(kind));
        let sent = Measurement::rate("overload: writes sent", outcome.writes_sent, length);
        let reached =
            Measurement::once("overload: writes sent, as a multiple of the maximum", sent.value / maximum, "×");
        self.report.figures.extend([
            Measurement::once("overload: writers", (self.args.connections as usize * NODES) as f64, "connections"),
            Measurement::once("overload: writes due", per_s, "/s"),
            sent,
            reached,
            Measurement::rate("overload: writes", writes.count(), outcome.took),
        ]);
        self.add_latencies("overload", &outcome);
        let LoadOutcome { failed_writes, failed_reads, first_failure, .. } = outcome;
        let first = first_failure.map(|failure| format!("; first failure: {failure}")).unwrap_or_default();
        let untested = if refused.count() == 0 { "; so refusals were not tested" } else { "" };
        let slowest = writes.max().max(refused.max());
        let read_ms = reads.percentile_ms(99);
        self.report.criteria.extend([
            Criterion::new(
                format!("overload: each write succeeds or gets `busy` within {} s", ANSWER_TIME_MAX.as_secs()),
                writes.count() > 0 && failed_writes == 0 && slowest <= ANSWER_TIME_MAX,
                format!(
                    "{} succeeded, {} busy{untested}; {failed_writes} unclear; slowest {} ms{first}",
                    writes.count(),
                    refused.count(),
                    slowest.as_millis()
                ),
            ),
            Criterion::new(
                format!("overload: all reads succeed, with a p99 of at most {READ_P99_MS_MAX} ms"),
                failed_reads == 0 && read_ms <= READ_P99_MS_MAX,
                format!("p99 {} ms; {} succeeded, {failed_reads} failed", round(read_ms), reads.count()),
            ),
        ]);
        Ok(())
    }

    async fn verify(&mut self) -> Result<(), Error> {
        let nodes = &self.nodes;
        let ledger = &self.generator.ledger;
        let criteria = &mut self.report.criteria;
        criteria.push(nodes.check_equal("the nodes become equal").await);
        criteria.push(ledger.check("no acknowledged write is lost", &nodes.clients).await);
        for node in 0..NODES {
            nodes.driver.apply(&Fault::Kill(node)).await?;
        }
        for node in 0..NODES {
            nodes.driver.apply(&Fault::Start(node)).await?;
        }
        criteria.push(nodes.check_equal("the nodes become equal after kill -9 of all").await);
        criteria.push(ledger.check("no acknowledged write is lost after kill -9 of all", &nodes.clients).await);
        Ok(())
    }

    fn add_latencies(&mut self, phase: &str, outcome: &LoadOutcome) {
        let figures = outcome.latencies.0.iter().map(|(kind, times)| times.figure(format!("{phase}: one {kind}")));
        self.report.figures.extend(figures);
        // A failed request has no latency, so the times alone would look too good.
        let failed = outcome.failed_writes + outcome.failed_reads;
        let figure = Measurement::once(format!("{phase}: failed"), failed as f64, "requests");
        self.report.figures.extend((failed > 0).then_some(figure));
    }

    fn plot_curve(&mut self) -> Result<(), Error> {
        self.curve.sort_by(|a, b| a.0.total_cmp(&b.0));
        let line = |(kind, percent)| {
            let points = self.curve.iter().map(|(per_s, it)| (*per_s, it.latencies.of(kind).percentile_ms(percent)));
            (format!("{kind} p{percent}"), points.collect())
        };
        let series = [(WRITE, 50), (WRITE, 99), (READ, 50), (READ, 99)].map(line).to_vec();
        Lines { title: "Latency by load", x: Axis::Linear("writes per second"), y: Axis::Log("ms"), series }
            .write(&self.args.nodes.out.join(CURVE_FILE))
    }
}

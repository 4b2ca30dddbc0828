//! Compares the highest rates, and the latencies at one rate. The systems take turns, so that noise affects all alike.

use std::time::Duration;

use folkmoot_terminal::exit::Error;

use super::command::{Bench, CLIENTS};
use super::pauses::PauseProbe;
use crate::client::{Ids, Protocol};
use crate::measurement::{Measurement, Target};

/// The latencies are compared at this share of the lower rate.
const LOAD: f64 = 0.8;

/// One way to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    name: &'static str,
    system: Protocol,
    ids: Ids,
    shares_client: bool,
}

const SEPARATE: Entry =
    Entry { name: "Folkmoot, separate requests", system: Protocol::Folkmoot, ids: Ids::Random, shares_client: false };
const SHARED: Entry = Entry { name: "Folkmoot, one client", shares_client: true, ..SEPARATE };
const ASCENDING: Entry = Entry { name: "Folkmoot, separate requests, ascending ids", ids: Ids::Ascending, ..SEPARATE };
const ETCD: Entry = Entry { name: "etcd, one connection", system: Protocol::Etcd, ..SEPARATE };
const REDIS: Entry = Entry { name: "Redis", system: Protocol::Redis, ..SEPARATE };

/// The figures of one entry.
struct Speed {
    entry: Entry,
    /// The median of all rounds.
    rate: Measurement,
    /// The medians of all rounds.
    latency: Measurement,
    /// The 99th percentile of each round.
    tails: Vec<f64>,
}

pub async fn measure(bench: &Bench<'_>, figures: &mut Vec<Measurement>) -> Result<(), Error> {
    let highest = take_turns(bench, &[SEPARATE, ETCD, SHARED, REDIS, ASCENDING], None).await?;
    figures.extend(highest.iter().flat_map(|speed| [speed.rate.clone(), speed.latency.clone()]));
    let of_rates = |ours, theirs| ratio("writes", &highest, [ours, theirs], |speed| Some(speed.rate.value));
    figures.extend(of_rates(SEPARATE, ETCD).map(|it| it.with_target(Target::AtLeast(1.3))));
    figures.extend(of_rates(SHARED, ETCD).map(|it| it.with_target(Target::AtLeast(2.5))));
    figures.extend(of_rates(SEPARATE, REDIS));

    let compared = [SEPARATE, ETCD];
    let rates = highest.iter().filter(|speed| compared.contains(&speed.entry)).map(|speed| speed.rate.value);
    let even = take_turns(bench, &compared, Some(LOAD * rates.fold(f64::MAX, f64::min))).await?;
    figures.extend(even.iter().map(|speed| speed.latency.clone()));
    let tail = ratio("99th percentile at the same rate", &even, compared, |speed| speed.latency.p99);
    figures.extend(tail);
    figures.extend(worst_tail(&even).map(|it| it.with_target(Target::AtMost(0.5))));
    Ok(())
}

/// Without a `rate`, the clients write as fast as they can.
async fn take_turns(bench: &Bench<'_>, entries: &[Entry], rate: Option<f64>) -> Result<Vec<Speed>, Error> {
    let entries = Vec::from_iter(entries.iter().copied().filter(|entry| bench.systems.contains(&entry.system)));
    let at = rate.map_or("at this rate".to_owned(), |rate| format!("at {rate:.0} writes per second"));
    let mut turns = vec![(Vec::new(), Vec::new()); entries.len()];
    for round in 0..bench.args.rounds as usize {
        // Each round begins with another entry.
        for index in (0..entries.len()).map(|turn| (round + turn) % entries.len()) {
            let Entry { name, system, ids, shares_client } = entries[index];
            let servers = bench.start(system).await?;
            let mut client = servers.creator();
            client.ids = ids;
            client.shares_client = shares_client;
            client.rate = rate;
            let probe = rate.map(|_| PauseProbe::start(bench.dir())).transpose().map_err(cannot_probe)?;
            let (times, took) = client.load(CLIENTS, Duration::from_secs_f64(bench.args.seconds)).await?;
            let pause = probe.map(PauseProbe::finish).transpose().map_err(cannot_probe)?;
            // A system that went on running would do its postponed work in the turn of another one.
            servers.kill().await;
            let writes = Measurement::rate(format!("{name}: writes"), times.len() as u64, took);
            let latency = Measurement::times(format!("{name}: latency {at}"), &times);
            let per_s = writes.value;
            let p99 = latency.p99.unwrap_or_default();
            let mut line = format!("round {}: {name}: {per_s:.0} writes per second, p99 {p99:.1} ms", round + 1);
            line.extend(pause.map(|pause| format!(", longest pause of the machine {} ms", pause.as_millis())));
            bench.output.say(line);
            turns[index].0.push(writes);
            turns[index].1.push(latency);
        }
    }
    let speed = |(entry, (rates, latencies)): (Entry, (Vec<Measurement>, Vec<Measurement>))| {
        let tails = latencies.iter().filter_map(|latency| latency.p99).collect();
        Some(Speed { entry, rate: Measurement::median(&rates)?, latency: Measurement::median(&latencies)?, tails })
    };
    Ok(entries.into_iter().zip(turns).filter_map(speed).collect())
}

/// The first entry's value, divided by that of the second.
fn ratio(what: &str, speeds: &[Speed], pair: [Entry; 2], value: fn(&Speed) -> Option<f64>) -> Option<Measurement> {
    let [ours, theirs] = pair.map(|entry| speeds.iter().find(|speed| speed.entry == entry).and_then(value));
    Some(Measurement::once(format!("{what}: {} / {}", pair[0].name, pair[1].system.name()), ours? / theirs?, "×"))
}

/// The highest ratio of our 99th percentile to etcd's in any round. A median would hide a round with a stall.
fn worst_tail(speeds: &[Speed]) -> Option<Measurement> {
    let [ours, theirs] = [SEPARATE, ETCD].map(|entry| speeds.iter().find(|speed| speed.entry == entry));
    let ratios = ours?.tails.iter().zip(&theirs?.tails).map(|(ours, theirs)| ours / theirs);
    Some(Measurement::once("the same ratio in the worst round", ratios.reduce(f64::max)?, "×"))
}

fn cannot_probe(error: std::io::Error) -> Error {
    Error::Failed(format!("cannot sync a file beside the data of the servers: {error}"))
}

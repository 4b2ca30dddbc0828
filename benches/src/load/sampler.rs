//! Measures the nodes at regular intervals. Writes the samples and their plots during the run, so an interrupted run
//! leaves them too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::Lag;
use folkmoot_lab::driver::node_name;
use folkmoot_lab::processes::{allocated_bytes, disk_bytes, processor_s, sum_of};
use folkmoot_terminal::exit::Error;
use futures::future::join_all;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::latency::Recent;
use super::nodes::{NODES, Nodes};
use super::report::{Criterion, JSON_FILE, TEXT_FILE, cannot_write};
use crate::measurement::{median, round};
use crate::plot::{Axis, Lines};

/// A measured quantity. `key` names it in the samples, and names its plot.
#[derive(Debug, Clone, Copy)]
pub struct LoadMeasure {
    key: &'static str,
    title: &'static str,
    unit: &'static str,
}

pub const MEMORY: LoadMeasure = LoadMeasure { key: "memory", title: "Memory without mapped files", unit: "MB" };
const DISK: LoadMeasure = LoadMeasure { key: "disk", title: "Size of the data directory", unit: "MB" };
pub const LOG: LoadMeasure = LoadMeasure { key: "log", title: "Size of the write-ahead log", unit: "MB" };
pub const LAG: LoadMeasure =
    LoadMeasure { key: "lag", title: "Ops that a node has not reported as durable", unit: "ops" };
pub const P50: LoadMeasure = LoadMeasure { key: "p50", title: "Median latency", unit: "ms" };
const P99: LoadMeasure = LoadMeasure { key: "p99", title: "99th percentile of the latency", unit: "ms" };
const RATE: LoadMeasure = LoadMeasure { key: "rate", title: "Finished operations", unit: "per second" };
const CPU: LoadMeasure = LoadMeasure { key: "cpu", title: "Processor time", unit: "% of one core" };
const MEASURES: [LoadMeasure; 8] = [MEMORY, DISK, LOG, LAG, P50, P99, RATE, CPU];

pub const CURVE_FILE: &str = "latency-by-load.svg";

/// A run of any length has about this many samples. So its plots stay small.
const SAMPLES: u32 = 300;
const INTERVAL_MIN: Duration = Duration::from_millis(200);
const PLOT_EVERY: Duration = Duration::from_secs(60);
/// If a node does not answer within this time, the sample lacks its metrics.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A value has levelled off if it grows by at most this factor, plus an allowance for noise.
const GROWTH_MAX: f64 = 1.1;
/// A third of a phase needs this many values for a reliable median.
const VALUES_MIN: usize = 10;

#[derive(Debug, Clone, Default, Serialize)]
struct Sample {
    at_s: f64,
    phase: String,
    /// For each measure, the value of each node or kind of operation.
    #[serde(flatten)]
    values: BTreeMap<&'static str, BTreeMap<String, f64>>,
}

impl Sample {
    fn set(&mut self, measure: LoadMeasure, series: &str, value: Option<f64>) {
        let rounded = value.map(|value| (series.to_owned(), (value * 1e3).round() / 1e3));
        self.values.entry(measure.key).or_default().extend(rounded);
    }
}

#[derive(Debug)]
pub struct Sampler {
    pub recent: Arc<Recent>,
    samples: Vec<Sample>,
    file: File,
    out: PathBuf,
    interval: Duration,
    start: Instant,
    sampled: Instant,
    plotted: Instant,
    /// The processor time of each process at the last sample.
    processor_s: BTreeMap<u32, f64>,
}

impl Sampler {
    /// `length` is the length of the run's longest phase. Removes the report and the plots of an earlier run, because
    /// they would look like the result of the new samples.
    pub fn new(out: &Path, length: Duration) -> Result<Self, Error> {
        let plots = MEASURES.map(|measure| format!("{}.svg", measure.key));
        for file in plots.iter().map(String::as_str).chain([CURVE_FILE, TEXT_FILE, JSON_FILE]) {
            let _ = fs::remove_file(out.join(file));
        }
        let path = out.join("samples.jsonl");
        let now = Instant::now();
        Ok(Self {
            recent: Arc::default(),
            samples: Vec::new(),
            file: File::create(&path).map_err(|error| cannot_write(&path, &error))?,
            out: out.to_owned(),
            interval: (length / SAMPLES).max(INTERVAL_MIN),
            start: now,
            sampled: now,
            plotted: now,
            processor_s: BTreeMap::new(),
        })
    }

    /// Takes samples until `work` is done. Fails if a node ends by itself.
    pub async fn during<T>(
        &mut self,
        phase: &str,
        nodes: &Nodes,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.recent.lock().0.clear();
        self.sampled = Instant::now();
        self.processor_s = BTreeMap::new();
        let sampling = async {
            loop {
                sleep(self.interval).await;
                self.sample(phase, nodes).await?;
            }
        };
        let result = tokio::select! {
            result = work => result,
            failed = sampling => failed,
        };
        nodes.check_running()?;
        result
    }

    async fn sample(&mut self, phase: &str, nodes: &Nodes) -> Result<(), Error> {
        nodes.check_running()?;
        let at_s = self.start.elapsed().as_millis() as f64 / 1e3;
        let mut sample = Sample { at_s, phase: phase.to_owned(), ..Sample::default() };
        let seconds = std::mem::replace(&mut self.sampled, Instant::now()).elapsed().as_secs_f64();
        for (kind, times) in std::mem::take(&mut self.recent.lock().0) {
            sample.set(RATE, kind, Some(times.count() as f64 / seconds));
            sample.set(P50, kind, Some(times.percentile_ms(50)));
            sample.set(P99, kind, Some(times.percentile_ms(99)));
        }
        sample.set(CPU, "clients", self.cpu_percent(std::process::id(), seconds));
        for (node, pid) in (0..NODES).filter_map(|node| Some((node, nodes.pid(node)?))) {
            sample.set(MEMORY, &node_name(node), allocated_bytes(pid).map(|bytes| bytes as f64 / 1e6));
            sample.set(DISK, &node_name(node), Some(disk_bytes(&nodes.driver.data_dir(node)) as f64 / 1e6));
            sample.set(CPU, &node_name(node), self.cpu_percent(pid, seconds));
        }
        let pages = join_all(nodes.clients.iter().map(|client| timeout(ANSWER_TIMEOUT, client.get("/metrics")))).await;
        for (node, page) in pages.into_iter().enumerate() {
            let Ok(Ok(page)) = page else { continue };
            let bytes = sum_of(&String::from_utf8_lossy(&page.body), "folkmoot_log_bytes");
            sample.set(LOG, &node_name(node), bytes.map(|bytes| bytes as f64 / 1e6));
        }
        if let Ok(Ok(lag)) = timeout(ANSWER_TIMEOUT, nodes.clients[0].read::<Lag>("/v1/lag")).await {
            for member in lag.members {
                sample.set(LAG, &member.name, member.lacks.map(|lacks| lacks.iter().sum::<u64>() as f64));
            }
        }
        let line = serde_json::to_string(&sample).unwrap_or_default() + "\n";
        self.file.write_all(line.as_bytes()).map_err(|error| cannot_write(&self.out.join("samples.jsonl"), &error))?;
        self.samples.push(sample);
        if self.plotted.elapsed() >= PLOT_EVERY {
            self.plot().await?;
        }
        Ok(())
    }

    fn cpu_percent(&mut self, pid: u32, seconds: f64) -> Option<f64> {
        let now_s = processor_s(pid)?;
        Some((now_s - self.processor_s.insert(pid, now_s)?) / seconds * 100.0)
    }

    /// Writes one plot for each measure. Another thread draws them, so that they delay no client.
    pub async fn plot(&mut self) -> Result<(), Error> {
        self.plotted = Instant::now();
        let plots = MEASURES.map(|measure| {
            let title = measure.title;
            let unit = measure.unit;
            let y = if unit == P99.unit { Axis::Log(unit) } else { Axis::Linear(unit) };
            let series = series(&self.samples.iter().collect::<Vec<_>>(), measure);
            (Lines { title, x: Axis::Linear("minutes"), y, series }, self.out.join(format!("{}.svg", measure.key)))
        });
        let drawn = tokio::task::spawn_blocking(move || plots.iter().try_for_each(|(plot, path)| plot.write(path)));
        drawn.await.map_err(|error| Error::Failed(format!("cannot draw the plots: {error}")))?
    }

    /// Evaluates whether a measure levels off during a phase. `noise` is the allowance for noise, in the measure's
    /// unit. The result shows the series that comes nearest to its limit.
    pub fn check_level(&self, criterion: &str, phase: &str, measure: LoadMeasure, noise: f64) -> Criterion {
        let samples: Vec<&Sample> = self.samples.iter().filter(|sample| sample.phase == phase).collect();
        let Growth { series, middle, last, limit } = match worst_growth(&samples, measure, noise) {
            Ok(growth) => growth,
            Err(cause) => return Criterion::new(criterion, false, cause),
        };
        let found = format!("{series}: {} → {} {} (limit {})", round(middle), round(last), measure.unit, round(limit));
        Criterion::new(criterion, last <= limit, found)
    }
}

/// The medians of a series in the middle third and in the last third of a phase. The first third is the warm-up.
#[derive(Debug)]
struct Growth {
    series: String,
    middle: f64,
    last: f64,
    limit: f64,
}

/// Fails if a series of the phase has too few values. For example, a node has stopped answering.
fn worst_growth(samples: &[&Sample], measure: LoadMeasure, noise: f64) -> Result<Growth, String> {
    let growth = |(series, _): (String, _)| {
        let [middle, last] = [1, 2].map(|third| -> Vec<f64> {
            let samples = &samples[samples.len() * third / 3..samples.len() * (third + 1) / 3];
            samples.iter().filter_map(|sample| sample.values.get(measure.key)?.get(&series).copied()).collect()
        });
        if middle.len().min(last.len()) < VALUES_MIN.max(middle.len() / 2) {
            return Err(format!("{series}: too few samples: {}, and then {}", middle.len(), last.len()));
        }
        let middle = median(middle);
        let last = median(last);
        Ok(Growth { series, middle, last, limit: middle * GROWTH_MAX + noise })
    };
    let all = series(samples, measure).into_iter().map(growth).collect::<Result<Vec<_>, String>>()?;
    let worst = all.into_iter().max_by(|a, b| (a.last / a.limit).total_cmp(&(b.last / b.limit)));
    worst.ok_or_else(|| "no samples".to_owned())
}

/// The name of each series, and its points as minutes and values.
fn series(samples: &[&Sample], measure: LoadMeasure) -> Vec<(String, Vec<(f64, f64)>)> {
    let values = || samples.iter().filter_map(|sample| Some((sample.at_s / 60.0, sample.values.get(measure.key)?)));
    let names: BTreeSet<&String> = values().flat_map(|(_, values)| values.keys()).collect();
    let points = |name: &String| values().filter_map(|(at, values)| Some((at, *values.get(name)?))).collect();
    names.into_iter().map(|name| (name.clone(), points(name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels_off(memory: impl Fn(f64) -> Option<f64>) -> bool {
        let sample = |n: u32| {
            let mut sample = Sample::default();
            sample.set(MEMORY, "steady", Some(500.0));
            sample.set(MEMORY, "tested", memory(f64::from(n)));
            sample
        };
        let samples: Vec<Sample> = (0..90).map(sample).collect();
        worst_growth(&samples.iter().collect::<Vec<_>>(), MEMORY, 1.0).is_ok_and(|it| it.last <= it.limit)
    }

    #[test]
    fn a_warm_up_and_a_sawtooth_level_off_but_a_leak_does_not() {
        assert!(levels_off(|n| Some(n.min(30.0))));
        assert!(levels_off(|n| Some(50.0 + n % 10.0)));
        assert!(!levels_off(|n| Some(50.0 + n / 2.0)));
        assert!(!levels_off(|n| (n < 60.0).then_some(50.0)), "the series ends early");
        assert!(!levels_off(|n| (n < 30.0).then_some(50.0)), "the series ends in the warm-up");
        assert!(!levels_off(|n| (n < 62.0).then_some(50.0)), "the last third has only two values");
    }
}

//! The load of the whole machine. If its cores are saturated, nodes miss heartbeats, and raise alerts without a cause.

use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::many;
use sysinfo::System;

use super::journal::Journal;
use crate::plot::{Axis, Lines};

/// Above this share of the cores, in percent, a sample counts as saturated.
const SATURATED: f64 = 90.0;

#[derive(Debug)]
pub struct MachineLoad {
    system: System,
    /// The end of the last sample, in minutes.
    minute: Option<f64>,
    samples: Vec<LoadSample>,
}

#[derive(Debug)]
struct LoadSample {
    minute: f64,
    length_s: f64,
    /// The share of the cores that all programs have used, in percent.
    busy: f64,
}

impl MachineLoad {
    pub fn new() -> Result<Self, Error> {
        let system =
            System::new().map_err(|error| Error::Failed(format!("cannot read the machine's load: {error}")))?;
        Ok(Self { system, minute: None, samples: Vec::new() })
    }

    /// Measures the time since the last call.
    pub fn sample(&mut self, journal: &Journal) {
        self.system.refresh_cpu_usage();
        let minute = journal.minutes();
        if let Some(before) = self.minute.replace(minute) {
            let busy = f64::from(self.system.global_cpu_usage());
            self.samples.push(LoadSample { minute, length_s: 60.0 * (minute - before), busy });
        }
    }

    pub fn summary(&self) -> String {
        let Some(highest) = self.samples.iter().max_by(|a, b| a.busy.total_cmp(&b.busy)) else {
            return "The load of the machine was not measured.".to_owned();
        };
        // A saturated machine takes fewer samples, so each counts by its length.
        let total_s: f64 = self.samples.iter().map(|sample| sample.length_s).sum();
        let mean = |of: fn(f64) -> f64| self.samples.iter().map(|it| of(it.busy) * it.length_s).sum::<f64>() / total_s;
        format!(
            "Load of the machine: on average, {:.0} % of its {} were in use, and {:.0} % in the busiest {:.0} s. It \
             was above {SATURATED} % for {:.0} % of the time.",
            mean(|busy| busy),
            many(self.system.cpus().len() as u64, "core"),
            highest.busy,
            highest.length_s,
            mean(|busy| if busy > SATURATED { 100.0 } else { 0.0 }),
        )
    }

    pub fn plot(&self) -> Lines<'static> {
        let points = self.samples.iter().map(|sample| (sample.minute, sample.busy)).collect();
        let series = vec![("all programs".to_owned(), points)];
        Lines { title: "Load of the machine", x: Axis::Linear("minutes"), y: Axis::Linear("% of the cores"), series }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_counts_by_its_length() {
        let samples = [(30.0, 20.0), (10.0, 100.0)].map(|(length_s, busy)| LoadSample { minute: 0.0, length_s, busy });
        let summary = MachineLoad { samples: samples.into(), ..MachineLoad::new().unwrap() }.summary();
        for part in ["on average, 40 %", "100 % in the busiest 10 s", "above 90 % for 25 % of the time"] {
            assert!(summary.contains(part), "{summary}");
        }
    }
}

//! Gives the driver a partition, a crash and a clock step in turn, and notes their times.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use folkmoot_lab::driver::{Fault as Step, node_name};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use tokio::time::{Instant, sleep, sleep_until};

use crate::load::nodes::{NODES, Nodes};

/// After a fault, the cluster must work again and its alerts must end within this time.
pub const RECOVERY: Duration = Duration::from_secs(30);
/// The clock goes ahead by this time, and back at the end of the fault.
const CLOCK_STEP: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Partition,
    Crash,
    ClockStep,
}

#[derive(Debug, Clone)]
pub struct Fault {
    pub kind: Kind,
    pub node: usize,
    /// Counts from the start of the run.
    pub time: Range<Duration>,
}

impl Fault {
    /// True if `time` overlaps the fault, or the period of length `after` that follows the fault.
    pub fn overlaps(&self, time: &Range<Duration>, after: Duration) -> bool {
        self.time.start <= time.end && time.start <= self.time.end + after
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Kind::Partition => "partition",
            Kind::Crash => "crash",
            Kind::ClockStep => "clock step",
        };
        write!(f, "{kind} of {} at {} s", node_name(self.node), self.time.start.as_secs())
    }
}

/// Causes one fault in the middle third of each period of `every`. Returns after the last one has ended.
pub async fn run(
    nodes: &Nodes,
    start: Instant,
    every: Duration,
    count: u32,
    output: Output,
) -> Result<Vec<Fault>, Error> {
    let mut faults = Vec::new();
    for n in 0..count {
        sleep_until(start + every * n + every / 3).await;
        let round = n as usize / 3;
        let (kind, node, [begin, end]) = match n % 3 {
            0 => {
                let (node, others) = (round % NODES, (1..NODES).map(|next| (round + next) % NODES).collect());
                (Kind::Partition, node, [Step::partition(&[vec![node], others]), Step::Heal])
            }
            1 => {
                // The first node never crashes, because a restart would hide a leak.
                let node = 1 + round % (NODES - 1);
                (Kind::Crash, node, [Step::Kill(node), Step::Start(node)])
            }
            _ => {
                let (node, step_ms) = ((round + 2) % NODES, CLOCK_STEP.min(every / 3).as_millis() as i64);
                (Kind::ClockStep, node, [Step::Clock(node, step_ms), Step::Clock(node, 0)])
            }
        };
        let mut fault = Fault { kind, node, time: start.elapsed()..start.elapsed() };
        output.say(format!("fault {} of {count}: {fault}", n + 1));
        nodes.driver.apply(&begin).await?;
        sleep(every / 3).await;
        nodes.driver.apply(&end).await?;
        fault.time.end = start.elapsed();
        faults.push(fault);
    }
    Ok(faults)
}

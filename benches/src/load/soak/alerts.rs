//! Checks that each fault fires its alerts, and that no alert fires without its fault.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use folkmoot_client::Client;
use folkmoot_contract::{AlertList, AlertState};
use folkmoot_lab::driver::node_name;
use tokio::time::{Instant, sleep};

use super::faults::{Fault, Kind, RECOVERY};
use crate::load::nodes::NODES;
use crate::load::report::Criterion;

/// A node checks its rules at this interval, too.
const POLL: Duration = Duration::from_secs(1);
/// A shorter fault may end before its alerts fire. The slowest alert needs 5 s for a measurement, and then waits 10 s.
pub const FAULT_MIN: Duration = Duration::from_secs(20);
/// `kill -9` can hit between the sending of a write and its sync. The node then reports this event for 15 minutes.
const ROLLED_BACK: (&str, Duration) = ("rolled_back", Duration::from_secs(16 * 60));

/// The answers of the nodes.
#[derive(Debug, Default)]
pub struct Seen {
    answers: u64,
    firing: Vec<Firing>,
}

#[derive(Debug)]
struct Firing {
    at: Duration,
    node: usize,
    kind: String,
}

impl Seen {
    pub async fn poll(&mut self, clients: &[Client], start: Instant) -> Infallible {
        loop {
            for (node, client) in clients.iter().enumerate() {
                let Ok(list) = client.read::<AlertList>("/v1/alerts").await else { continue };
                let firing = list.alerts.into_iter().filter(|alert| alert.state == AlertState::Firing);
                let at = start.elapsed();
                self.firing.extend(firing.map(|alert| Firing { at, node, kind: alert.kind }));
                self.answers += 1;
            }
            sleep(POLL).await;
        }
    }

    pub fn check_fired(&self, faults: &[Fault]) -> Criterion {
        let (missing, due) = self.missing(faults);
        Criterion::without("each fault fires its alerts", &missing, due, "alerts were due")
    }

    pub fn check_silent(&self, faults: &[Fault]) -> Criterion {
        Criterion::without("no alert fires without its fault", &self.unexpected(faults), self.answers, "checks")
    }

    /// Also returns the number of alerts that were due.
    fn missing(&self, faults: &[Fault]) -> (Vec<String>, u64) {
        let (mut missing, mut due) = (Vec::new(), 0);
        for (fault, node) in faults.iter().flat_map(|fault| (0..NODES).map(move |node| (fault, node))) {
            for kind in alerts_of(fault, node) {
                due += 1;
                if !self
                    .firing
                    .iter()
                    .any(|it| (it.node, it.kind.as_str()) == (node, *kind) && it.is_in(fault, RECOVERY))
                {
                    missing.push(format!("{} did not fire {kind} for the {fault}", node_name(node)));
                }
            }
        }
        (missing, due)
    }

    /// Names each kind once for each node.
    fn unexpected(&self, faults: &[Fault]) -> Vec<String> {
        let (mut unexpected, mut named) = (Vec::new(), BTreeSet::new());
        for alert in self.firing.iter().filter(|alert| !faults.iter().any(|fault| alert.is_caused_by(fault))) {
            if named.insert((alert.node, &alert.kind)) {
                unexpected.push(format!("{} fired {} at {} s", node_name(alert.node), alert.kind, alert.at.as_secs()));
            }
        }
        unexpected
    }
}

impl Firing {
    fn is_in(&self, fault: &Fault, after: Duration) -> bool {
        fault.overlaps(&(self.at..self.at), after)
    }

    fn is_caused_by(&self, fault: &Fault) -> bool {
        match self.kind == ROLLED_BACK.0 {
            true => (fault.kind, fault.node) == (Kind::Crash, self.node) && self.is_in(fault, ROLLED_BACK.1),
            false => alerts_of(fault, self.node).contains(&self.kind.as_str()) && self.is_in(fault, RECOVERY),
        }
    }
}

/// The alerts that a node must fire for a fault.
fn alerts_of(fault: &Fault, node: usize) -> &'static [&'static str] {
    match (fault.kind, fault.node == node) {
        (Kind::Partition, true) => &["partition", "voter_lost", "no_quorum"],
        (Kind::Partition | Kind::Crash, false) => &["partition", "voter_lost"],
        (Kind::Crash, true) => &[],
        // This alert fires when the clock steps back.
        (Kind::ClockStep, true) => &["clock_behind"],
        (Kind::ClockStep, false) => &["skewed"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alert_must_come_at_the_right_node_and_time() {
        let seconds = Duration::from_secs;
        let faults = [Fault { kind: Kind::ClockStep, node: 0, time: seconds(100)..seconds(140) }];
        let evaluate = |last: (u64, usize, &str)| {
            let firing = [(141, 0, "clock_behind"), (115, 1, "skewed"), last];
            let firing = firing.map(|(at, node, kind)| Firing { at: seconds(at), node, kind: kind.to_owned() });
            let seen = Seen { answers: 3, firing: firing.into() };
            (seen.missing(&faults).0.len(), seen.unexpected(&faults).len())
        };
        assert_eq!(evaluate((115, 2, "skewed")), (0, 0));
        for wrong in [(99, 2, "skewed"), (171, 2, "skewed"), (115, 0, "skewed"), (115, 2, "rolled_back")] {
            assert_eq!(evaluate(wrong), (1, 1), "{wrong:?}");
        }
    }
}

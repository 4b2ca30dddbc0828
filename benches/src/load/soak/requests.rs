//! Checks that a fault explains each failed request.

use std::ops::Range;
use std::time::Duration;

use super::faults::{Fault, Kind, RECOVERY};
use crate::load::report::Criterion;

/// A fault explains a failed request that began at most this long before the fault. An older request was already stuck.
const RUNNING_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Requests {
    /// Reads and writes of documents. They need only their own node.
    documents: Tally,
    /// Locks, tasks and messages. Any fault may break them.
    others: Tally,
}

#[derive(Debug, Default)]
struct Tally {
    count: u64,
    failed: Vec<Failure>,
}

#[derive(Debug)]
struct Failure {
    node: Option<usize>,
    time: Range<Duration>,
    cause: String,
}

impl Requests {
    /// `node` is set only for a request for a document. `cause` is `None` after a success.
    pub fn add(&mut self, node: Option<usize>, time: Range<Duration>, cause: Option<String>) {
        let tally = if node.is_some() { &mut self.documents } else { &mut self.others };
        tally.count += 1;
        tally.failed.extend(cause.map(|cause| Failure { node, time, cause }));
    }

    pub fn evaluate(&self, faults: &[Fault]) -> [Criterion; 2] {
        [
            self.documents.evaluate("each running node reads and writes documents", faults),
            self.others.evaluate("no other request fails between the faults", faults),
        ]
    }
}

impl Tally {
    fn evaluate(&self, name: &str, faults: &[Fault]) -> Criterion {
        let unexplained = self.failed.iter().filter(|it| !faults.iter().any(|fault| it.is_caused_by(fault)));
        let wrong: Vec<_> = unexplained.map(|it| format!("at {} s: {}", it.time.start.as_secs(), it.cause)).collect();
        Criterion::without(name, &wrong, self.count, &format!("requests, {} failed", self.failed.len()))
    }
}

impl Failure {
    fn is_caused_by(&self, fault: &Fault) -> bool {
        self.node.is_none_or(|node| (fault.kind, fault.node) == (Kind::Crash, node))
            && self.time.start + RUNNING_MAX >= fault.time.start
            && fault.overlaps(&self.time, RECOVERY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_crash_of_its_node_explains_a_failed_write_and_no_fault_explains_an_earlier_hang() {
        let seconds = Duration::from_secs;
        let is_explained = |kind, node, from| {
            let failure = Failure { node, time: seconds(from)..seconds(from + 45), cause: String::new() };
            failure.is_caused_by(&Fault { kind, node: 1, time: seconds(100)..seconds(140) })
        };
        assert!(is_explained(Kind::Crash, Some(1), 110) && is_explained(Kind::Partition, None, 99));
        assert!(!is_explained(Kind::Crash, Some(0), 110) && !is_explained(Kind::Partition, Some(1), 110));
        assert!(!is_explained(Kind::Partition, None, 60) && !is_explained(Kind::Partition, None, 171));
    }
}

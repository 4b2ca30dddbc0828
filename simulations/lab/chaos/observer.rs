//! Looks at the nodes during a run: at their processes, their alerts, their conflicts, and the writes that they accept.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_contract::{AuditQuery, Conflict, ConflictFilter, Time};
use folkmoot_sim::Scenario;
use folkmoot_sim::scenario::Expectation;
use folkmoot_sim::trace::{Entry, What};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::chaos::evidence::Evidence;
use crate::chaos::logs;
use crate::chaos::stage::Stage;
use crate::chaos::timeline::entry;
use crate::chaos::verdict::Verdict;
use crate::driver::NodeInfo;
use crate::processes::sum_of;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The observer tries again later if a node does not answer within this time.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// These requests change nothing, although their method is not GET.
const QUESTIONS: [&str; 7] =
    ["/v1/results", "/v1/chaos/", "/v1/nearest/", "/similar", "/lookup", "/v1/policies/", "/v1/advisor/"];
/// The lab sends these requests itself while it waits for the commands.
const OF_THE_LAB: [&str; 2] = ["route=\"/metrics\"", "route=\"/v1/chaos/"];

#[derive(Debug)]
pub struct Observer<'a> {
    stage: &'a Stage,
    scenario: &'a Scenario,
    start: Instant,
    pub observations: Mutex<Observations>,
}

#[derive(Debug, Default)]
pub struct Observations {
    /// The counters of each process.
    writes: BTreeMap<Option<u32>, u64>,
    detected: BTreeMap<Option<u32>, u64>,
    /// The first conflict that a node listed, with that node and the time in µs.
    pub conflict: Option<(usize, u64, Conflict)>,
    pub alerts: BTreeSet<String>,
    notices: usize,
    unnoticed: Vec<String>,
    deaths: Vec<String>,
    pub entries: Vec<Entry>,
    /// The highest memory use of any node, in KiB.
    pub memory_kib_max: u64,
}

impl<'a> Observer<'a> {
    pub fn new(stage: &'a Stage, scenario: &'a Scenario, start: Instant) -> Self {
        Self { stage, scenario, start, observations: Mutex::default() }
    }

    /// Never returns.
    pub async fn keep_looking(&self) {
        loop {
            self.look().await;
            sleep(LOOK_EVERY).await;
        }
    }

    pub async fn look(&self) {
        let driver = &self.stage.driver;
        let nodes = self.stage.driver.running();
        for ended in driver.take_ended() {
            let text = format!("{} ended unexpectedly ({})", ended.name, ended.status);
            let mut observations = self.observations.lock();
            observations.deaths.push(format!("{text}:\n{}", ended.log.trim_end()));
            observations.entries.push(entry(self.now_us(), ended.node, What::Alert, text));
        }
        for kib in nodes.iter().filter_map(|node| memory_kib(node.pid?)) {
            let mut observations = self.observations.lock();
            observations.memory_kib_max = observations.memory_kib_max.max(kib);
        }
        join_all(nodes.iter().map(|node| timeout(ANSWER_TIMEOUT, self.look_at(node)))).await;
    }

    /// Asks only for what the scenario expects.
    async fn look_at(&self, node: &NodeInfo) {
        let expects = |oracle| self.scenario.expects.iter().any(|expect| expect.oracle == oracle);
        if expects(Expectation::Alert)
            && let Ok(list) = node.client.alerts().list().await
        {
            self.observations
                .lock()
                .alerts
                .extend(list.alerts.into_iter().chain(list.resolved).map(|alert| alert.kind));
        }
        if expects(Expectation::NoConflicts) && self.observations.lock().conflict.is_none() {
            self.read_counters(node).await;
            if let Ok(page) = node.client.conflicts().list(&ConflictFilter::default(), 1).await {
                let found = page.items.into_iter().next();
                let mut observations = self.observations.lock();
                observations.conflict =
                    observations.conflict.take().or(found.map(|it| (node.index, self.now_us(), it)));
            }
        }
    }

    async fn read_counters(&self, node: &NodeInfo) {
        let Ok(answer) = node.client.get("/metrics").await else { return };
        let page = String::from_utf8_lossy(&answer.body);
        let Observations { writes, detected, .. } = &mut *self.observations.lock();
        let conflicts = sum_of(&page, "folkmoot_conflicts_detected_total").unwrap_or(0);
        for (counters, count) in [(writes, accepted_writes(&page)), (detected, conflicts)] {
            // Two answers can overtake each other.
            let counter = counters.entry(node.pid).or_default();
            *counter = count.max(*counter);
        }
    }

    /// The number of writes that the nodes have accepted from clients. A lock or a reservation is a write, too.
    pub async fn count_writes(&self) -> u64 {
        let nodes = self.stage.driver.running();
        join_all(nodes.iter().map(|node| timeout(ANSWER_TIMEOUT, self.read_counters(node)))).await;
        let of_nodes: u64 = self.observations.lock().writes.values().sum();
        of_nodes + self.stage.driver.guest_work().writes
    }

    /// The nodes through which a command's own node has joined, and has got the data of the cluster.
    pub async fn hosts_of_joined_guests(&self) -> BTreeSet<usize> {
        let driver = &self.stage.driver;
        let guests = driver.guest_views().await.into_iter();
        let joined = guests.filter(|(_, view)| view.as_ref().is_some_and(|it| it.has_cluster() && !it.lacks_data));
        joined.map(|(guest, _)| driver.links().host_of(guest.index)).collect()
    }

    /// Rises with each request of a client to this node, also while the request still waits. `None` without an answer.
    pub async fn count_requests(&self, node: &NodeInfo) -> Option<u64> {
        let answer = timeout(ANSWER_TIMEOUT, node.client.get("/metrics")).await.ok()?.ok()?;
        let page = String::from_utf8_lossy(&answer.body);
        let lines = page.lines().filter(|line| !OF_THE_LAB.iter().any(|route| line.contains(route)));
        let answered: u64 = lines.filter_map(|line| sum_of(line, "folkmoot_http_requests_total")).sum();
        Some(answered + logs::count_waits(&self.stage.driver, node.index) as u64)
    }

    /// True if a node has counted a conflict. The conflict may have ended between two looks.
    pub fn has_counted_conflicts(&self) -> bool {
        self.observations.lock().detected.values().any(|count| *count > 0)
    }

    /// The first conflict in the audit of a node. `began` is the start of the run.
    pub async fn audited_conflict(&self, began: Time) -> Option<Evidence> {
        let query = AuditQuery { kind: Some("detected".into()), limit: Some(1), ..AuditQuery::default() };
        for node in self.stage.driver.running() {
            let Ok(page) = node.client.audit().list(&query).await else { continue };
            let Some(record) = page.items.into_iter().next() else { continue };
            let Some(document) = record.document else { continue };
            let at_us = record.at_ms.saturating_sub(began.0.ms()) * 1_000;
            return Some(Evidence::of_ended_conflict(document, record.field.as_deref(), node.index, at_us));
        }
        None
    }

    /// Checks that these nodes have noticed that they are cut off.
    pub async fn check_noticed(&self, nodes: &[usize]) {
        for (node, view) in self.stage.driver.views().await {
            let Some(view) = view.filter(|_| nodes.contains(&node.index)) else { continue };
            let mut observations = self.observations.lock();
            observations.notices += 1;
            if !view.partitioned {
                let text = format!("{} reports that it reaches all members", node.name);
                observations.entries.push(entry(self.now_us(), node.index, What::Alert, &text));
                observations.unnoticed.push(text);
            }
        }
    }

    /// Judges the node processes.
    pub fn verdicts(&self) -> Vec<Verdict> {
        let observations = self.observations.lock();
        let nodes = self.stage.driver.nodes().len();
        let noticed = Verdict::new("a split is noticed", observations.notices, observations.unnoticed.clone());
        let others = [
            Verdict::new("no node ends by itself", nodes, observations.deaths.clone()),
            Verdict::new("no node panics", nodes, self.stage.panics()),
        ];
        (observations.notices > 0).then_some(noticed).into_iter().chain(others).collect()
    }

    fn now_us(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }
}

/// Counts the successful requests that can change something, in the metrics of a node.
fn accepted_writes(page: &str) -> u64 {
    let is_write = |line: &&str| {
        let changes = ["PUT", "POST", "PATCH", "DELETE"].iter().any(|it| line.contains(&format!("method=\"{it}\"")));
        changes && line.contains("status=\"2") && !QUESTIONS.iter().any(|route| line.contains(route))
    };
    page.lines().filter(is_write).filter_map(|line| sum_of(line, "folkmoot_http_requests_total")).sum()
}

/// The peak memory of a process. If the system does not tell it, the largest sample must do.
fn memory_kib(pid: u32) -> Option<u64> {
    let process = folkmoot_system::process::Process::of(pid);
    Some(process.peak_resident_bytes().or_else(|| process.resident_bytes())? >> 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_refused_writes_and_faults_are_no_writes() {
        let lines = [
            ("/v1/docs/{collection}/{*id}", "PUT", 200, 1),
            ("/v1/locks/{*id}", "POST", 200, 2),
            ("/v1/docs/{collection}/{*id}", "PUT", 400, 4),
            ("/v1/docs/{collection}/{*id}", "GET", 200, 8),
            ("/v1/chaos/block", "POST", 200, 16),
            ("/v1/nearest/{collection}", "POST", 200, 32),
        ];
        let page = lines.map(|(route, method, status, count)| {
            format!("folkmoot_http_requests_total{{route=\"{route}\",method=\"{method}\",status=\"{status}\"}} {count}")
        });
        assert_eq!(accepted_writes(&page.join("\n")), 3);
    }
}

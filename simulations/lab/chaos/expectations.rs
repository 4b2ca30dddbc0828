//! Checks the tables `[[expect]]` of a scenario. `input` has refused those that real nodes cannot show.

use std::time::Duration;

use folkmoot_client::RequestOptions;
use folkmoot_client::view::all_equal;
use folkmoot_contract::{RecentChanges, Time};
use folkmoot_core::clock::Millis;
use folkmoot_sim::Scenario;
use folkmoot_sim::fault::name_of;
use folkmoot_sim::leases::Leases;
use folkmoot_sim::scenario::{After, Expect, Expectation};
use folkmoot_sim::voters;
use futures::future::join_all;
use reqwest::Method;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::chaos::evidence::{self, Evidence};
use crate::chaos::history::Recorder;
use crate::chaos::observer::Observer;
use crate::chaos::stage::Stage;
use crate::chaos::verdict::Verdict;
use crate::driver::NodeState;

/// The time that the nodes get at the end to raise an alert, or to choose their voters.
const END_TIME: Duration = Duration::from_secs(30);
const AGAIN: Duration = Duration::from_millis(20);
/// A small read that takes and returns a clock.
const READ: &str = "/v1/docs/members?limit=1";

/// The events from which deadlines count. Each is `None` until it has happened.
#[derive(Debug, Clone, Copy, Default)]
pub struct Moments {
    pub healed: Option<Instant>,
    pub clients_ended: Option<Instant>,
    pub command_ended: Option<Instant>,
}

impl Moments {
    pub fn of(&self, event: Option<After>) -> Option<Instant> {
        match event {
            Some(After::Heal) => self.healed,
            Some(After::Writes) => Some(self.clients_ended?.max(self.command_ended?)),
            None => Some(self.healed?.max(self.of(Some(After::Writes))?)),
        }
    }
}

/// Checks each `converged` while the run goes on. Returns when all deadlines are met or over.
pub async fn deadlines(stage: &Stage, scenario: &Scenario, moments: &watch::Sender<Moments>) -> Vec<Verdict> {
    let converged = scenario.expects.iter().filter(|expect| expect.oracle == Expectation::Converged);
    join_all(converged.map(|expect| converges(stage, expect, moments.subscribe()))).await
}

async fn converges(stage: &Stage, expect: &Expect, mut moments: watch::Receiver<Moments>) -> Verdict {
    let within = expect.within.unwrap_or_default();
    let mut deadline_after = async |event| {
        let then = moments.wait_for(|moments| moments.of(event).is_some()).await.ok().and_then(|it| it.of(event));
        then.unwrap_or_else(Instant::now) + Duration::from_millis(within.0)
    };
    let mut wrong = None;
    // Nodes cannot be equal while clients write. But each node can have the earlier writes.
    if let Some(event) = expect.after
        && timeout_at(deadline_after(Some(event)).await, catch_up(stage)).await.is_err()
    {
        let event = if event == After::Heal { "fault" } else { "write" };
        wrong = Some(format!("a node lacks earlier writes {within} after the last {event}"));
    }
    if wrong.is_none() && timeout_at(deadline_after(None).await, become_equal(stage)).await.is_err() {
        wrong = Some(format!("not all nodes are equal {within} after the last fault and the last write"));
    }
    Verdict::new(format!("expected: converged within {within}"), stage.driver.running().len(), Vec::from_iter(wrong))
}

/// Returns when all running nodes have the same data.
pub async fn become_equal(stage: &Stage) {
    loop {
        let views = stage.views().await;
        if views.len() == stage.driver.running().len() && all_equal(&views) {
            return;
        }
        sleep(AGAIN).await;
    }
}

/// Waits until the running nodes have the history since `began`, and names one that does not get it in time. After a
/// fault, the history arrives later than the documents. A check that read it earlier would miss the other side's writes.
pub async fn missing_history(stage: &Stage, began: Time) -> Option<String> {
    let query = json!({ "from": began.to_string(), "limit": 1 });
    soon(async || {
        for node in stage.driver.running() {
            // A check that needs the history reports a failed request itself.
            let page = node.client.call::<RecentChanges>(Method::GET, "/v1/changes", &query).await;
            if page.is_ok_and(|page| page.coverage.complete_from.is_none()) {
                return Err(format!("{} is still fetching the history", node.name));
            }
        }
        Ok(())
    })
    .await
}

/// Returns when each node has the writes that the running nodes have now.
async fn catch_up(stage: &Stage) {
    let ask = async |node: usize, clock: Option<String>| loop {
        let options = RequestOptions { clock: clock.clone(), ..RequestOptions::default() };
        if let Ok(client) = stage.client(node)
            && let Ok(answer) = client.send(Method::GET, READ, None, &options).await
            && answer.clock.is_some()
        {
            return answer.clock;
        }
        sleep(AGAIN).await;
    };
    let clocks = join_all(stage.driver.running().iter().map(|node| ask(node.index, None))).await;
    for node in stage.driver.nodes().iter().filter(|node| node.state != NodeState::Off) {
        join_all(clocks.iter().map(|clock| ask(node.index, clock.clone()))).await;
    }
}

/// The running nodes that do not have the data of the cluster.
pub async fn not_joined(stage: &Stage) -> Vec<String> {
    let views = stage.driver.views().await.into_iter().filter(|(node, _)| node.state == NodeState::Running);
    let lacking = views.filter(|(_, view)| view.as_ref().is_none_or(|view| view.lacks_data || !view.has_cluster()));
    lacking
        .map(|(node, _)| format!("{} did not have the data of the cluster when the faults ended", node.name))
        .collect()
}

/// The facts that the expectations need at the end of a run.
#[derive(Debug)]
pub struct End<'a> {
    pub stage: &'a Stage,
    pub scenario: &'a Scenario,
    pub observer: &'a Observer<'a>,
    pub recorder: &'a Recorder,
    /// The result of [`not_joined`] at the end of the faults.
    pub not_joined: &'a [String],
    /// The start of the run.
    pub began: Time,
    pub leases: &'a Leases,
    /// The time at which the command was told to stop. Its last lease then expires without being a test.
    pub stopped_us: u64,
}

impl End<'_> {
    /// `None` for `converged`, which [`deadlines`] checks.
    pub async fn check(&self, expect: &Expect) -> Option<Verdict> {
        let name = format!("expected: {}", name_of(expect.oracle));
        let nodes = self.stage.driver.running().len();
        let wrong = match expect.oracle {
            Expectation::Converged => return None,
            Expectation::NoConflicts => {
                let listed = self.observer.observations.lock().conflict.clone();
                let listed = listed.map(|(node, at_us, conflict)| Evidence::of_conflict(conflict, node, at_us));
                if let Some(evidence) = listed.or(self.observer.audited_conflict(self.began).await) {
                    return Some(Verdict::of_evidence(name, nodes, vec![evidence]));
                }
                self.observer.has_counted_conflicts().then(|| "a node had a conflict for a moment".to_owned())
            }
            Expectation::Leases => return Some(self.check_leases(name).await),
            Expectation::Joined => return Some(Verdict::new(name, nodes, self.not_joined.to_vec())),
            Expectation::Decided => {
                let (asked, mut undecided) = self.recorder.undecided();
                undecided.extend((asked == 0).then(|| "no client asked the voters".to_owned()));
                return Some(Verdict::new(name, asked, undecided));
            }
            Expectation::Alert => soon(async || self.has_alert(expect.kind.as_deref().unwrap_or_default()).await).await,
            Expectation::Quorum => soon(async || self.has_quorum().await).await,
            Expectation::Voters => soon(async || self.has_best_voters().await).await,
            Expectation::FullReconcile
            | Expectation::Rebuilt
            | Expectation::Members
            | Expectation::Once
            | Expectation::OfflineWork => Some("real nodes do not show this".to_owned()),
        };
        Some(Verdict::new(name, nodes, Vec::from_iter(wrong)))
    }

    async fn check_leases(&self, name: String) -> Verdict {
        let writes = evidence::all_writes(&self.stage.driver, self.began).await;
        match writes.and_then(|writes| self.leases.check(&writes, self.stopped_us)) {
            Ok(None) => Verdict::new(name, 1, Vec::new()),
            Ok(Some(late)) => {
                let documents = late.documents.into_iter().map(|name| (name, serde_json::Map::new())).collect();
                Verdict::of_evidence(name, 1, vec![Evidence::of_documents(late.text, late.node, late.at_us, documents)])
            }
            Err(text) => Verdict::new(name, 0, vec![text]),
        }
    }

    async fn has_alert(&self, kind: &str) -> Result<(), String> {
        self.observer.look().await;
        let is_raised = self.observer.observations.lock().alerts.contains(kind);
        is_raised.then_some(()).ok_or_else(|| format!("no node raised the alert `{kind}`"))
    }

    async fn has_quorum(&self) -> Result<(), String> {
        for node in self.stage.driver.running() {
            if !node.client.members().voters().await.is_ok_and(|voters| voters.quorum) {
                return Err(format!("{} has no quorum", node.name));
            }
        }
        Ok(())
    }

    async fn has_best_voters(&self) -> Result<(), String> {
        let nodes = self.stage.driver.running();
        let Scenario { network, cluster, .. } = self.scenario;
        let client = self.stage.first().map_err(|error| error.to_string())?.client;
        let chosen = client.members().voters().await.map_err(|error| error.to_string())?.voters;
        let members = nodes.iter().map(|node| voters::Member {
            name: &node.name,
            region: network.regions.iter().cycle().nth(node.index).map_or("", String::as_str),
            is_behind_nat: network.behind_nat.contains(&node.index),
            abstains: cluster.non_voting.contains(&node.index),
            votes: chosen.contains(&node.ready.node),
        });
        voters::check(&Vec::from_iter(members)).map_err(|wrong| wrong.text)
    }
}

/// Repeats a check until it passes. Returns its last error if it does not pass in time.
async fn soon(check: impl AsyncFn() -> Result<(), String>) -> Option<String> {
    let deadline = Instant::now() + END_TIME;
    let mut wrong = format!("the nodes did not answer within {}", Millis(END_TIME.as_millis() as u64));
    while let Ok(result) = timeout_at(deadline, check()).await {
        wrong = result.err()?;
        if Instant::now() >= deadline {
            break;
        }
        sleep(AGAIN * 10).await;
    }
    Some(wrong)
}

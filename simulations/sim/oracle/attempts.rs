//! Compares what the nodes have told the workers with what the tasks show.
//!
//! - `holders`: an ordinary task never has two holders, and the voters never give two leases on any task.
//! - `reports`: each acknowledged report is the result, or is listed as an attempt. That of an ordinary task counts
//!   unless the task has gone on without it, and an offline task that had a success ends as done unless it is cancelled.
//! - `settlement`: after the heal, all nodes show the same tasks, and no provisional entry is left.
//! - `inputs`: an ordinary task never gets a provisional result, and an offline one whose input has lost is flagged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_core::document::leftovers;
use folkmoot_core::engine::Replica;
use folkmoot_fleet::tasks::attempts::REMEMBERED_MAX;
use folkmoot_fleet::tasks::{Attempt, COLLECTION, Claim, Ended, Outcome, Renewed, Task, TaskState};
use serde_json::{Value as Json, json};

use super::decisions::DecisionHistory;
use super::ledger::GlobalDot;
use super::tasks::decided_task;
use super::{Verdict, differing, wrong};
use crate::exemption::Exemption;
use crate::probe::Probe;
use crate::tasks::task_with_id;
use crate::world::World;

/// A claim that has reached its worker. Its position in [`Attempts::runs`] is its result.
#[derive(Debug)]
pub struct Run {
    /// The task, as the claim showed it.
    pub task: Task,
    /// The results of its prerequisites.
    inputs: Vec<Json>,
    pub claimed_us: u64,
    /// Until this time on the monotonic clocks, the worker may rely on being the only holder.
    alone_until: Duration,
    /// What the worker has sent.
    pub report: Option<Ended>,
    pub has_died: bool,
    pub receipt: Option<Receipt>,
}

/// A node has acknowledged a report.
#[derive(Clone, Copy, Debug)]
pub struct Receipt {
    pub host: usize,
    pub at_us: u64,
    /// The last op that the node had on its disk then.
    durable: GlobalDot,
}

#[derive(Debug, Default)]
pub struct Attempts {
    pub runs: Vec<Run>,
    /// The runs whose result a node has shown as decided, each with the first such time in µs.
    winners: BTreeMap<u64, u64>,
    /// When the process of a host, in some generation, first showed the provisional success of an attempt.
    successes_seen: BTreeMap<(usize, u64, String), u64>,
    /// The attempts whose report a node has shown as settled, or as an edit that a deletion has overruled.
    accounted: BTreeSet<String>,
    /// The tasks that a node has seen go.
    gone: BTreeSet<String>,
    /// The tasks that a client has deleted, with whatever its node showed in them.
    pub withdrawn: BTreeSet<String>,
}

impl Run {
    fn attempt_id(&self) -> &str {
        self.task.attempt_id.as_deref().unwrap_or_default()
    }

    /// False if the id belongs to another task by now, or if somebody has retried the task by hand.
    fn is_in_round_of(&self, task: &Task) -> bool {
        (&self.task.id, self.task.created_ms, self.task.round) == (&task.id, task.created_ms, task.round)
    }
}

impl Attempts {
    /// Notes a claim that was requested at `asked_us`, and returns the number of its run.
    pub fn on_claim(&mut self, world: &World, host: usize, asked_us: u64, claim: &Claim<Duration>) -> (usize, Verdict) {
        let run = self.runs.len();
        self.runs.push(Run {
            task: claim.task.clone(),
            inputs: claim.results.values().cloned().collect(),
            claimed_us: world.now_us,
            alone_until: Duration::ZERO,
            report: None,
            has_died: false,
            receipt: None,
        });
        let alone = self.check_alone(world.clock(host), run, claim.grant.expires, claim.grant.token == 0);
        (run, alone.and_then(|()| self.check_no_success_ignored(world, host, asked_us, &claim.task)))
    }

    pub fn on_renewal(&mut self, world: &World, host: usize, run: usize, renewed: &Renewed<Duration>) -> Verdict {
        self.check_alone(world.clock(host), run, renewed.grant.expires, renewed.provisional)
    }

    /// A worker has stopped its work, and sends its report.
    pub fn on_report(&mut self, run: usize, report: &Ended) {
        self.runs[run].alone_until = Duration::ZERO;
        self.runs[run].report = Some(report.clone());
    }

    pub fn on_death(&mut self, run: usize) {
        self.runs[run].has_died = true;
    }

    pub fn on_acknowledged(&mut self, world: &mut World, host: usize, run: usize) {
        let Some(replica) = world.hosts[host].replica() else { return };
        let own = replica.state().replica_table().slot(&replica.id());
        let durable = (world.ledger.number(&replica.id()), own.map_or(0, |own| replica.disk().durable().get(own)));
        self.runs[run].receipt = Some(Receipt { host, at_us: world.now_us, durable });
    }

    /// Notes a state of a task that the voters have decided.
    pub fn on_decided(&mut self, task: &Task, now_us: u64) {
        if let Some(run) = task.result.as_ref().and_then(Json::as_u64) {
            self.winners.entry(run).or_insert(now_us);
        }
    }

    /// Notes what a host shows of a task that has changed there.
    pub fn on_changed(&mut self, world: &World, host: usize, id: &str) {
        world.hosts[host].replica().into_iter().for_each(|replica| self.note_lost_edits(replica, id));
        let Some(task) = task_with_id(world, host, id) else {
            self.gone.insert(id.to_owned());
            return;
        };
        self.on_decided(&task, world.now_us);
        for attempt in task.attempts.into_iter().filter(|attempt| attempt.outcome.is_report()) {
            if !attempt.provisional {
                self.accounted.insert(attempt.id);
            } else if attempt.outcome == Outcome::Done {
                self.successes_seen.entry((host, world.hosts[host].generation, attempt.id)).or_insert(world.now_us);
            }
        }
    }

    fn note_lost_edits(&mut self, replica: &Replica, id: &str) {
        let document = replica.state().document(&format!("{COLLECTION}/{id}"));
        for cell in document.into_iter().flat_map(leftovers::of) {
            let key = String::from_utf8_lossy(cell.key);
            let of_task = self.runs.iter().filter(|run| run.task.id == id);
            let is_lost = |run: &&Run| {
                run.report.as_ref().is_some_and(|it| key.contains(&format!("{}.{}", run.attempt_id(), outcome_of(it))))
            };
            self.accounted.extend(of_task.filter(is_lost).map(|run| run.attempt_id().to_owned()));
        }
    }

    fn check_alone(&mut self, now: Duration, run: usize, expires: Duration, is_provisional: bool) -> Verdict {
        let task = &self.runs[run].task;
        if is_provisional && task.offline || expires <= now {
            return Ok(());
        }
        let holds_it =
            |it: &Run| it.alone_until > now && (&it.task.id, it.task.created_ms) == (&task.id, task.created_ms);
        if let Some(other) = (0..self.runs.len()).find(|other| *other != run && holds_it(&self.runs[*other])) {
            return wrong("holders", format!("the runs {other} and {run} both have a lease on the task {}", task.id));
        }
        self.runs[run].alone_until = expires;
        Ok(())
    }

    /// A node must not hand out a task again if it has a success that would count.
    fn check_no_success_ignored(&self, world: &World, host: usize, asked_us: u64, task: &Task) -> Verdict {
        let previous = attempt_before(&world.decided, task);
        for (number, run) in self.runs.iter().enumerate().filter(|(_, run)| run.is_in_round_of(task)) {
            let seen_us = self.successes_seen.get(&(host, world.hosts[host].generation, run.attempt_id().to_owned()));
            let would_count = run.task.offline || previous.as_deref() == Some(run.attempt_id());
            if would_count && seen_us.is_some_and(|seen_us| *seen_us < asked_us) && !self.gone.contains(&task.id) {
                let id = &task.id;
                return wrong(
                    "reports",
                    format!("{id} is handed out again, although the success of run {number} was here"),
                );
            }
        }
        Ok(())
    }

    /// Checks all runs against the tasks at a host. Call this once [`check_settled`] has passed.
    pub fn check_runs(&mut self, world: &mut World, host: usize) -> Verdict {
        for number in 0..self.runs.len() {
            let id = self.runs[number].task.id.clone();
            self.on_changed(world, host, &id);
            let task = task_with_id(world, host, &id);
            let run = &self.runs[number];
            let listed = task.as_ref().and_then(|task| task.attempt_with(run.attempt_id()));
            world.probes.reached_if(Probe::SuccessOverruled, listed.is_some_and(|it| it.overruled));
            world.probes.reached_if(Probe::InputLost, listed.is_some_and(|it| it.input_lost));
            world
                .probes
                .reached_if(Probe::LateSuccessCounted, self.has_won(number) && listed.is_some_and(|it| it.lease_lost));
            let Some((report, receipt)) = run.report.as_ref().zip(run.receipt) else { continue };
            let counted = task.as_ref().map_or(Ok(()), |task| self.check_counted(number, report, task));
            let verdict = counted.and_then(|()| self.check_listed(number, report, task.as_ref()));
            let is_lost = world.hosts[host].process.as_ref().is_some_and(|it| !it.shadow.covers(receipt.durable));
            if verdict.is_err() && !world.probes.exempt_if(Exemption::LostDisk, is_lost) {
                return verdict;
            }
        }
        let listed = |run: &Run| task_with_id(world, host, &run.task.id)?.attempt_with(run.attempt_id()).cloned();
        self.runs.iter().enumerate().try_for_each(|(number, run)| self.check_inputs(number, listed(run)))
    }

    fn has_won(&self, run: usize) -> bool {
        self.winners.contains_key(&(run as u64))
    }

    fn check_counted(&self, number: usize, report: &Ended, task: &Task) -> Verdict {
        let run = &self.runs[number];
        if !run.is_in_round_of(task) || task.state == TaskState::Cancelled || task.is_expired() {
            return Ok(());
        }
        let is_latest = task.attempt_id.is_some() && task.attempt_id == run.task.attempt_id;
        let has_counted = match report {
            Ended::Done { .. } if is_latest => task.state == TaskState::Done && task.result == Some(json!(number)),
            Ended::Done { .. } if task.offline => task.state == TaskState::Done || self.gone.contains(&task.id),
            _ if task.offline || !is_latest => true,
            Ended::Failed { error, .. } => task.error.as_ref() == Some(error),
            Ended::GivenBack => task.attempt < run.task.attempt,
            _ => false,
        };
        if has_counted {
            return Ok(());
        }
        let Task { id, state, .. } = task;
        wrong("reports", format!("{id} is {state}, although the report {report:?} of run {number} must count"))
    }

    fn check_listed(&self, number: usize, report: &Ended, task: Option<&Task>) -> Verdict {
        let run = &self.runs[number];
        let id = &run.task.id;
        // While the gate is closed, tasks list no attempts.
        if self.has_won(number) || run.task.attempt_id.is_none() {
            return Ok(());
        }
        let listed = task.and_then(|task| task.attempt_with(run.attempt_id())).map(|attempt| attempt.outcome);
        let is_full = task.is_some_and(|task| task.attempts.len() + 1 >= REMEMBERED_MAX);
        let was_listed = (is_full || self.gone.contains(id)) && self.accounted.contains(run.attempt_id());
        if listed == Some(outcome_of(report)) || was_listed || self.withdrawn.contains(id) {
            return Ok(());
        }
        wrong("reports", format!("run {number} of {id} has a receipt for {report:?}, but is listed as {listed:?}"))
    }

    fn check_inputs(&self, number: usize, listed: Option<Attempt>) -> Verdict {
        let run = &self.runs[number];
        let id = &run.task.id;
        for input in &run.inputs {
            let decided_us = input.as_u64().and_then(|run| self.winners.get(&run));
            if !run.task.offline && decided_us.is_none_or(|decided_us| *decided_us > run.claimed_us) {
                return wrong("inputs", format!("the ordinary task {id} got the provisional result of run {input}"));
            }
            if decided_us.is_none() && listed.as_ref().is_some_and(|it| it.outcome == Outcome::Done && !it.input_lost) {
                return wrong(
                    "inputs",
                    format!("run {number} of {id} is not flagged, although its input {input} has lost"),
                );
            }
        }
        Ok(())
    }
}

fn outcome_of(report: &Ended) -> Outcome {
    match report {
        Ended::Done { .. } => Outcome::Done,
        Ended::Failed { .. } => Outcome::Failed,
        Ended::GivenBack => Outcome::GivenBack,
        Ended::Cancelled => Outcome::Cancelled,
    }
}

/// The attempt that the latest one of this task has directly followed, if a client has seen both decisions.
fn attempt_before(history: &DecisionHistory, task: &Task) -> Option<String> {
    let mut last = None::<(u64, Option<String>)>;
    for (version, fields) in history.of(&format!("{COLLECTION}/{}", task.id)) {
        let attempt_id = decided_task(fields).attempt_id;
        if attempt_id == task.attempt_id {
            return last.filter(|(at, _)| at + 1 == version)?.1;
        }
        last = Some((version, attempt_id));
    }
    None
}

/// Checks the tasks that each node shows after the heal, once no worker is left.
pub fn check_settled(shown: &[Vec<Task>]) -> Verdict {
    for task in shown.iter().flatten() {
        let open = task.attempts.iter().find(|attempt| attempt.is_unsettled() || attempt.outcome == Outcome::Running);
        if task.provisional || open.is_some() {
            return wrong("settlement", format!("long after the heal, {} is not settled: {open:?}", task.id));
        }
    }
    let outcomes =
        shown.iter().map(|tasks| Vec::from_iter(tasks.iter().map(|it| (&it.id, it.state, &it.result, &it.attempts))));
    let Some((one, other)) = differing(outcomes) else { return Ok(()) };
    let difference = one.iter().zip(&other).find(|(one, other)| one != other);
    wrong("settlement", format!("long after the heal, two nodes show different tasks: {difference:?}"))
}

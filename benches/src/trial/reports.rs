//! Sends the reports of workers, remembers which of them a node has acknowledged, and finds these again after the heal.
//!
//! Each report has the id of its attempt as its result, so the result of a task tells which report has won.

use std::cell::RefCell;
use std::collections::BTreeMap;

use folkmoot_client::Client;
use folkmoot_contract::base::attempts::Outcome;
use folkmoot_contract::base::task_state::TaskState;
use folkmoot_contract::base::tasks::{Task, TaskSpec};
use folkmoot_contract::{ProblemKind, TaskClaim, TaskResult};
use folkmoot_terminal::exit::Error;

use super::fault::name;
use super::fleet::Fleet;

/// What a node has answered to a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Receipt {
    /// The report may or may not count.
    Missing,
    /// The node has saved it without a quorum.
    Provisional,
    /// The voters have made it the result.
    Accepted,
    /// The voters had another result already.
    Overruled,
}

/// The receipts of one task, by the id of the attempt.
type Receipts = BTreeMap<String, Receipt>;

#[derive(Debug, Default)]
pub struct Reports {
    tasks: RefCell<BTreeMap<String, Receipts>>,
}

impl Reports {
    /// Creates a task that must be done after the heal.
    pub async fn create(&self, client: &Client, id: &str, spec: &TaskSpec) -> Result<(), Error> {
        client.tasks().create(id, spec).await?;
        self.tasks.borrow_mut().entry(id.to_owned()).or_default();
        Ok(())
    }

    /// Reports a success. It is safe to repeat.
    pub async fn complete(&self, client: &Client, claim: &TaskClaim) -> Result<(), Error> {
        let id = &claim.task.id;
        let attempt = claim.task.attempt_id.as_deref().unwrap_or_default();
        let report = TaskResult {
            token: Some(claim.token),
            attempt_id: Some(attempt.to_owned()),
            result: attempt.into(),
            next: None,
        };
        self.note(id, attempt, Receipt::Missing);
        let task = client.tasks().complete(id, &report).await?;
        let receipt = match task.attempt_with(attempt) {
            Some(it) if it.provisional => Receipt::Provisional,
            Some(it) if it.overruled => Receipt::Overruled,
            _ => Receipt::Accepted,
        };
        self.note(id, attempt, receipt);
        Ok(())
    }

    fn note(&self, id: &str, attempt: &str, receipt: Receipt) {
        self.tasks.borrow_mut().entry(id.to_owned()).or_default().insert(attempt.to_owned(), receipt);
    }

    /// Each of these hosts must show all tasks as settled, with the same results. Returns the number of reports that
    /// were acknowledged without a quorum.
    pub async fn check(&self, fleet: &Fleet, hosts: &[usize]) -> Result<usize, Error> {
        let tasks = self.tasks.borrow().clone();
        for (id, receipts) in &tasks {
            let mut results = Vec::new();
            for &host in hosts {
                let wrong = |fault: String| Error::Oracle(format!("on {}, the task {id} {fault}", name(host)));
                let task = match fleet.clients[host].tasks().get(id).await {
                    Err(error) if error.kind() == Some(ProblemKind::NotFound) => Err(wrong("is lost".to_owned())),
                    answer => answer.map_err(Error::from),
                }?;
                results.push(judge(&task, receipts).map_err(wrong)?.to_owned());
            }
            if results.iter().any(|result| *result != results[0]) {
                return Err(Error::Oracle(format!("the task {id} has the results {results:?} on different hosts")));
            }
        }
        Ok(tasks.values().flat_map(Receipts::values).filter(|it| **it == Receipt::Provisional).count())
    }

    /// The number of tasks for which more than one worker has reported.
    pub fn done_twice(&self) -> usize {
        self.tasks.borrow().values().filter(|receipts| receipts.len() > 1).count()
    }
}

/// Returns the result of the task, or says what is wrong with it.
fn judge<'t>(task: &'t Task, receipts: &Receipts) -> Result<&'t str, String> {
    if task.state != TaskState::Done || task.provisional || task.attempts.iter().any(|it| it.provisional) {
        return Err(format!("is not settled: it is {:?}, with the attempts {:?}", task.state, task.attempts));
    }
    let result = task.result.as_ref().and_then(|result| result.as_str());
    let Some(winner) = result.filter(|attempt| receipts.contains_key(*attempt)) else {
        return Err(format!("has the result {:?}, which no worker has reported", task.result));
    };
    for (id, receipt) in receipts.iter().filter(|(_, receipt)| **receipt != Receipt::Missing) {
        let has_lost = id != winner;
        if *receipt == Receipt::Accepted && has_lost {
            return Err(format!("has the result {winner}, although the voters had accepted {id}"));
        }
        let attempt = task.attempt_with(id);
        if !attempt.is_some_and(|it| it.outcome == Outcome::Done && it.overruled == has_lost) {
            return Err(format!("has the result {winner}, and shows the acknowledged report {id} as {attempt:?}"));
        }
    }
    Ok(winner)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Judges a task that the attempt `a` has won.
    fn holds(attempts: Value, receipts: &[(&str, Receipt)]) -> bool {
        let fields = json!({ "state": "done", "attempt_id": "a", "result": "a", "attempts": attempts });
        let task = Task::of("t", fields.as_object().unwrap(), Vec::new());
        judge(&task, &receipts.iter().map(|(id, receipt)| ((*id).to_owned(), *receipt)).collect()).is_ok()
    }

    #[test]
    fn an_acknowledged_report_must_be_the_result_or_a_settled_success() {
        let receipts = [("a", Receipt::Accepted), ("b", Receipt::Provisional)];
        assert!(holds(json!({ "a.done": {}, "b.done": {} }), &receipts));
        assert!(!holds(json!({ "a.done": {} }), &receipts));
        assert!(!holds(json!({ "a.done": {}, "b.lost": {} }), &receipts));
        assert!(!holds(json!({ "a.done": {}, "b.done": { "provisional": true } }), &receipts));
    }

    #[test]
    fn a_report_without_an_answer_may_win_or_vanish() {
        assert!(holds(json!({ "a.done": {} }), &[("a", Receipt::Missing), ("b", Receipt::Missing)]));
    }

    #[test]
    fn the_result_must_be_a_report_and_must_not_replace_an_accepted_one() {
        let attempts = json!({ "a.done": {}, "b.done": {} });
        assert!(!holds(attempts.clone(), &[("b", Receipt::Provisional)]));
        assert!(!holds(attempts, &[("a", Receipt::Provisional), ("b", Receipt::Accepted)]));
    }
}

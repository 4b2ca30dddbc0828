//! The ordinary tasks that workers hold when a partition begins, and finish during it.
//!
//! One host of each side holds two tasks, so at least one host reports without a quorum. If the other side has a
//! quorum, it does one of the two again once its lease has ended. That report is overruled, and the other one counts.

use std::time::Duration;

use folkmoot_client::Method;
use folkmoot_contract::base::tasks::TaskSpec;
use folkmoot_contract::{TaskClaim, TaskClaimRequest};
use folkmoot_terminal::exit::Error;
use futures::future::join_all;

use super::fault::{Fault, name};
use super::fleet::Fleet;
use super::journal::{Journal, Oracle, retry};
use super::reports::Reports;

pub const QUEUE: &str = "held";

#[derive(Debug)]
pub struct HeldTasks {
    lease: Duration,
    tasks: Vec<Held>,
    pub reports: Reports,
}

#[derive(Debug)]
struct Held {
    host: usize,
    claim: TaskClaim,
    /// The host on the other side that takes the task over.
    rival: Option<usize>,
}

impl HeldTasks {
    pub fn new(lease: Duration) -> Self {
        Self { lease, tasks: Vec::new(), reports: Reports::default() }
    }

    /// Creates and claims the tasks, while all hosts have a quorum.
    pub async fn prepare(
        &mut self,
        round: usize,
        fault: &Fault,
        fleet: &Fleet,
        journal: &Journal,
    ) -> Result<(), Error> {
        let spec = TaskSpec { queue: QUEUE.to_owned(), ..TaskSpec::default() };
        for side in 0..2 {
            let Some(host) = fault.in_turn(side, round).next() else { continue };
            let rival = fault.in_turn(1 - side, round).find(|other| fault.has_quorum(*other));
            for rival in [None, rival] {
                let id = format!("{QUEUE}-{}-{}", round + 1, self.tasks.len());
                retry(journal.settle, async || self.reports.create(&fleet.clients[host], &id, &spec).await).await?;
                if let Some(rival) = rival {
                    retry(journal.settle, async || Ok(fleet.clients[rival].tasks().get(&id).await?)).await?;
                }
                let claim = self.claim(fleet, host, &id, journal).await?;
                self.tasks.push(Held { host, claim, rival });
            }
        }
        Ok(())
    }

    /// Finishes the tasks in the partition.
    pub async fn work(&self, fleet: &Fleet, journal: &Journal) {
        join_all(self.tasks.iter().map(|Held { host, claim, rival }| async move {
            if let Err(error) = self.complete(fleet, *host, claim, journal).await {
                journal.violation(Oracle::Reports, &format!("{} does not take a report: {error}", name(*host)));
            }
            if let Some(rival) = rival {
                journal.step(self.take_over(fleet, *rival, &claim.task.id, journal).await);
            }
        }))
        .await;
        journal.count("ordinary tasks that the other side did again", self.reports.done_twice());
    }

    async fn take_over(&self, fleet: &Fleet, host: usize, id: &str, journal: &Journal) -> Result<(), Error> {
        let claim = self.claim(fleet, host, id, journal).await?;
        self.complete(fleet, host, &claim, journal).await
    }

    /// Waits if an earlier lease still runs.
    async fn claim(&self, fleet: &Fleet, host: usize, id: &str, journal: &Journal) -> Result<TaskClaim, Error> {
        let path = format!("/v1/tasks/{id}/claim");
        let request = TaskClaimRequest { worker: name(host), lease_ms: self.lease.as_millis() as u64, host: None };
        let client = &fleet.clients[host];
        retry(self.lease + journal.settle, async || Ok(client.call(Method::POST, &path, &request).await?)).await
    }

    async fn complete(&self, fleet: &Fleet, host: usize, claim: &TaskClaim, journal: &Journal) -> Result<(), Error> {
        retry(journal.settle, async || self.reports.complete(&fleet.clients[host], claim).await).await
    }
}

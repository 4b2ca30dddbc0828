//! The offline tasks of one round. Both sides of the partition know some of them, and each worker adds one of its own.
//!
//! Workers on both sides do all that they know, so the shared tasks run twice. At least one side has no quorum.

use folkmoot_client::{Client, Method, Route};
use folkmoot_contract::base::task_state::TaskState;
use folkmoot_contract::base::tasks::TaskSpec;
use folkmoot_contract::{QueueClaim, QueueClaimRequest};
use folkmoot_fleet::tasks::offline::OFFLINE_AFTER;
use folkmoot_terminal::exit::Error;
use futures::future::join_all;

use super::fault::{Fault, name};
use super::fleet::Fleet;
use super::journal::{Journal, Oracle, retry};
use super::reports::Reports;

pub const QUEUE: &str = "offline";
const SHARED_TASKS: usize = 3;
const WORKERS_PER_SIDE: usize = 2;
/// The workers report at once. A task waits for this lease only if the answer to its claim is lost.
const LEASE_MS: u64 = 5_000;

#[derive(Debug)]
pub struct OfflineTasks {
    round: usize,
    workers: Vec<usize>,
    pub reports: Reports,
}

impl OfflineTasks {
    pub fn plan(round: usize, fault: &Fault) -> Self {
        let workers = (0..2).flat_map(|side| fault.in_turn(side, round).take(WORKERS_PER_SIDE)).collect();
        Self { round, workers, reports: Reports::default() }
    }

    /// Creates the shared tasks before the partition, and waits until each worker's node has them.
    pub async fn prepare(&self, fleet: &Fleet, journal: &Journal) -> Result<(), Error> {
        for id in self.shared() {
            self.create(&fleet.clients[self.workers[0]], &id, journal).await?;
            for host in &self.workers {
                retry(journal.settle, async || Ok(fleet.clients[*host].tasks().get(&id).await?)).await?;
            }
        }
        Ok(())
    }

    /// Works in the partition, until each worker's node shows its tasks as done.
    pub async fn work(&self, fleet: &Fleet, journal: &Journal) {
        join_all(self.workers.iter().map(|&host| async move {
            let client = &fleet.clients[host];
            let own = self.id(&name(host));
            journal.step(self.create(client, &own, journal).await);
            let awaited = Vec::from_iter(self.shared().chain([own]));
            let done = retry(OFFLINE_AFTER + journal.settle, async || self.drain(client, host, &awaited).await).await;
            if let Err(error) = done {
                journal.violation(Oracle::Offline, &format!("{} does not finish its tasks: {error}", name(host)));
            }
        }))
        .await;
        journal.count("offline tasks that were done twice", self.reports.done_twice());
    }

    /// A node that lags refuses claims, which does not matter once the tasks are done.
    async fn drain(&self, client: &Client, host: usize, awaited: &[String]) -> Result<(), Error> {
        let worked = self.do_ready_tasks(client, host).await;
        for id in awaited {
            let state = client.tasks().get(id).await?.state;
            if state != TaskState::Done {
                worked?;
                return Err(Error::Oracle(format!("{id} is {state:?}")));
            }
        }
        Ok(())
    }

    async fn do_ready_tasks(&self, client: &Client, host: usize) -> Result<(), Error> {
        while let QueueClaim::Claimed(claim) = claim_next(client, host).await? {
            self.reports.complete(client, &claim).await?;
        }
        Ok(())
    }

    async fn create(&self, client: &Client, id: &str, journal: &Journal) -> Result<(), Error> {
        let spec = TaskSpec { queue: QUEUE.to_owned(), offline: Some(true), ..TaskSpec::default() };
        retry(journal.settle, async || self.reports.create(client, id, &spec).await).await
    }

    fn shared(&self) -> impl Iterator<Item = String> {
        (0..SHARED_TASKS).map(|number| self.id(&number.to_string()))
    }

    fn id(&self, suffix: &str) -> String {
        format!("{QUEUE}-{}-{suffix}", self.round + 1)
    }
}

async fn claim_next(client: &Client, host: usize) -> Result<QueueClaim, folkmoot_client::Error> {
    let path = &format!("/v1/queues/{QUEUE}/claim");
    let request =
        &QueueClaimRequest { worker: name(host), lease_ms: LEASE_MS, wait_ms: 0, host: None, other_queues: Vec::new() };
    let ask = |client: Client| async move { client.call(Method::POST, path, request).await };
    client.or_provisional(Route::of(None, None), ask).await
}

//! The requests behind the guards of locks and tasks. Each goes to any node that can answer it.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::base::keeper::{NotRenewed, Renewer};
use folkmoot_contract::base::lock::FencingToken;
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{
    LockGrant, LockRequest, NextClaimRequest, ProblemKind, QueueClaim, QueueClaimRequest, TaskClaim,
};
use folkmoot_handles::backend::{self, ClaimedTask, End, Grant, NextTask, Renewal, Reply, WantedTask};
use folkmoot_handles::background::Caller;
use folkmoot_handles::{LockOptions, WorkOptions};
use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::address::segment;
use super::{Client, DECISION_TIME, Deadline, Error, Failover, HeldTask, Holding, Leased};

impl Failover {
    pub(super) async fn acquire(&self, name: &str, options: &LockOptions, caller: Caller) -> Result<Grant, Error> {
        let path = &format!("/v1/locks/{}", segment(name)?);
        let caller = &caller;
        let end = Deadline::after(options.wait);
        // With the request id, a repeat at any node keeps the place in the queue, or gets the same grant.
        let request = LockRequest {
            holder: options.holder.clone(),
            lease_ms: options.lease.as_millis() as u64,
            wait_ms: 0,
            request: Some(format!("{:032x}", rand::random::<u128>())),
        };
        let mut has_warned = false;
        loop {
            let asked = boot_time();
            let ask = |client: Client, wait_ms| {
                let body = json!(LockRequest { wait_ms, ..request.clone() });
                async move {
                    let grant: LockGrant = client.wait_for(path, &body, caller.clone().left()).await?;
                    Ok((grant, client.api().to_owned()))
                }
            };
            match self.waiting(end, ask).await {
                Ok((grant, api)) => {
                    let nodes = self.with_grant_from(&api, &grant.clock);
                    let held = Held::Lock { nodes, name: name.to_owned(), token: grant.token };
                    let lease =
                        RemoteLease { held, length: options.lease, writes_may_be_missing: grant.writes_may_be_missing };
                    return lease.into_grant(asked, grant.mark).await;
                }
                Err(error) if caller.has_left() || end.has_passed() => return Err(error),
                Err(error) if error.is_temporary() => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(lock = name, %error, "cannot get the lock now, and waits");
                    }
                    _ = tokio::time::timeout(end.left(), self.pause()).await;
                }
                Err(error) if error.kind() == Some(ProblemKind::Held) => {}
                Err(error) => return Err(error),
            }
        }
    }

    pub(super) async fn claim(
        &self,
        queue: &str,
        others: &[String],
        options: &WorkOptions,
        wait: Duration,
        caller: Caller,
    ) -> Result<NextTask, Error> {
        let request = &QueueClaimRequest {
            other_queues: others.to_vec(),
            worker: options.worker.clone(),
            lease_ms: options.lease.as_millis() as u64,
            wait_ms: wait.as_millis() as u64,
            host: options.host.clone(),
        };
        let asked = boot_time();
        let (claim, api) = match self.claim_from(queue, request, move || caller.clone().left()).await? {
            (QueueClaim::Claimed(claim), api) => (*claim, api),
            (QueueClaim::Nothing { drained, .. }, _) => return Ok(drained.map_or(NextTask::Nothing, NextTask::Drained)),
        };
        match self.keep_claim(claim, &api, asked, options.lease).await {
            Ok(claimed) => Ok(NextTask::Claimed(Box::new(claimed))),
            // The grant has come too late, and the task has moved on.
            Err(error) if matches!(error.status(), Some(404 | 409 | 423)) => Ok(NextTask::Nothing),
            Err(error) => Err(error),
        }
    }

    /// Takes over a claim that was `asked` of the node at `api`.
    async fn keep_claim(
        &self,
        claim: TaskClaim,
        api: &str,
        asked: Duration,
        length: Duration,
    ) -> Result<ClaimedTask, Error> {
        let held = Held::Task(HeldTask::new(self, api, &claim));
        let lease = RemoteLease { held, length, writes_may_be_missing: claim.writes_may_be_missing };
        Ok(ClaimedTask { task: claim.task, results: claim.results, grant: lease.into_grant(asked, None).await? })
    }
}

#[derive(Debug)]
struct RemoteLease {
    held: Held,
    length: Duration,
    writes_may_be_missing: bool,
}

#[derive(Debug)]
enum Held {
    Lock { nodes: Failover, name: String, token: u64 },
    Task(HeldTask),
}

impl RemoteLease {
    fn holding(&self, asked: Duration) -> Holding<'_> {
        match &self.held {
            Held::Lock { nodes, name, token } => Holding::new(nodes, Leased::Lock, name, *token, asked, self.length),
            Held::Task(task) => Holding::of_task(task, asked, self.length),
        }
    }

    /// If the request has waited since the time `asked`, only a renewal tells when the lease ends.
    async fn into_grant(self, asked: Duration, mark: Option<String>) -> Result<Grant, Error> {
        let mut holding = self.holding(asked);
        if let Err(error) = holding.refresh().await {
            let _ = backend::Leased::end(&self, End::Unused, false).await;
            return Err(error);
        }
        let expires = holding.keeper().ends_at();
        let token = FencingToken::new(holding.token());
        Ok(Grant { token, expires, writes_may_be_missing: self.writes_may_be_missing, mark, leased: Arc::new(self) })
    }
}

async fn release(client: Client, name: &str, token: u64, end: &End) -> Result<(), Error> {
    match end {
        End::ReleaseAndDismissWarning => client.locks().release_and_dismiss_warning(name, token).await.map(drop),
        _ => client.locks().release(name, token).await.map(drop),
    }
}

/// Returns the `next` task, if there is one, with the address of its node.
async fn report(
    task: &HeldTask,
    end: End,
    next: Option<&NextClaimRequest>,
) -> Result<Option<(Box<TaskClaim>, String)>, Error> {
    let (reported, api) = match end {
        End::Done(result) => task.complete_and_claim(result, next).await?,
        End::Failed { error, retry } => task.fail_and_claim(error, retry, next).await?,
        end => return task.give_back(matches!(end, End::Cancelled)).await.map(|_| None),
    };
    Ok(reported.next.map(|claim| (claim, api)))
}

impl backend::Leased for RemoteLease {
    fn renew(&self) -> BoxFuture<'_, Result<Renewal, NotRenewed>> {
        Box::pin(async move {
            let holding = &self.holding(boot_time());
            // A holding knows its name and its token.
            holding.renew("", 0).await?;
            let is_provisional = matches!(&self.held, Held::Task(task) if task.is_provisional());
            Ok(Renewal {
                token: FencingToken::new(holding.token()),
                is_cancelled: holding.is_cancelled(),
                is_provisional,
            })
        })
    }

    fn end(&self, end: End, warns: bool) -> Reply<'_, ()> {
        Box::pin(async move {
            let warns = warns || (matches!(end, End::Unused) && self.writes_may_be_missing);
            match &self.held {
                Held::Lock { nodes, name, token } => {
                    nodes.warn_next_holder(warns);
                    Ok(nodes.each(DECISION_TIME, |client| release(client, name, *token, &end)).await?)
                }
                Held::Task(task) => {
                    task.nodes.warn_next_holder(warns);
                    Ok(report(task, end, None).await.map(drop)?)
                }
            }
        })
    }

    fn end_and_claim<'a>(&'a self, end: End, warns: bool, wanted: &'a WantedTask) -> Reply<'a, Option<ClaimedTask>> {
        Box::pin(async move {
            let Held::Task(task) = &self.held else { return self.end(end, warns).await.map(|()| None) };
            let WantedTask { queue, others, options } = wanted.clone();
            let WorkOptions { worker, host, lease } = options;
            let lease_ms = lease.as_millis() as u64;
            let next = NextClaimRequest { queue, other_queues: others, worker, lease_ms, host };
            task.nodes.warn_next_holder(warns);
            let asked = boot_time();
            let Some((claim, api)) = report(task, end, Some(&next)).await? else { return Ok(None) };
            // The report counts, even if the next task is lost already.
            Ok(task.nodes.keep_claim(*claim, &api, asked, lease).await.ok())
        })
    }

    fn start(&self) -> Reply<'_, ()> {
        Box::pin(async move {
            let Held::Task(task) = &self.held else { return Ok(()) };
            Ok(task.start().await?)
        })
    }

    fn progress(&self, progress: Value) -> Reply<'_, ()> {
        Box::pin(async move {
            let Held::Task(task) = &self.held else { return Ok(()) };
            Ok(task.progress(progress).await?)
        })
    }
}

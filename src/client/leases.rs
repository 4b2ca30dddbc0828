//! The requests behind the guards of locks and tasks. Each goes to any node that reaches a quorum.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::base::keeper::{NotRenewed, Renewer};
use folkmoot_contract::base::lock::FencingToken;
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{
    LockGrant, LockRequest, ProblemKind, QueueClaim, QueueClaimRequest, TaskFailure, TaskGivenBack, TaskProgress,
    TaskResult,
};
use folkmoot_handles::backend::{self, ClaimedTask, End, Grant, NextTask, Reply};
use folkmoot_handles::background::Caller;
use folkmoot_handles::{LockOptions, WorkOptions};
use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::address::segment;
use super::{Client, DECISION_TIME, Deadline, Error, Failover, Holding, Leased};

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
                    let lease = RemoteLease {
                        nodes: self.with_grant_from(&api, &grant.clock),
                        kind: Leased::Lock,
                        name: name.to_owned(),
                        token: grant.token,
                        length: options.lease,
                        writes_may_be_missing: grant.writes_may_be_missing,
                    };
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
        options: &WorkOptions,
        wait: Duration,
        caller: Caller,
    ) -> Result<NextTask, Error> {
        let request = &QueueClaimRequest {
            worker: options.worker.clone(),
            lease_ms: options.lease.as_millis() as u64,
            wait_ms: wait.as_millis() as u64,
            host: options.host.clone(),
        };
        let caller = &caller;
        let asked = boot_time();
        let ask = |client: Client| async move {
            let claimed = client.queues().claim_unless(queue, request, caller.clone().left()).await?;
            Ok((claimed, client.api().to_owned()))
        };
        let (claim, api) = match self.each(wait + DECISION_TIME, ask).await? {
            (QueueClaim::Claimed(claim), api) => (*claim, api),
            (QueueClaim::Nothing { drained, .. }, _) => return Ok(drained.map_or(NextTask::Nothing, NextTask::Drained)),
        };
        let lease = RemoteLease {
            nodes: self.with_grant_from(&api, &claim.clock),
            kind: Leased::Task,
            name: claim.task.id.clone(),
            token: claim.token,
            length: options.lease,
            writes_may_be_missing: claim.writes_may_be_missing,
        };
        Ok(match lease.into_grant(asked, None).await {
            Ok(grant) => NextTask::Claimed(Box::new(ClaimedTask { task: claim.task, results: claim.results, grant })),
            // The grant has come too late, and the task has moved on.
            Err(error) if matches!(error.status(), Some(404 | 409 | 423)) => NextTask::Nothing,
            Err(error) => return Err(error),
        })
    }
}

#[derive(Debug)]
struct RemoteLease {
    nodes: Failover,
    kind: Leased,
    /// The name of the lock, or the id of the task.
    name: String,
    token: u64,
    length: Duration,
    writes_may_be_missing: bool,
}

impl RemoteLease {
    fn holding(&self, asked: Duration) -> Holding<'_> {
        Holding::new(&self.nodes, self.kind, &self.name, self.token, asked, self.length)
    }

    /// If the request has waited since the time `asked`, only a renewal tells when the lease ends.
    async fn into_grant(self, asked: Duration, mark: Option<String>) -> Result<Grant, Error> {
        let mut holding = self.holding(asked);
        if let Err(error) = holding.refresh().await {
            let _ = backend::Leased::end(&self, End::Unused, false).await;
            return Err(error);
        }
        let expires = holding.keeper().ends_at();
        let token = FencingToken::new(self.token);
        Ok(Grant { token, expires, writes_may_be_missing: self.writes_may_be_missing, mark, leased: Arc::new(self) })
    }

    async fn end_at(&self, client: Client, end: End) -> Result<(), Error> {
        let Self { name, token, .. } = self;
        let token = *token;
        let locks = client.locks();
        let tasks = client.tasks();
        match (self.kind, end) {
            (Leased::Lock, End::ReleaseAndDismissWarning) => {
                drop(locks.release_and_dismiss_warning(name, token).await?)
            }
            (Leased::Lock, _) => drop(locks.release(name, token).await?),
            (_, End::Done(result)) => {
                drop(tasks.complete(name, &TaskResult { attempt_id: None, token: Some(token), result }).await?)
            }
            (_, End::Failed { error, retry }) => {
                drop(tasks.fail(name, &TaskFailure { attempt_id: None, token: Some(token), error, retry }).await?)
            }
            (_, end) => {
                let cancelled = matches!(end, End::Cancelled);
                tasks.give_back(name, &TaskGivenBack { attempt_id: None, token: Some(token), cancelled }).await?;
            }
        }
        Ok(())
    }
}

impl backend::Leased for RemoteLease {
    fn renew(&self) -> BoxFuture<'_, Result<bool, NotRenewed>> {
        Box::pin(async move {
            let holding = &self.holding(boot_time());
            holding.renew(&self.name, self.token).await?;
            Ok(holding.is_cancelled())
        })
    }

    fn end(&self, end: End, warns: bool) -> Reply<'_, ()> {
        Box::pin(async move {
            self.nodes.warn_next_holder(warns || (matches!(end, End::Unused) && self.writes_may_be_missing));
            Ok(self.nodes.each(DECISION_TIME, |client| self.end_at(client, end.clone())).await?)
        })
    }

    fn start(&self) -> Reply<'_, ()> {
        let start = move |client: Client| async move { client.tasks().start(&self.name, self.token).await.map(drop) };
        Box::pin(async move { Ok(self.nodes.each(DECISION_TIME, start).await?) })
    }

    fn progress(&self, progress: Value) -> Reply<'_, ()> {
        Box::pin(async move {
            let report = &TaskProgress { attempt_id: None, token: Some(self.token), progress };
            let send = |client: Client| async move { client.tasks().progress(&self.name, report).await.map(drop) };
            Ok(self.nodes.each(DECISION_TIME, send).await?)
        })
    }
}

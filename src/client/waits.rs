//! Requests that may get a lease. If the caller drops the future, the request is withdrawn, and its lease is released.
//!
//! Closing the connection is not enough, because the grant may be on its way. So a task of its own reads the answer.

use std::future::pending;
use std::time::Duration;

use folkmoot_contract::base::keeper::either;
use folkmoot_contract::base::session::SessionToken;
use folkmoot_contract::{
    CacheAnswer, CacheLease, CacheLookup, LockGrant, LockRequest, QueueClaim, QueueClaimRequest, TaskClaim,
    TaskClaimRequest, TaskGivenBack,
};
use folkmoot_handles::background::Caller;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use super::address::segment;
use super::{CacheClient, Client, DECISION_TIME, Error, LockClient, QueueClient, Route, TaskClient};

/// Releases a lease in the background when it is dropped.
pub(super) struct Undo(Option<BoxFuture<'static, ()>>);

impl Undo {
    pub(super) const NOTHING: Self = Self(None);

    pub(super) fn of<T>(release: impl Future<Output = Result<T, Error>> + Send + 'static) -> Self {
        let warn = |error| tracing::warn!(%error, "could not release a lease: it is free when its time has ended");
        Self(Some(release.map(move |released| released.map_or_else(warn, drop)).boxed()))
    }

    pub(super) fn forget(mut self) {
        self.0 = None;
    }
}

impl Drop for Undo {
    fn drop(&mut self) {
        if let (Some(release), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(release);
        }
    }
}

/// Runs `work` to its end, also if this future is dropped. Its result is then dropped too.
pub(super) async fn detached<T, F>(work: impl FnOnce(Caller) -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>> + Send + 'static,
    T: Send + 'static,
{
    let (_presence, caller) = Caller::present();
    tokio::spawn(work(caller)).await.unwrap_or_else(|error| {
        Err(Error::NoAnswer { api: "the node".to_owned(), cause: error.to_string(), is_write: true })
    })
}

impl Client {
    /// Sends a request that waits at the node. When `stop` completes, asks the node to answer now.
    pub(super) async fn wait_for<T>(
        &self,
        path: &str,
        request: &Value,
        stop: impl Future<Output = ()>,
    ) -> Result<T, Error>
    where
        T: DeserializeOwned,
    {
        let id = format!("{:032x}", rand::random::<u128>());
        let named = self.with_wait_id(&id);
        let withdrawn = async {
            stop.await;
            let _ = timeout(DECISION_TIME, self.withdraw(&id)).await;
        };
        tokio::select! {
            biased;
            answer = named.call(Method::POST, path, request) => answer,
            () = withdrawn => {
                let cause = "the request was withdrawn".to_owned();
                Err(Error::NoAnswer { api: self.api().to_owned(), cause, is_write: true })
            }
        }
    }

    /// The withdrawal can overtake its request, so it is repeated until this future is dropped.
    async fn withdraw(&self, id: &str) {
        let path = format!("/v1/waits/{id}");
        let mut pause = Duration::from_millis(20);
        loop {
            let _ = self.delete(&path).await;
            sleep(pause).await;
            pause *= 2;
        }
    }

    async fn revocably<T>(
        &self,
        path: String,
        request: Value,
        stop: impl Future<Output = ()> + Send + 'static,
        undo: impl FnOnce(Client, &T) -> Undo + Send + 'static,
    ) -> Result<T, Error>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let client = self.clone();
        let asking = detached(|caller| async move {
            let answer = client.wait_for(&path, &request, either(caller.left(), stop).map(drop)).await?;
            Ok((undo(client, &answer), answer))
        });
        let (undo, answer) = asking.await?;
        undo.forget();
        Ok(answer)
    }
}

impl LockClient<'_> {
    /// Takes a lock. The grant has the fencing token.
    ///
    /// If you drop the future, the request is withdrawn, unless it has an id. Then you may repeat it, so it keeps its
    /// place for 5 s, and its grant for the lease. [`Client::lock`] repeats and withdraws.
    pub async fn acquire(self, name: &str, request: &LockRequest) -> Result<LockGrant, Error> {
        let path = format!("/v1/locks/{}", segment(name)?);
        if request.request.is_some() {
            return self.0.call(Method::POST, &path, request).await;
        }
        let release = |client: Client, grant: &LockGrant| {
            let client = client.with_clock(grant.writes_may_be_missing.then(|| SessionToken::INCOMPLETE.to_string()));
            let name = grant.name.clone();
            let token = grant.token;
            Undo::of(async move { client.locks().release(&name, token).await })
        };
        self.0.revocably(path, json!(request), pending(), release).await
    }
}

impl TaskClient<'_> {
    /// Gets the lease to work on a task. If you drop the future, the task is given back. Without a quorum, you can get
    /// only an offline task, with the token 0.
    pub async fn claim(self, id: &str, request: &TaskClaimRequest) -> Result<TaskClaim, Error> {
        let path = &format!("/v1/tasks/{}/claim", segment(id)?);
        let ask =
            |client: Client| async move { client.revocably(path.clone(), json!(request), pending(), give_back).await };
        self.0.or_provisional(Route::of(None, None), ask).await
    }
}

impl QueueClient<'_> {
    /// Claims the next task of a queue. If you drop the future, the request is withdrawn.
    pub async fn claim(self, queue: &str, request: &QueueClaimRequest) -> Result<QueueClaim, Error> {
        let ask = |client: Client| async move { client.queues().claim_unless(queue, request, pending()).await };
        self.0.or_provisional(Route::of(None, None), ask).await
    }

    /// Like [`QueueClient::claim`], but asks the node to answer at once when `stop` completes.
    pub(super) async fn claim_unless(
        self,
        queue: &str,
        request: &QueueClaimRequest,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> Result<QueueClaim, Error> {
        let undo = |client: Client, claimed: &QueueClaim| match claimed {
            QueueClaim::Claimed(claim) => give_back(client, claim),
            QueueClaim::Nothing { .. } => Undo::NOTHING,
        };
        self.0.revocably(format!("/v1/queues/{}/claim", segment(queue)?), json!(request), stop, undo).await
    }
}

impl CacheClient<'_> {
    /// Returns the value, or a lease to compute it. It can wait for the computation of another caller. If you drop the
    /// future, the request is withdrawn.
    pub async fn lookup(self, tool: &str, request: &CacheLookup) -> Result<CacheAnswer, Error> {
        let path = format!("/v1/cache/{}/lookup", segment(tool)?);
        let tool = tool.to_owned();
        let key = request.key.clone();
        let undo = move |client: Client, answer: &CacheAnswer| {
            let CacheAnswer::Fill { lease } = answer else { return Undo::NOTHING };
            let lease = CacheLease { key, lease: lease.clone() };
            Undo::of(async move { client.cache().release(&tool, &lease).await })
        };
        self.0.revocably(path, json!(request), pending(), undo).await
    }
}

fn give_back(client: Client, claim: &TaskClaim) -> Undo {
    let id = claim.task.id.clone();
    let request =
        TaskGivenBack { token: Some(claim.token), attempt_id: claim.task.attempt_id.clone(), cancelled: false };
    Undo::of(async move { client.tasks().give_back(&id, &request).await })
}

//! The requests of a worker about the task that it has claimed. Without a quorum, they go on
//! [provisionally](super::provisional) where the task allows it.

use std::sync::Mutex;
use std::time::Duration;

use folkmoot_contract::base::tasks::Task;
use folkmoot_contract::{
    NextClaimRequest, Receipt, TaskClaim, TaskFailure, TaskGivenBack, TaskHold, TaskProgress, TaskRenewed,
    TaskReported, TaskResult,
};
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::address::segment;
use super::retry::locked;
use super::{Client, DECISION_TIME, Error, Failover, Route, TaskClient};

impl TaskClient<'_> {
    /// Extends a claim. The answer says whether the task must be cancelled, and has the token to use from now on.
    pub async fn renew(self, id: &str, token: u64) -> Result<TaskRenewed, Error> {
        self.renew_attempt(id, &TaskHold { token: Some(token), attempt_id: None }).await
    }

    /// Like [`TaskClient::renew`], and also takes the id of the attempt.
    pub async fn renew_attempt(self, id: &str, hold: &TaskHold) -> Result<TaskRenewed, Error> {
        self.send(Method::PUT, &format!("/v1/tasks/{}/claim", segment(id)?), json!(hold)).await
    }

    /// Reports that the work has begun.
    pub async fn start(self, id: &str, token: u64) -> Result<Task, Error> {
        self.start_attempt(id, &TaskHold { token: Some(token), attempt_id: None }).await
    }

    /// Like [`TaskClient::start`], and also takes the id of the attempt.
    pub async fn start_attempt(self, id: &str, hold: &TaskHold) -> Result<Task, Error> {
        self.send(Method::POST, &format!("/v1/tasks/{}/start", segment(id)?), json!(hold)).await
    }

    /// Reports the progress of the work. With the token of the claim, the node refuses a worker that has lost the task.
    pub async fn progress(self, id: &str, request: &TaskProgress) -> Result<Receipt, Error> {
        self.send(Method::POST, &format!("/v1/tasks/{}/progress", segment(id)?), json!(request)).await
    }

    /// Ends a task with its result. If no node has a quorum, one saves the report, and the task is `provisional`. To
    /// get the next task with the answer, use [`HeldTask::complete_and_claim`].
    pub async fn complete(self, id: &str, request: &TaskResult) -> Result<Task, Error> {
        Ok(self.report(id, "complete", json!(TaskResult { next: None, ..request.clone() })).await?.task)
    }

    /// Reports that an attempt has failed. Like [`TaskClient::complete`], this needs no quorum.
    pub async fn fail(self, id: &str, request: &TaskFailure) -> Result<Task, Error> {
        Ok(self.report(id, "fail", json!(TaskFailure { next: None, ..request.clone() })).await?.task)
    }

    async fn report(self, id: &str, verb: &str, body: Value) -> Result<TaskReported, Error> {
        self.send(Method::POST, &format!("/v1/tasks/{}/{verb}", segment(id)?), body).await
    }

    /// Ends a claim, so that another worker can take the task. Like [`TaskClient::complete`], this needs no quorum.
    pub async fn give_back(self, id: &str, request: &TaskGivenBack) -> Result<Task, Error> {
        self.send(Method::DELETE, &format!("/v1/tasks/{}/claim", segment(id)?), json!(request)).await
    }

    async fn send<T: DeserializeOwned>(self, method: Method, path: &str, body: Value) -> Result<T, Error> {
        let (method, body) = (&method, &body);
        let ask = |client: Client| async move { client.call(method.clone(), path, body).await };
        self.0.or_provisional(Route::of(body["token"].as_u64(), body["attempt_id"].as_str()), ask).await
    }
}

/// A task that a worker has claimed. It follows the token of the claim, which a renewal after a partition can change.
#[derive(Debug)]
pub struct HeldTask {
    pub(super) nodes: Failover,
    pub(super) id: String,
    attempt_id: Option<String>,
    is_offline: bool,
    latest: Mutex<Latest>,
}

/// What the last answer about a claim has said.
#[derive(Debug, Clone, Copy)]
struct Latest {
    token: u64,
    is_provisional: bool,
    node: usize,
}

impl HeldTask {
    /// `api` is the [address](Client::api) of the node that has made the claim.
    pub fn new(nodes: &Failover, api: &str, claim: &TaskClaim) -> Self {
        let latest = Latest { token: claim.token, is_provisional: claim.token == 0, node: nodes.node_at(api) };
        Self {
            nodes: nodes.with_grant_from(api, &claim.clock),
            id: claim.task.id.clone(),
            attempt_id: claim.task.attempt_id.clone(),
            is_offline: claim.task.offline,
            latest: Mutex::new(latest),
        }
    }

    /// The fencing token, or 0 while the voters have granted none.
    pub fn token(&self) -> u64 {
        locked(&self.latest).token
    }

    /// True if the claim, or its last renewal, was made without a quorum.
    pub fn is_provisional(&self) -> bool {
        locked(&self.latest).is_provisional
    }

    /// True if the work goes on without a quorum.
    pub(super) fn is_offline(&self) -> bool {
        self.is_offline
    }

    /// Reports that the work has begun.
    pub async fn start(&self) -> Result<(), Error> {
        let start = |client: Client| async move { client.tasks().start_attempt(&self.id, &self.hold()).await };
        self.send_while_working(start).await.map(drop)
    }

    /// Reports how far the work has come.
    pub async fn progress(&self, progress: Value) -> Result<(), Error> {
        let report = &TaskProgress { token: Some(self.token()), attempt_id: self.attempt_id.clone(), progress };
        let send = |client: Client| async move { client.tasks().progress(&self.id, report).await };
        self.send_while_working(send).await.map(drop)
    }

    /// Reports the result. Like the other reports, it is safe to repeat.
    pub async fn complete(&self, result: Value) -> Result<Task, Error> {
        Ok(self.complete_and_claim(result, None).await?.0.task)
    }

    /// Like [`HeldTask::complete`], and claims the `next` task if one is ready. A repeat gets the same task. Also
    /// returns the [address](Client::api) of the node that has answered.
    pub async fn complete_and_claim(
        &self,
        result: Value,
        next: Option<&NextClaimRequest>,
    ) -> Result<(TaskReported, String), Error> {
        let TaskHold { token, attempt_id } = self.hold();
        self.report("complete", json!(TaskResult { token, attempt_id, result, next: self.if_supported(next) })).await
    }

    /// Reports that the attempt has failed.
    pub async fn fail(&self, error: String, retry: bool) -> Result<Task, Error> {
        Ok(self.fail_and_claim(error, retry, None).await?.0.task)
    }

    /// Like [`HeldTask::complete_and_claim`], for a failure.
    pub async fn fail_and_claim(
        &self,
        error: String,
        retry: bool,
        next: Option<&NextClaimRequest>,
    ) -> Result<(TaskReported, String), Error> {
        let TaskHold { token, attempt_id } = self.hold();
        self.report("fail", json!(TaskFailure { token, attempt_id, error, retry, next: self.if_supported(next) })).await
    }

    /// An attempt has an id only once all members know of claims that come with a report.
    fn if_supported(&self, next: Option<&NextClaimRequest>) -> Option<NextClaimRequest> {
        next.filter(|_| self.attempt_id.is_some()).cloned()
    }

    async fn report(&self, verb: &str, body: Value) -> Result<(TaskReported, String), Error> {
        let body = &body;
        let ask = |client: Client| async move {
            let reported = client.tasks().report(&self.id, verb, body.clone()).await?;
            Ok((reported, client.api().to_owned()))
        };
        self.send(Duration::MAX, ask).await
    }

    /// Gives the task back, or reports that the worker has stopped because it was `cancelled`.
    pub async fn give_back(&self, cancelled: bool) -> Result<Task, Error> {
        let report = &TaskGivenBack { token: Some(self.token()), attempt_id: self.attempt_id.clone(), cancelled };
        self.send(Duration::MAX, |client: Client| async move { client.tasks().give_back(&self.id, report).await }).await
    }

    /// Renews the lease at the node of `client`. Returns true if the task must be cancelled.
    pub(super) async fn renew_at(&self, client: Client) -> Result<bool, Error> {
        let renewed = client.tasks().renew_attempt(&self.id, &self.hold()).await?;
        *locked(&self.latest) =
            Latest { token: renewed.token, is_provisional: renewed.provisional, node: client.node() };
        Ok(renewed.cancel)
    }

    /// Sends a request that a node may answer without a quorum. The nodes that could have one get `search_limit`.
    pub(super) async fn send<T, F>(&self, search_limit: Duration, ask: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let Latest { token, node: home, .. } = *locked(&self.latest);
        let limit = search_limit.min(DECISION_TIME);
        let route = Route { limit, search_limit, home: Some(home), is_provisional: token == 0, may_be_unknown: false };
        let ask = |client: Client| {
            let answer = ask(client.clone());
            async move {
                let answer = answer.await;
                // A node on the other side of a partition cannot tell whether the worker has lost its task.
                let is_refused = matches!(&answer, Err(error) if !error.is_temporary());
                if is_refused && token == 0 && client.node() != home && !self.is_known_at(&client).await {
                    let cause = "it has not heard of this attempt yet".to_owned();
                    return Err(Error::Unreachable { api: client.api().to_owned(), cause });
                }
                answer
            }
        };
        self.nodes.or_provisional(route, ask).await
    }

    /// Only an offline task goes on without a quorum.
    async fn send_while_working<T, F>(&self, ask: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        if self.is_offline { self.send(Duration::MAX, ask).await } else { self.nodes.each(DECISION_TIME, ask).await }
    }

    async fn is_known_at(&self, client: &Client) -> bool {
        let task = client.tasks().get(&self.id).await;
        task.is_ok_and(|task| self.attempt_id.as_ref().is_some_and(|id| task.attempt_with(id).is_some()))
    }

    fn hold(&self) -> TaskHold {
        TaskHold { token: Some(self.token()), attempt_id: self.attempt_id.clone() }
    }
}

//! Waits at a node for tasks to finish. A node allows only a few hundred waiting requests, so the waits of a session
//! share them.
//!
//! A new wait must replace the running request. If it always did, a steady flow of waits would let no answer arrive. So
//! each change is followed by a short round that nothing interrupts, and only then by a long one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::base::tasks::Task;
use folkmoot_contract::{AWAIT_ROUND_MS, AWAITED_TASKS_MAX, AwaitedTasks, FinishedTasks, StallReports};
use futures_util::future::{join_all, select_all};
use reqwest::Method;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use super::nodes::{Nodes, Request, closed};
use super::runtimes::spawn_in_background;
use super::session::parse;
use super::{Body, SessionError, boot_time};

const SHORT_ROUND: Duration = Duration::from_millis(50);

type Waiter = oneshot::Sender<Result<Task, SessionError>>;
type Waiters = BTreeMap<String, Vec<Waiter>>;

#[derive(Debug, Clone)]
pub(super) struct Results(mpsc::Sender<(String, Waiter)>);

impl Results {
    /// Starts the task that asks the nodes. It ends when the session is closed or dropped.
    pub(super) fn start(nodes: Arc<Nodes>) -> Self {
        let (sender, arrivals) = mpsc::channel(AWAITED_TASKS_MAX);
        spawn_in_background(async move {
            tokio::select! {
                biased;
                () = nodes.closed() => {}
                () = serve(&nodes, arrivals) => {}
            }
        });
        Self(sender)
    }

    pub(super) async fn wait_for(&self, id: &str) -> Result<Task, SessionError> {
        let (waiter, outcome) = oneshot::channel();
        let _ = self.0.send((id.to_owned(), waiter)).await;
        outcome.await.unwrap_or_else(|_| Err(closed()))
    }
}

async fn serve(nodes: &Nodes, mut arrivals: mpsc::Receiver<(String, Waiter)>) {
    let mut waiters = Waiters::new();
    let mut reports = StallReports::default();
    let mut is_quiet = false;
    loop {
        for _ in 0..arrivals.len() {
            let Ok((id, waiter)) = arrivals.try_recv() else { break };
            waiters.entry(id).or_default().push(waiter);
            is_quiet = false;
        }
        waiters.values_mut().for_each(|same| same.retain(|waiter| !waiter.is_closed()));
        waiters.retain(|_, same| !same.is_empty());
        reports.retain(|id| waiters.contains_key(id));
        let ids = Vec::from_iter(waiters.keys().cloned());
        let abandoned = async {
            for same in waiters.values_mut() {
                for waiter in same {
                    waiter.closed().await;
                }
            }
        };
        tokio::select! {
            answers = round(nodes, &ids, is_quiet), if !ids.is_empty() => {
                answers.into_iter().for_each(|answer| settle(&mut waiters, &mut reports, answer));
                is_quiet = waiters.len() == ids.len();
            }
            arrival = arrivals.recv(), if is_quiet || ids.is_empty() => {
                let Some((id, waiter)) = arrival else { return };
                waiters.entry(id).or_default().push(waiter);
                is_quiet = false;
            }
            () = abandoned, if !ids.is_empty() => {}
        }
    }
}

async fn round(nodes: &Nodes, ids: &[String], is_long: bool) -> Vec<Result<FinishedTasks, SessionError>> {
    let wait = if is_long { Duration::from_millis(AWAIT_ROUND_MS) } else { SHORT_ROUND };
    let wait_ms = wait.min(nodes.options.timeout / 2).as_millis() as u64;
    let request = |ids: &[String]| Box::pin(ask(nodes, AwaitedTasks { ids: ids.to_vec(), wait_ms }));
    let requests = Vec::from_iter(ids.chunks(AWAITED_TASKS_MAX).map(request));
    if is_long { vec![select_all(requests).await.0] } else { join_all(requests).await }
}

async fn ask(nodes: &Nodes, awaited: AwaitedTasks) -> Result<FinishedTasks, SessionError> {
    let body = Some(Body::json(json!(awaited)));
    let request = Request { method: Method::POST, body, ..Request::get("/v1/results".to_owned()) };
    parse(&nodes.read_through_outage(request).await?)
}

fn settle(waiters: &mut Waiters, reports: &mut StallReports, answer: Result<FinishedTasks, SessionError>) {
    let refusal = |problem| SessionError::Refused(serde_json::from_value(problem).unwrap_or_default());
    let outcomes: Vec<_> = match answer {
        Ok(FinishedTasks { items, refused, stalled, unknown }) => {
            for warning in reports.news(stalled, unknown, boot_time()) {
                tracing::warn!("{warning}");
            }
            let refused = refused.into_iter().map(|(id, problem)| (id, Err(refusal(problem))));
            items.into_iter().map(|task| (task.id.clone(), Ok(task))).chain(refused).collect()
        }
        Err(error) => waiters.keys().map(|id| (id.clone(), Err(error.clone()))).collect(),
    };
    for (id, outcome) in outcomes {
        waiters.remove(&id).into_iter().flatten().for_each(|waiter| _ = waiter.send(outcome.clone()));
    }
}

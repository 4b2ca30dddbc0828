//! Decides when a node may answer a request about a task without a quorum.
//!
//! A decision of the voters is always better. So a request first goes to each node that runs, and only after all have
//! refused does it allow a provisional answer, at one of them. The client then stays with that node, so that no task
//! pays for the search again, and looks for a quorum in the background.

use std::time::Duration;

use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{ProblemKind, Queues};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::retry::locked;
use super::rotation::PROBE_TIMEOUT;
use super::{Client, Error};

/// A client that works without a quorum looks this often for a node that has one.
const SEARCH_EVERY: Duration = Duration::from_secs(3);

/// What a caller knows about its request, and how much time it has.
#[derive(Debug, Clone, Copy)]
pub struct Route {
    /// The time limit of one attempt.
    pub(super) limit: Duration,
    /// The time limit of all attempts that allow no provisional answer.
    pub(super) search_limit: Duration,
    /// The node that has given the last answer about the claim.
    pub(super) home: Option<usize>,
    /// True if the claim was made without the voters, so that it is useless to ask for them first.
    pub(super) is_provisional: bool,
    /// True if a node may refuse the request only because it has never heard of the claim.
    pub(super) may_be_unknown: bool,
}

impl Route {
    /// The route of a request whose caller remembers only what the request says. A claim has neither part.
    pub fn of(token: Option<u64>, attempt_id: Option<&str>) -> Self {
        // An attempt with an id may have got a token from the voters meanwhile.
        let is_provisional = token == Some(0) && attempt_id.is_none();
        let may_be_unknown = token.map_or(attempt_id.is_some(), |token| token == 0);
        Self { is_provisional, may_be_unknown, ..Self::within(Duration::MAX) }
    }

    /// The route of a new claim, with the time limit of each attempt.
    pub fn within(limit: Duration) -> Self {
        Self { limit, search_limit: Duration::MAX, home: None, is_provisional: false, may_be_unknown: false }
    }

    fn passes_on(self, error: &Error) -> bool {
        let is_unknown_there = self.may_be_unknown && matches!(error.status(), Some(404 | 409 | 423));
        error.is_temporary() || matches!(error, Error::Untrusted { .. }) || is_unknown_there
    }
}

/// The node at which a client works while none of its nodes has a quorum.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fallback {
    node: usize,
    /// The boot time of the last search for a quorum.
    searched: Duration,
}

/// The nodes that have failed, with their errors.
type Failures = Vec<(usize, Error)>;

impl Client {
    /// Sends a request about a task, and allows a provisional answer if no node has a quorum. `ask` gets a client of
    /// one node, and may be called several times.
    #[doc(hidden)]
    pub async fn or_provisional<T, F>(&self, route: Route, ask: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        // Whoever has chosen the node has also chosen what it may answer.
        if self.pinned.is_some() {
            return ask(self.clone()).await;
        }
        // Boxed, or each caller would have room for several attempts.
        let by_voters = |node, limit| Box::pin(self.attempt(node, limit, ask(self.at(node))));
        let provisionally =
            |node, limit| Box::pin(self.attempt(node, limit, ask(self.at(node).allowing_provisional())));

        // A node asks its voters first anyway, and no other node could refuse.
        if self.rotation.len() == 1 {
            return provisionally(0, route.limit).await;
        }
        if route.is_provisional {
            let first = route.home.unwrap_or_else(|| self.node());
            let route = Route { search_limit: Duration::MAX, ..route };
            return self.at_running_nodes(first, route, provisionally).await.map_err(most_telling)?;
        }
        if let Some(node) = self.fallback_node() {
            match provisionally(route.home.unwrap_or(node), route.limit).await {
                Err(error) if route.passes_on(&error) => *locked(&self.rotation.fallback) = None,
                outcome => return outcome,
            }
        }

        let mut failures = match self.at_running_nodes(self.node(), route, by_voters).await {
            Ok(outcome) => return outcome,
            Err(failures) => failures,
        };
        let Some(node) = self.stand_in(route, &failures).await else { return Err(most_telling(failures)) };
        self.rotation.choose(node);
        match provisionally(node, route.limit).await {
            Ok(answer) => {
                *locked(&self.rotation.fallback) = Some(Fallback { node, searched: boot_time() });
                Ok(answer)
            }
            Err(error) if error.is_temporary() => {
                failures.retain(|(_, earlier)| earlier.is_unknown());
                failures.push((node, error));
                Err(most_telling(failures))
            }
            Err(error) => Err(error),
        }
    }

    /// Asks `first`, and then the other nodes in the order in which they pass a health check. So all dead addresses
    /// together cost one short wait. Returns the first outcome that is not passed on.
    async fn at_running_nodes<T, F>(
        &self,
        first: usize,
        route: Route,
        ask: impl Fn(usize, Duration) -> F,
    ) -> Result<Result<T, Error>, Failures>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let end = boot_time().saturating_add(route.search_limit);
        let left = || end.saturating_sub(boot_time());
        let mut untried = Vec::from_iter(0..self.rotation.len());
        let mut failures = Failures::new();
        let mut next = Some(first);
        while let Some(node) = next {
            match ask(node, route.limit.min(left())).await {
                Err(error) if route.passes_on(&error) => failures.push((node, error)),
                outcome => {
                    if node != first {
                        self.rotation.choose(node);
                    }
                    return Ok(outcome);
                }
            }
            self.rotation.leave(node);
            untried.retain(|other| *other != node);
            next = timeout(left(), self.first_to_answer(&untried)).await.ok().flatten();
        }
        Err(failures)
    }

    async fn first_to_answer(&self, nodes: &[usize]) -> Option<usize> {
        let mut checks = FuturesUnordered::new();
        for &node in nodes {
            checks.push(async move { self.answers(node).await.then_some(node) });
        }
        while let Some(check) = checks.next().await {
            if check.is_some() {
                return check;
            }
        }
        None
    }

    /// Chooses a node that runs, but reaches no voters. The node of the claim comes first, because it has the writes
    /// of the work.
    async fn stand_in(&self, route: Route, failures: &Failures) -> Option<usize> {
        let mut cut_off = Vec::new();
        let mut silent = Vec::new();
        for (node, error) in failures {
            if matches!(error.kind(), Some(ProblemKind::NoQuorum | ProblemKind::Undecided)) {
                cut_off.push(*node);
            } else if matches!(error, Error::NoAnswer { .. }) {
                silent.push(*node);
            }
        }
        if let Some(node) = route.home.filter(|home| cut_off.contains(home)).or(cut_off.first().copied()) {
            return Some(node);
        }
        // A node that has not noticed the cut yet lets a request wait for the voters, longer than a renewal can.
        timeout(route.limit / 4, self.first_to_answer(&silent)).await.ok().flatten()
    }

    /// The node at which this client works without a quorum. Begins a search for a quorum if one is due.
    fn fallback_node(&self) -> Option<usize> {
        let mut fallback = locked(&self.rotation.fallback);
        let fallback = fallback.as_mut()?;
        if boot_time() >= fallback.searched + SEARCH_EVERY {
            fallback.searched = boot_time();
            for node in 0..self.rotation.len() {
                tokio::spawn(self.at(node).end_fallback_if_quorum());
            }
        }
        Some(fallback.node)
    }

    async fn end_fallback_if_quorum(self) {
        // The token of a worker may read the queues, but usually not the voters.
        let may_have_quorum = match timeout(PROBE_TIMEOUT, self.read::<Queues>("/v1/queues")).await {
            Ok(Ok(queues)) => !queues.stale,
            Ok(Err(error)) => error.status() == Some(403),
            Err(_) => false,
        };
        if may_have_quorum {
            *locked(&self.rotation.fallback) = None;
        }
    }
}

/// A caller must first learn that its request may have been applied. Next comes the word of a node that runs.
fn most_telling(mut failures: Failures) -> Error {
    let unknown = failures.iter().position(|(_, error)| error.is_unknown());
    let refused = failures.iter().position(|(_, error)| matches!(error, Error::Refused(_)));
    failures.swap_remove(unknown.or(refused).unwrap_or_default()).1
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use axum::Router;
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing::{get, post};
    use folkmoot_contract::PROVISIONAL;
    use parking_lot::Mutex;
    use serde_json::json;

    use super::*;
    use crate::Target;
    use crate::http::tests::serve;

    const NO_QUORUM: (u16, &str) = (503, "no-quorum");
    const UNDECIDED: (u16, &str) = (504, "undecided");
    const NOT_HOLDER: (u16, &str) = (409, "not-holder");

    /// Nodes that refuse a request until they have a quorum. Those that lack only the quorum accept the header.
    struct Nodes {
        client: Client,
        has_quorum: Vec<Arc<AtomicBool>>,
        /// The node of each request, and whether it allowed a provisional answer.
        asked: Arc<Mutex<Vec<(usize, bool)>>>,
    }

    impl Nodes {
        async fn refusing_with(refusals: &[(u16, &'static str)]) -> Self {
            let asked = Arc::<Mutex<Vec<_>>>::default();
            let has_quorum = Vec::from_iter(refusals.iter().map(|_| Arc::new(AtomicBool::new(false))));
            let mut addresses = Vec::new();
            for (node, &(status, code)) in refusals.iter().enumerate() {
                let (asked, quorum) = (asked.clone(), has_quorum[node].clone());
                let answer = move |headers: HeaderMap| async move {
                    let allows = headers.contains_key(PROVISIONAL.0);
                    asked.lock().push((node, allows));
                    if quorum.load(Ordering::Relaxed) || allows && (status, code) != NOT_HOLDER {
                        return (StatusCode::OK, node.to_string());
                    }
                    let problem = json!({ "type": format!("urn:folkmoot:problem:{code}"), "title": "No" });
                    (StatusCode::from_u16(status).unwrap(), problem.to_string())
                };
                let quorum = has_quorum[node].clone();
                let queues =
                    move || async move { json!({ "items": [], "stale": !quorum.load(Ordering::Relaxed) }).to_string() };
                let routes = Router::new().route("/x", post(answer)).route("/v1/queues", get(queues));
                addresses.push(serve(routes).await.api().to_owned());
            }
            Self { client: Client::of(&Target { addresses, ..Target::default() }).unwrap(), has_quorum, asked }
        }

        /// Returns the node that has answered, and all requests.
        async fn ask(&self, route: Route) -> (usize, Vec<(usize, bool)>) {
            let ask = |client: Client| async move { client.call(reqwest::Method::POST, "/x", &()).await };
            (self.client.or_provisional(route, ask).await.unwrap(), std::mem::take(&mut *self.asked.lock()))
        }
    }

    #[tokio::test]
    async fn a_node_with_a_quorum_comes_before_a_provisional_answer() {
        let nodes = Nodes::refusing_with(&[NO_QUORUM, NO_QUORUM]).await;
        nodes.has_quorum[1].store(true, Ordering::Relaxed);
        assert_eq!(nodes.ask(Route::of(Some(7), None)).await, (1, vec![(0, false), (1, false)]));
    }

    #[tokio::test]
    async fn a_client_stays_with_the_node_of_its_claim_until_another_has_a_quorum() {
        let nodes = Nodes::refusing_with(&[NO_QUORUM, UNDECIDED]).await;
        let route = Route::of(Some(7), None);
        assert_eq!(nodes.ask(Route { home: Some(1), ..route }).await, (1, vec![(0, false), (1, false), (1, true)]));
        assert_eq!(nodes.ask(route).await, (1, vec![(1, true)]));

        nodes.has_quorum[0].store(true, Ordering::Relaxed);
        while nodes.ask(route).await.0 != 0 {
            locked(&nodes.client.rotation.fallback).iter_mut().for_each(|it| it.searched = Duration::ZERO);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test]
    async fn a_provisional_claim_passes_a_node_that_has_never_heard_of_it() {
        let nodes = Nodes::refusing_with(&[NOT_HOLDER, NO_QUORUM]).await;
        assert_eq!(nodes.ask(Route::of(Some(0), None)).await, (1, vec![(0, true), (1, true)]));
        let nodes = Nodes::refusing_with(&[NOT_HOLDER, NO_QUORUM]).await;
        assert_eq!(nodes.ask(Route::of(Some(0), Some("a"))).await, (1, vec![(0, false), (1, false), (1, true)]));
    }
}

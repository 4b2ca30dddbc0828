//! Sends requests about leases. It moves to the next node if a node hangs or reaches no quorum.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_contract::base::session::SessionToken;
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{QueueClaim, QueueClaimRequest, WAIT_MS_MAX};

use super::retry::{locked, merged};
use super::rotation::{PROBE_TIMEOUT, Rotation, Verdict};
use super::{Client, Error, Route, Session};

/// The time limit of one decision. A node waits 5 s for the voters, and then answers with an error.
pub const DECISION_TIME: Duration = Duration::from_secs(6);
/// This long after a deadline, a node gets a first check, with this time limit.
const OVERDUE: Duration = Duration::from_millis(100);
const OVERDUE_TIMEOUT: Duration = Duration::from_millis(400);
/// The pause before each further check.
const PROBE_PAUSE: Duration = Duration::from_millis(250);

/// The end of a caller's wait. After it, only a node that runs gets more time, to finish one decision. A frozen node
/// is left after half a second.
#[derive(Debug, Clone, Copy)]
pub struct Deadline {
    end: Duration,
    first_check: Duration,
}

impl Deadline {
    /// A `wait` of zero only forbids waiting for others. It is no time limit, so a slow node gets 2 s for its check.
    pub fn after(wait: Duration) -> Self {
        let first_check = if wait.is_zero() { PROBE_TIMEOUT } else { OVERDUE_TIMEOUT };
        Self { end: boot_time().saturating_add(wait), first_check }
    }

    /// The time until the deadline. It also runs while the host is suspended.
    pub fn left(self) -> Duration {
        self.end.saturating_sub(boot_time())
    }

    /// True if no time is left.
    pub fn has_passed(self) -> bool {
        self.left().is_zero()
    }
}

/// The nodes of a client. Use it only for requests that are safe to repeat at another node.
#[derive(Debug, Clone)]
pub struct Failover {
    client: Client,
    /// The session through which a holder reads and writes its documents, if it has one.
    session: Option<Session>,
    /// The rotation of a plain client. A grant moves it to the node that has the writes of the earlier holders.
    pub(super) follower: Option<Arc<Rotation>>,
    turn: Option<Arc<Turn>>,
}

/// The time from a grant to its release.
#[derive(Debug)]
struct Turn {
    /// The result of [`Failover::gaps`] at the grant.
    gaps: u64,
    /// The index of the node that made the grant.
    node: usize,
    /// True if the next holder must be told that writes may be missing.
    warns: AtomicBool,
}

impl Session {
    /// Like [`Client::failover`], for a holder that reads and writes through this session. The session then sees the
    /// writes of earlier holders at any node. Call [`Session::flush`] before a release.
    #[doc(hidden)]
    pub fn failover(&self) -> Failover {
        // A release goes to the node that has the session's writes.
        Failover { client: self.nodes.client.clone(), session: Some(self.clone()), follower: None, turn: None }
    }
}

impl Client {
    /// The nodes of this client, for requests about leases. A grant moves this client to the node that made it, which
    /// has the writes of the earlier holders. Only [`Session::failover`] also finds them after a later move.
    #[doc(hidden)]
    pub fn failover(&self) -> Failover {
        Failover { client: self.with_own_rotation(), session: None, follower: Some(self.rotation.clone()), turn: None }
    }
}

impl Failover {
    /// Call this with the `clock` of a new grant, and the [address](Client::api) of the node that made it. Renew and
    /// release through the result, which passes your writes to the next holder.
    #[must_use]
    pub fn with_grant_from(&self, api: &str, clock: &str) -> Self {
        let node = self.node_at(api);
        if let Some(session) = &self.session {
            locked(&session.nodes.session_clock).advance(None, Some(clock));
        }
        if let Some(follower) = &self.follower {
            follower.choose(node);
        }
        Self { turn: Some(Arc::new(Turn { gaps: self.gaps(), node, warns: false.into() })), ..self.clone() }
    }

    /// The index of the node with this address.
    pub(super) fn node_at(&self, api: &str) -> usize {
        let mut nodes = 0..self.client.rotation.len();
        nodes.find(|node| self.client.connection.api(*node) == api).unwrap_or_else(|| self.client.node())
    }

    /// Rises whenever a release may no longer cover all writes. Without a session, it covers those at its own node.
    fn gaps(&self) -> u64 {
        match &self.session {
            Some(session) => locked(&session.nodes.session_clock).gaps,
            None => self.client.rotation.moves(),
        }
    }

    pub(super) fn warn_next_holder(&self, warns: bool) {
        self.turn.iter().for_each(|turn| turn.warns.store(warns, Ordering::Relaxed));
    }

    /// The clock that a holder sends to `node`.
    fn clock(&self, node: usize) -> Option<String> {
        let turn = self.turn.as_ref()?;
        let clock = self.session.as_ref().and_then(|session| session.nodes.clock());
        let has_moved = node != turn.node || self.follower.as_ref().is_some_and(|follower| follower.current() != node);
        let wrote_elsewhere = self.session.is_none() && has_moved;
        match turn.warns.load(Ordering::Relaxed) || turn.gaps != self.gaps() || wrote_elsewhere {
            true => Some(merged(&clock.unwrap_or_default(), &SessionToken::INCOMPLETE.to_string())),
            false => clock,
        }
    }

    /// True if a request can move to another node.
    pub fn has_several_nodes(&self) -> bool {
        self.client.rotation.len() > 1
    }

    /// Makes one attempt, which may take the time `limit`. After a temporary error, it moves to the next node.
    pub async fn once<T, F>(&self, limit: Duration, ask: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.in_turn(1, |client| (limit, ask(client))).await
    }

    /// Tries each node once.
    pub async fn each<T, F>(&self, limit: Duration, ask: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.in_turn(self.client.rotation.len(), |client| (limit, ask(client))).await
    }

    /// Like [`Failover::each`], for a request about a task. If no node has a quorum, one may answer provisionally.
    pub async fn or_provisional<T, F>(&self, route: Route, ask: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.client.or_provisional(route, |client| ask(client.with_clock(self.clock(client.node())))).await
    }

    /// Claims the next task of a queue, and also returns the [address](Client::api) of the node that has answered. The
    /// future of `stop` ends the wait for a task.
    pub async fn claim_from<F: Future<Output = ()> + Send + 'static>(
        &self,
        queue: &str,
        request: &QueueClaimRequest,
        stop: impl Fn() -> F,
    ) -> Result<(QueueClaim, String), Error> {
        let ask = |client: Client, wait_ms: u64| {
            let (request, stop) = (QueueClaimRequest { wait_ms, ..request.clone() }, stop());
            async move {
                let claimed = client.queues().claim_unless(queue, &request, stop).await?;
                Ok::<_, Error>((claimed, client.api().to_owned()))
            }
        };
        let is_withheld = |claimed: &QueueClaim| matches!(claimed, QueueClaim::Nothing { drained: Some(_), .. });
        let route = Route::within(Duration::from_millis(request.wait_ms) + DECISION_TIME);
        let first = self.or_provisional(route, |client| ask(client, request.wait_ms)).await?;
        if !is_withheld(&first.0) {
            return Ok(first);
        }
        // Only the node of the worker's host hands out tasks with needs, and that may be any of the others.
        let asked = self.node_at(&first.1);
        for node in 0..self.client.rotation.len() {
            if node != asked
                && let Ok(answer) = self.client.attempt(node, DECISION_TIME, ask(self.client.at(node), 0)).await
                && !is_withheld(&answer.0)
            {
                self.client.rotation.choose(node);
                return Ok(answer);
            }
        }
        Ok(first)
    }

    /// Like [`Failover::each`], for a request that a node answers without waiting, while the caller has a deadline.
    pub async fn within<T, F>(&self, deadline: Deadline, ask: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.each(DECISION_TIME, |client| unless_frozen(client.clone(), deadline, ask(client))).await
    }

    /// Like [`Failover::within`], for a request that may wait at its node. `ask` gets the `wait_ms` of each attempt.
    pub async fn waiting<T, F>(&self, deadline: Deadline, ask: impl Fn(Client, u64) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let ask = |client: Client| {
            let wait = deadline.left().min(Duration::from_millis(WAIT_MS_MAX));
            (wait + DECISION_TIME, unless_frozen(client.clone(), deadline, ask(client, wait.as_millis() as u64)))
        };
        self.in_turn(self.client.rotation.len(), ask).await
    }

    /// `ask` returns the time limit of an attempt, and its answer. If all attempts fail, this returns the last error.
    async fn in_turn<T, F>(&self, attempts: usize, ask: impl Fn(Client) -> (Duration, F)) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let attempt = |node| {
            let (limit, answer) = ask(self.client.at(node).with_clock(self.clock(node)));
            self.client.attempt(node, limit, answer)
        };
        let verdict = |error: &Error| if error.is_temporary() { Verdict::PassOn } else { Verdict::Stay };
        let outcome = self.client.rotation.in_turn(attempts, attempt, verdict).await;
        outcome.map_err(|mut failures| failures.remove(attempts - 1))?
    }

    /// Repeats [`Failover::each`] after temporary errors, until [`boot_time`] reaches `end`.
    pub async fn until<T, F>(&self, end: Duration, limit: Duration, ask: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.repeat(end, || self.each(limit, &ask)).await
    }

    /// Repeats `ask` after temporary errors, until [`boot_time`] reaches `end`.
    pub async fn repeat<T, F>(&self, end: Duration, ask: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            match ask().await {
                Err(error) if error.is_temporary() && boot_time() < end => self.pause().await,
                answer => return answer,
            }
        }
    }

    /// Waits before the next attempt. The jitter keeps clients from returning to a restarted node all at once.
    pub async fn pause(&self) {
        folkmoot_handles::background::pause().await;
    }
}

/// Once the deadline has passed, waits for `answer` only while the node answers health checks.
pub async fn unless_frozen<T>(
    client: Client,
    deadline: Deadline,
    answer: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let frozen = async {
        tokio::time::sleep(deadline.left().saturating_add(OVERDUE)).await;
        let mut limit = deadline.first_check;
        while tokio::time::timeout(limit, client.get("/healthz")).await.is_ok() {
            limit = PROBE_TIMEOUT;
            tokio::time::sleep(PROBE_PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        answer = answer => answer,
        () = frozen => Err(Error::NoAnswer { api: client.api().to_owned(), cause: "it hangs".into(), is_write: true }),
    }
}

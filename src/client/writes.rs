//! Sends one request of a session at a time, with as many waiting writes as fit. Each write is applied at most once.
//!
//! A node recognises the repeat of a write by its ticket and its number, but only if it has the first write. So after a
//! lost answer, the write is repeated only at the same node. Any other node could be on the other side of a partition.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

use folkmoot_contract::{ProblemKind, Receipt, SHARED_WRITES_MAX, WriteTicket};
use folkmoot_handles::backend::lock_marks;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;

use super::address::query;
use super::backlog::{Backlog, UpdateId, WriteResult};
use super::closing::Losses;
use super::marks::QuorumWait;
use super::nodes::{Nodes, Request};
use super::retry::locked;
use super::rotation::SILENCE_MAX;
use super::runtimes::spawn_in_background;
use super::{Answer, Error, Priority, SessionError, shared};

/// A write is never repeated later than this. It may have an idempotency key of the caller, and by default, the nodes
/// forget a key after twice this time.
const REPEAT_AGE_MAX: Duration = Duration::from_secs(12 * 3_600);
/// One write gets at most this many new tickets. Only a load balancer makes so many stale.
const RENEWALS_MAX: usize = 8;
const NO_SENDER: &str = "the task that sends the writes of this session does not run, so nothing was written. Look for \
                         the cause in the log, and create a new `Client`";

/// The result of a queued write. If you drop it, the write stays in the queue.
#[derive(Debug)]
pub struct Pending<T>(oneshot::Receiver<WriteResult>, PhantomData<fn() -> T>);

impl<T: DeserializeOwned> Future for Pending<T> {
    type Output = Result<T, SessionError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|outcome| parse_result(&answer_of(outcome)?))
    }
}

impl Pending<Receipt> {
    /// Like awaiting this value, but also sets [`Receipt::replayed`], which comes in a header.
    pub(super) async fn receipt(self) -> Result<Receipt, SessionError> {
        let answer = answer_of(self.0.await)?;
        Ok(Receipt { replayed: answer.replayed, ..parse_result(&answer)? })
    }
}

fn answer_of(outcome: Result<WriteResult, oneshot::error::RecvError>) -> WriteResult {
    outcome.map_err(|_| SessionError::OutcomeUnknown("the task that sends the writes has ended".to_owned()))?
}

fn parse_result<T: DeserializeOwned>(answer: &Answer) -> Result<T, SessionError> {
    let malformed = |error| SessionError::OutcomeUnknown(format!("cannot understand the answer: {error}"));
    serde_json::from_slice(&answer.body).map_err(malformed)
}

#[derive(Debug, Clone)]
pub(super) struct Writes {
    backlog: watch::Sender<Backlog>,
    wake: mpsc::Sender<()>,
    queue_max: usize,
}

impl Writes {
    /// Starts the task that sends the writes. It ends when all clones are dropped and the queue is empty.
    pub(super) fn start(nodes: Arc<Nodes>) -> Self {
        let (wake, woken) = mpsc::channel(1);
        let backlog = watch::Sender::new(Backlog::default());
        let writes = Self { backlog: backlog.clone(), wake, queue_max: nodes.options.queue_max };
        let sender = Sender {
            nodes,
            backlog,
            ticket: None,
            number: 0,
            confirmed: None,
            sharing: Sharing::default(),
            quorum_wait: QuorumWait::default(),
        };
        spawn_in_background(sender.run(woken));
        writes
    }

    pub(super) fn add<T>(&self, request: Request, priority: Priority) -> Result<Pending<T>, SessionError> {
        let result = self.modify(|backlog| backlog.add(request.marked(), priority, None, self.queue_max))?;
        Ok(Pending(result, PhantomData))
    }

    /// Takes a place for an update of the document at `path`.
    pub(super) fn begin_update(&self, path: String, priority: Priority) -> Result<UpdatePlace, SessionError> {
        let (id, earlier) =
            self.modify(|backlog| backlog.begin_update(Request::get(path), priority, self.queue_max))?;
        Ok(UpdatePlace { writes: self.clone(), id, priority, earlier, marks: lock_marks() })
    }

    /// Refuses new writes. The queued ones are still sent.
    pub(super) fn seal(&self) {
        self.backlog.send_modify(Backlog::seal);
    }

    /// Call this once the nodes are closed. Gives each remaining write its error, and returns the losses since `seal`.
    pub(super) async fn close(&self) -> Losses {
        self.backlog.send_modify(Backlog::end_updates);
        let _ = self.wake.try_send(());
        self.flush().await;
        let mut losses = Losses::default();
        self.backlog.send_modify(|backlog| losses = backlog.take_losses());
        losses
    }

    /// True if a write is on its way, or waits only for a node.
    pub(super) fn has_ready(&self) -> bool {
        self.backlog.borrow().has_ready()
    }

    pub(super) fn queued(&self) -> usize {
        self.backlog.borrow().len()
    }

    /// Does not wait for writes that are queued later.
    pub(super) async fn flush(&self) {
        let queued = self.backlog.borrow().requests();
        self.until_ended(&queued).await;
    }

    async fn until_ended(&self, requests: &[Weak<Request>]) {
        let _ = self.backlog.subscribe().wait_for(|_| requests.iter().rev().all(|it| it.strong_count() == 0)).await;
    }

    /// Changes the backlog, and wakes the sender.
    fn modify<T>(&self, change: impl FnOnce(&mut Backlog) -> Result<T, SessionError>) -> Result<T, SessionError> {
        let mut outcome = Err(SessionError::Invalid(NO_SENDER.to_owned()));
        if !self.wake.is_closed() {
            self.backlog.send_modify(|backlog| outcome = change(backlog));
            let _ = self.wake.try_send(());
        }
        outcome
    }
}

/// The place of an update among the writes of its document. The later ones wait until it is dropped.
pub(super) struct UpdatePlace {
    writes: Writes,
    id: UpdateId,
    priority: Priority,
    earlier: Vec<Weak<Request>>,
    /// Those of the code that has called the update. Another task may poll it.
    marks: Option<Arc<str>>,
}

impl UpdatePlace {
    /// Waits for the writes and updates whose results this update must see.
    pub(super) async fn wait_for_earlier(&self) {
        self.writes.until_ended(&self.earlier).await;
    }

    /// Adds the marks of the code that has called the update.
    pub(super) fn marked(&self, request: Request) -> Request {
        request.marked().marked_with(self.marks.as_deref())
    }

    /// Sends a write ahead of those that wait for this update.
    pub(super) async fn write(&self, request: Request) -> Result<Receipt, SessionError> {
        let queue_max = self.writes.queue_max;
        let request = self.marked(request);
        let result = self.writes.modify(|backlog| backlog.add(request, self.priority, Some(self.id), queue_max))?;
        Pending::<Receipt>(result, PhantomData).await
    }
}

impl Drop for UpdatePlace {
    fn drop(&mut self) {
        self.writes.backlog.send_modify(|backlog| backlog.end_update(self.id));
        let _ = self.writes.wake.try_send(());
    }
}

struct Sender {
    nodes: Arc<Nodes>,
    backlog: watch::Sender<Backlog>,
    ticket: Option<String>,
    number: u64,
    /// The node that has confirmed the last write at its first attempt, and the time of that answer.
    confirmed: Option<(usize, Instant)>,
    sharing: Sharing,
    quorum_wait: QuorumWait,
}

/// Decides whether the next request is shared.
#[derive(Default)]
struct Sharing {
    /// True if the node of the ticket takes shared requests.
    is_offered: bool,
    /// This many writes must first travel alone.
    alone: usize,
    /// It grows while shared requests achieve no more than separate ones, for example because all writes are slow.
    backoff: usize,
}

impl Sharing {
    fn note(&mut self, results: &[Option<WriteResult>]) {
        let has_paid_off = results.iter().flatten().count() > 1;
        self.backoff = if has_paid_off { 0 } else { (2 * self.backoff + 1).min(SHARED_WRITES_MAX) };
        self.alone = self.backoff.max(usize::from(results.iter().any(Option::is_none)));
    }
}

impl Sender {
    async fn run(mut self, mut woken: mpsc::Receiver<()>) {
        while woken.recv().await.is_some() {
            while self.backlog.borrow().has_ready() {
                let outcome = self.deliver_unless_closed().await;
                let results = self.results_of(outcome);
                let is_unknown = results.iter().any(|it| matches!(it, Some(Err(SessionError::OutcomeUnknown(_)))));
                locked(&self.nodes.session_clock).gaps += u64::from(is_unknown);
                self.backlog.send_modify(|backlog| backlog.finish(results));
            }
        }
    }

    /// Turns the outcome of a request into the results of its writes.
    fn results_of(&mut self, outcome: WriteResult) -> Vec<Option<WriteResult>> {
        let sent = self.backlog.borrow().sent();
        if sent <= 1 {
            self.sharing.alone = self.sharing.alone.saturating_sub(1);
            return vec![Some(outcome)];
        }
        let client = &self.nodes.client;
        let parsed = outcome.and_then(|answer| shared::results_of(client, &answer).map_err(SessionError::from));
        let results: Vec<Option<WriteResult>> = match parsed {
            Ok(results) => results.into_iter().map(|result| result.map(as_if_alone)).collect(),
            Err(error @ SessionError::OutcomeUnknown(_)) => (0..sent).map(|_| Some(Err(error.clone()))).collect(),
            // Nothing was written. Each write gets its own error when it travels alone.
            Err(_) => Vec::new(),
        };
        self.sharing.note(&results);
        results
    }

    async fn deliver_unless_closed(&mut self) -> WriteResult {
        let nodes = self.nodes.clone();
        let outcome = tokio::select! {
            biased;
            () = nodes.closed() => None,
            outcome = self.deliver() => Some(outcome),
        };
        outcome.ok_or_else(|| match self.backlog.borrow().sent() > 0 {
            true => SessionError::OutcomeUnknown("the session was closed".to_owned()),
            false => SessionError::Unavailable("the session was closed before it sent this write".to_owned()),
        })?
    }

    /// Tries the nodes in turn, until one may have received a write.
    async fn deliver(&mut self) -> WriteResult {
        let mut node = self.nodes.client.node();
        let mut retry = self.nodes.retry();
        let mut renewals = 0;
        let nodes = self.nodes.client.rotation.len();
        loop {
            let error = match self.send_next(node).await {
                // A partition can last long, and the later writes need no quorum.
                Err(error) if error.kind() == Some(ProblemKind::NoQuorum) && self.quorum_wait.gives_up(nodes) => {
                    return Err(error);
                }
                Err(error) if error.is_stale_ticket() => error,
                Err(error) if error.is_temporary() && !matches!(error, SessionError::OutcomeUnknown(_)) => error,
                outcome => return outcome,
            };
            self.backlog.send_modify(Backlog::take_back);
            if error.is_stale_ticket() {
                // Take a new id, because a copy of this process may use the old one.
                self.ticket = None;
                renewals += 1;
                if renewals > RENEWALS_MAX {
                    let cause =
                        "refuses its own tickets, so nothing was written: each URL must lead to exactly one node";
                    return Err(SessionError::Unavailable(format!(
                        "{} {cause}",
                        self.nodes.client.connection.api(node)
                    )));
                }
            } else {
                node = self.nodes.client.rotation.leave(node);
                sleep(retry.after(error, &self.nodes.session_clock)?).await;
            }
        }
    }

    async fn send_next(&mut self, node: usize) -> WriteResult {
        self.prepare(node).await?;
        // Choose the write only now, because a more urgent one may have come meanwhile.
        let mut next = None;
        let may_share = self.sharing.is_offered && self.sharing.alone == 0;
        self.backlog.send_modify(|backlog| next = backlog.send_next(may_share));
        let request = next.expect("only this task can take the last write that is ready");
        self.quorum_wait.on_send(&request);
        if request.is_decision() {
            return self.nodes.ask(&request).await;
        }
        self.number += 1;
        let number =
            format!("{}:{}:{:x}", self.ticket.as_deref().unwrap_or_default(), self.number, rand::random::<u64>());
        // The wall clock also runs while the host is suspended.
        let since = SystemTime::now();
        let outcome = self.nodes.send(node, &request, self.nodes.clock(), Some(&number)).await;
        self.confirmed = outcome.is_ok().then(|| (node, Instant::now()));
        if outcome.is_ok() {
            self.quorum_wait.on_success();
        }
        // A repeat of an applied write would only get the same problem.
        let is_applied = outcome.as_ref().is_err_and(Error::is_applied);
        match outcome.map_err(SessionError::from) {
            Err(SessionError::OutcomeUnknown(_)) if !is_applied => {
                repeat(&self.nodes, node, &request, &number, since).await
            }
            outcome => outcome,
        }
    }

    /// Gets a ticket, unless the node has just answered. If the node hangs, the write stays unsent and can move.
    async fn prepare(&mut self, node: usize) -> Result<(), SessionError> {
        if self.confirmed.take().is_some_and(|(last, at)| last == node && at.elapsed() < SILENCE_MAX) {
            return Ok(());
        }
        let request = Request::get(format!("/v1/ticket{}", query(&json!({ "previous": self.ticket }))));
        let answer = self.nodes.send(node, &request, None, None).await;
        let issued = answer.and_then(|answer| self.nodes.client.parse::<WriteTicket>(&answer));
        match issued.map_err(SessionError::from) {
            Err(SessionError::OutcomeUnknown(cause)) => Err(SessionError::Unavailable(cause)),
            issued => {
                let WriteTicket { ticket, shared_writes } = issued?;
                self.ticket = Some(ticket);
                self.sharing.is_offered = shared_writes;
                Ok(())
            }
        }
    }
}

/// If the task panics, nobody may wait for a result any longer.
impl Drop for Sender {
    fn drop(&mut self) {
        self.backlog.send_modify(|backlog| *backlog = Backlog::default());
    }
}

/// The result of a write in a shared request, as the answer to a request of its own.
fn as_if_alone(result: Result<shared::Applied, Error>) -> WriteResult {
    Ok(result?.into_answer())
}

async fn repeat(nodes: &Nodes, node: usize, request: &Request, number: &str, since: SystemTime) -> WriteResult {
    let mut retry = nodes.retry();
    let mut cause = "it is too old to repeat".to_owned();
    let age = || since.elapsed().unwrap_or_default();
    while age() < REPEAT_AGE_MAX {
        // Send a clock, even an empty one. A restarted node then first fetches the writes that it lost.
        let error = match nodes.send(node, request, Some(nodes.clock().unwrap_or_default()), Some(number)).await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        use ProblemKind::{Internal, Storage, StorageFull};
        let is_broken = error.is_applied() || matches!(error.kind(), Some(Internal | Storage | StorageFull));
        let error = SessionError::from(error);
        // The writes of a refused shared request would be sent again, while its first attempt may still arrive.
        if covers_first_attempt(&error) && !request.path.starts_with(shared::PATH) {
            return Err(error);
        }
        // The node would give each further repeat the same answer. The later writes must not wait for that.
        if is_broken || !error.is_temporary() || (error.is_lasting() && error.code().is_some()) {
            cause = error.cause();
            break;
        }
        // Giving up early helps only if the next write has another node to go to.
        let besides = (age() < nodes.options.timeout).then_some(node);
        if age() >= nodes.options.failover_wait && nodes.client.any_answers(besides).await {
            cause = error.cause();
            break;
        }
        sleep(retry.pause(&error)).await;
    }
    nodes.client.rotation.leave(node);
    Err(SessionError::OutcomeUnknown(format!("{} has not confirmed it: {cause}", nodes.client.connection.api(node))))
}

/// A refusal of the token or of the ticket says nothing about the first attempt. Nor does that of a proxy.
fn covers_first_attempt(error: &SessionError) -> bool {
    let SessionError::Refused(problem) = error else { return false };
    let is_about_write = error.is_full() || !(error.is_temporary() || matches!(problem.status, 401 | 403 | 410));
    is_about_write && problem.code().is_some()
}

//! Chooses the node for each request: a client stays with one node until that fails, and then takes the next.
//!
//! Plain requests, sessions, leases and watches all move in this way. They differ only in their [`Verdict`] on an
//! error, because that depends on whether the request is safe to repeat.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Mutex;

use super::provisional::Fallback;
use super::{Client, Error};

/// After this time without an answer, the client checks that the node still runs.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(1);
/// The time limit of that check. Even a busy node answers it at once.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const HANGS: &str = "it hangs, and another node runs";

/// The place of a client among its nodes, which are numbered in the order of their addresses.
#[derive(Debug)]
pub(super) struct Rotation {
    current: AtomicUsize,
    moves: AtomicU64,
    /// For each node, the end of its last check, and whether it hung. All waiting requests share one check.
    checks: Vec<Mutex<Option<(Instant, bool)>>>,
    /// Set while the client works on tasks without a quorum.
    pub(super) fallback: std::sync::Mutex<Option<Fallback>>,
}

/// What follows from the error of one node.
pub(super) enum Verdict {
    /// The error is the answer, and the client stays.
    Stay,
    /// Later requests go to the next node. This one must not, because it may have been applied.
    Leave,
    /// This request goes to the next node too.
    PassOn,
}

impl Rotation {
    pub(super) fn new(nodes: usize) -> Self {
        let checks = (0..nodes).map(|_| Mutex::default()).collect();
        Self { current: 0.into(), moves: 0.into(), checks, fallback: None.into() }
    }

    /// The number of nodes. There is at least one.
    pub(super) fn len(&self) -> usize {
        self.checks.len()
    }

    pub(super) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// The number of times that a request has left a node for another.
    pub(super) fn moves(&self) -> u64 {
        self.moves.load(Ordering::Relaxed)
    }

    pub(super) fn choose(&self, node: usize) {
        self.current.store(node, Ordering::Relaxed);
    }

    pub(super) fn after(&self, node: usize) -> usize {
        (node + 1) % self.len()
    }

    /// Returns the node after `node`. New requests start there too, unless another request has moved on already.
    pub(super) fn leave(&self, node: usize) -> usize {
        let following = self.after(node);
        self.moves.fetch_add(u64::from(following != node), Ordering::Relaxed);
        let _ = self.current.compare_exchange(node, following, Ordering::Relaxed, Ordering::Relaxed);
        following
    }

    /// Asks one node after the other, from the current one on, and returns the first outcome that is not passed on. If
    /// there is none after this many `attempts`, it fails with all errors.
    pub(super) async fn in_turn<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        attempts: usize,
        mut ask: impl FnMut(usize) -> F,
        verdict: fn(&E) -> Verdict,
    ) -> Result<Result<T, E>, Vec<E>> {
        let mut node = self.current();
        let mut failures = Vec::new();
        while failures.len() < attempts {
            let error = match ask(node).await {
                Ok(answer) => return Ok(Ok(answer)),
                Err(error) => error,
            };
            match verdict(&error) {
                Verdict::Stay => return Ok(Err(error)),
                Verdict::Leave => {
                    self.leave(node);
                    return Ok(Err(error));
                }
                Verdict::PassOn => node = self.leave(node),
            }
            failures.push(error);
        }
        Err(failures)
    }
}

impl Client {
    /// Waits up to `limit` for an `answer` of `node`. It ends early if this node hangs while another node answers.
    pub(super) async fn attempt<T>(
        &self,
        node: usize,
        limit: Duration,
        answer: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let cause = tokio::select! {
            biased;
            answer = answer => return answer,
            () = tokio::time::sleep(limit) => format!("nothing came within {} ms", limit.as_millis()),
            () = self.until_hung(node) => HANGS.to_owned(),
        };
        Err(Error::NoAnswer { api: self.connection.api(node).to_owned(), cause, is_write: true })
    }

    /// Returns once `node` hangs while another node answers.
    pub(super) async fn until_hung(&self, node: usize) {
        if self.rotation.len() == 1 {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(SILENCE_MAX).await;
            let mut check = self.rotation.checks[node].lock().await;
            if check.is_none_or(|(at, _)| at.elapsed() >= SILENCE_MAX) {
                // Boxed, or each waiting request would have room for these checks.
                let hangs = Box::pin(async { !self.answers(node).await && self.any_answers(Some(node)).await }).await;
                *check = Some((Instant::now(), hangs));
            }
            if check.is_some_and(|(_, hangs)| hangs) {
                return;
            }
        }
    }

    /// True if a node other than `besides` answers. Otherwise this host may be offline.
    pub(super) async fn any_answers(&self, besides: Option<usize>) -> bool {
        let others = (0..self.rotation.len()).filter(|node| Some(*node) != besides);
        let probes: FuturesUnordered<_> = others.map(|node| self.answers(node)).collect();
        probes.any(std::future::ready).await
    }

    pub(super) async fn answers(&self, node: usize) -> bool {
        let client = self.at(node).with_rate_wait(Duration::ZERO);
        let probe = tokio::time::timeout(PROBE_TIMEOUT, client.get("/healthz")).await;
        probe.is_ok_and(|answer| answer.err().is_none_or(|error| error.status().is_some_and(|status| status < 500)))
    }
}

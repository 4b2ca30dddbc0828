//! The workload `lock`: clients acquire, renew and release locks over HTTP, and write to the protected
//! resource.
//!
//! The simulator has the same workload (`sim/locks.rs`). Here all clients share one clock, so the oracles can also
//! detect that two clients hold a lock at the same time.

use std::collections::BTreeMap;

use folkmoot_client::Client;
use folkmoot_contract::LockRequest;
use folkmoot_sim::rng::Rng;
use parking_lot::Mutex;

use crate::chaos::fence::{Fence, Message};
use crate::chaos::history::{Answer, RecordedRequest, Recorder};
use crate::chaos::verdict::Verdict;

/// The number of locks that the clients compete for.
const LOCKS: usize = 3;
/// The longest wait in the queue of a lock.
const WAIT_MS_MAX: u64 = 1_000;

#[derive(Debug)]
pub struct Lockers(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    rng: Rng,
    fences: [Fence; LOCKS],
    /// For each lock, the highest token that any client has received so far.
    latest: [u64; LOCKS],
    /// Describes each answer with an outdated token: a higher token was known before the request was sent.
    back: Vec<String>,
    /// The token of each lock that a client holds, as far as the client knows.
    held: BTreeMap<(usize, usize), u64>,
    /// The requests whose outcome is unknown. Clients repeat them.
    again: BTreeMap<(usize, usize), PendingRequest>,
    requests: u64,
    done: usize,
    /// The time of the latest grant.
    last_us: u64,
    /// The longest time without a grant, and when it ended.
    longest_us: (u64, u64),
    refused: usize,
    no_quorum: usize,
    unknown: usize,
}

/// The next request of a client. `first_us` is the time of the first attempt.
#[derive(Debug, Clone, Copy)]
enum PendingRequest {
    Write { token: u64 },
    Release { token: u64 },
    Renew { token: u64 },
    Read,
    Acquire { request: u64, first_us: u64, lease_ms: u64, wait_ms: u64 },
}

/// A request that was sent.
#[derive(Debug, Clone, Copy)]
struct Asked {
    client: usize,
    lock: usize,
    pending: PendingRequest,
    at_us: u64,
    /// The highest known token at the time of the request.
    known: u64,
}

/// The token, and the remaining lease in ms.
type Grant = (u64, u64);

impl Lockers {
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(State { rng: Rng::of(seed, "locks"), ..State::default() }))
    }

    /// A client makes one request for one lock. Returns a description, and `true` if the request succeeded.
    pub async fn act(&self, client: usize, node: &Client, recorder: &Recorder) -> (String, bool) {
        let asked = self.0.lock().ask(client, recorder.now_us());
        let name = format!("l{}", asked.lock);
        let request = match asked.pending {
            PendingRequest::Write { token } => {
                let accepted = self.0.lock().fences[asked.lock].handle(client, Message::Write { token });
                return (format!("writes to {name} under the token {token}"), accepted);
            }
            PendingRequest::Release { token } => RecordedRequest::Release { token },
            PendingRequest::Renew { token } => RecordedRequest::Renew { token },
            PendingRequest::Read => RecordedRequest::ReadLock,
            PendingRequest::Acquire { request, lease_ms, wait_ms, .. } => {
                // With this name, each answer that shows a holder also shows which request got the lock.
                let holder = format!("client-{client}-{request}");
                let request = Some(format!("{request:032x}"));
                RecordedRequest::Acquire(LockRequest { holder, lease_ms, wait_ms, request })
            }
        };
        let answer = recorder.send(node, &name, request).await.map(|answer| match answer {
            Answer::Granted { token, expires_in_ms } => Some((token, expires_in_ms)),
            Answer::Lock { token, .. } => Some((token, 0)),
            _ => None,
        });
        let done = answer.is_ok();
        match answer {
            Ok(grant) => self.0.lock().done(asked, grant, recorder.now_us()),
            Err(error) => self.0.lock().failed(asked, &error),
        }
        let did = match asked.pending {
            PendingRequest::Acquire { .. } => "asks for",
            PendingRequest::Renew { .. } => "renews",
            PendingRequest::Release { .. } => "releases",
            PendingRequest::Read | PendingRequest::Write { .. } => "reads",
        };
        (format!("{did} {name}"), done)
    }

    /// Returns the verdicts and a summary, or `None` if no client asked for a lock.
    pub fn evaluate(&self) -> Option<(Vec<Verdict>, String)> {
        let state = self.0.lock();
        let State { done, refused, no_quorum, unknown, fences, longest_us: (gap_us, until_us), .. } = &*state;
        let asked = done + refused + no_quorum + unknown;
        let grants = fences.iter().map(|fence| fence.lease_periods.len()).sum();
        let accepted = fences.iter().map(Fence::accepted).sum();
        let late = fences.iter().map(|fence| fence.writes.len()).sum::<usize>() - accepted;
        let all = |wrong: fn(&Fence) -> Vec<String>| fences.iter().flat_map(wrong).collect();
        let idle = (*done == 0).then(|| format!("none of {asked} requests succeeded"));
        let verdicts = vec![
            Verdict::new("locks: one holder at a time", grants, all(Fence::overlaps)),
            Verdict::new("locks: one holder for each token", grants, all(|fence| fence.twice.clone())),
            Verdict::new("locks: tokens never shrink", *done, state.back.clone()),
            Verdict::new("locks: stale writes are refused", accepted, all(Fence::stale)),
            Verdict::new("locks: some requests succeed", *done, idle.into_iter().collect()),
        ];
        let text = format!(
            "locks: {done} requests succeeded, {refused} refused, {no_quorum} without a quorum, {unknown} unknown; \
             {late} late writes refused; longest time without a grant {:.1} s, until {:.1} s",
            *gap_us as f64 / 1e6,
            *until_us as f64 / 1e6,
        );
        (asked > 0).then_some((verdicts, text))
    }
}

impl State {
    fn ask(&mut self, client: usize, at_us: u64) -> Asked {
        let lock = self.rng.index(LOCKS);
        let pending = self.next_request(client, lock, at_us);
        // Measure here, too: if the quorum is lost permanently, no later grant ends the gap.
        self.measure_gap(at_us);
        Asked { client, lock, pending, at_us, known: self.latest[lock] }
    }

    fn measure_gap(&mut self, now_us: u64) {
        self.longest_us = self.longest_us.max((now_us.saturating_sub(self.last_us), now_us));
    }

    /// Chooses the next request at random, with the same probabilities as the simulator.
    fn next_request(&mut self, client: usize, lock: usize, now_us: u64) -> PendingRequest {
        if let Some(token) = self.held.get(&(client, lock)).copied() {
            if self.rng.happens(0.4) {
                return PendingRequest::Write { token };
            }
            match self.rng.below(10) {
                0..4 => {}
                4..8 => return PendingRequest::Renew { token },
                _ => return PendingRequest::Read,
            }
            // The client treats the lock as released as soon as it sends the request. The answer does not matter.
            self.held.remove(&(client, lock));
            if let Some(period) = self.fences[lock].lease_periods.get_mut(&token) {
                period.until_us = period.until_us.min(now_us);
            }
            return PendingRequest::Release { token };
        }
        if self.rng.happens(0.1) {
            return PendingRequest::Read;
        }
        if let Some(again) = self.again.get(&(client, lock)).copied().filter(|_| self.rng.happens(0.8)) {
            return again;
        }
        self.requests += 1;
        let lease_ms = self.rng.between(100, 1_500);
        let wait_ms = if self.rng.happens(0.5) { self.rng.between(1, WAIT_MS_MAX) } else { 0 };
        PendingRequest::Acquire { request: self.requests, first_us: now_us, lease_ms, wait_ms }
    }

    /// Records a successful request. `grant` is `None` for a release.
    fn done(&mut self, Asked { client, lock, pending, at_us, known }: Asked, grant: Option<Grant>, now_us: u64) {
        self.done += 1;
        self.measure_gap(now_us);
        let Some((token, left_ms)) = grant else { return };
        if token < known {
            self.back
                .push(format!("an answer gave the token {token} for l{lock}, but the token {known} was already known"));
        }
        self.latest[lock] = self.latest[lock].max(token);
        match pending {
            PendingRequest::Acquire { first_us, lease_ms, .. } => {
                // A repeated request can get the first grant, whose lease began with the first request.
                let until_us = first_us + lease_ms * 1_000;
                self.fences[lock].handle(client, Message::Granted { token, at_us: now_us, until_us });
                self.held.insert((client, lock), token);
                self.last_us = now_us;
                self.again.remove(&(client, lock));
            }
            // The client may have released the lock since the request.
            PendingRequest::Renew { token } if self.held.get(&(client, lock)) == Some(&token) => {
                self.fences[lock].handle(client, Message::Renewed { token, until_us: at_us + left_ms * 1_000 });
            }
            _ => {}
        }
    }

    fn failed(&mut self, Asked { client, lock, pending, .. }: Asked, error: &folkmoot_client::Error) {
        let status = error.status();
        let place = (client, lock);
        match status {
            Some(503) => self.no_quorum += 1,
            Some(400..500) => self.refused += 1,
            None if !error.is_unknown() => self.refused += 1,
            _ => self.unknown += 1,
        }
        match pending {
            PendingRequest::Acquire { .. } if error.is_unknown() => drop(self.again.insert(place, pending)),
            // Another client holds the lock, or there is no quorum. So the request need not be repeated.
            PendingRequest::Acquire { .. } => drop(self.again.remove(&place)),
            PendingRequest::Renew { .. } if status == Some(409) => drop(self.held.remove(&place)),
            _ => {}
        }
    }
}

//! Simulated clients that acquire, renew and release locks, and write to the resources that the locks protect.

use std::collections::BTreeMap;

use folkmoot_core::engine::consensus::lock::{LockChange, LockVerdict, RequestId, Waiter};
use folkmoot_core::engine::consensus::{QuorumError, QuorumReply, QuorumResult};

use super::oracle::fence::Resources;
use super::oracle::locks::{History, Place};
use super::oracle::wrong;
use super::plain::plain;
use super::probe::Probe;
use super::quorum_requests::Question;
use super::rng::Rng;
use super::trace::What;
use super::world::World;

/// The number of locks that many clients want at the same time.
const LOCKS: usize = 3;
/// The number of locks that clients use rarely. Voters can free the register of such a lock between two uses.
const RARE: usize = 40;

#[derive(Debug, Default)]
pub struct Locks {
    rng: Rng,
    /// The tokens of the locks that clients believe they hold, by client and lock.
    held: BTreeMap<(usize, usize), u64>,
    /// Requests to be made again: their outcome is unknown, or they wait in the queue.
    again: BTreeMap<(usize, usize), RequestId>,
    requests: u128,
    resources: Resources,
    pub history: History,
}

#[derive(Debug)]
pub(super) struct Asked {
    client: usize,
    lock: usize,
    request: Option<RequestId>,
    /// The latest state of the lock that any client knew when this request was made. The answer must not be older.
    floor: Option<Place>,
}

fn name(lock: usize) -> String {
    format!("l{lock}")
}

impl Locks {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "locks"), ..Self::default() }
    }

    /// Picks the client's next action at random. For `Acquire`, also returns the request id.
    fn next_change(&mut self, client: usize, lock: usize) -> (LockChange, Option<RequestId>) {
        if let Some(token) = self.held.get(&(client, lock)).copied() {
            let change = match self.rng.below(10) {
                0..4 => LockChange::Release { token },
                4..8 => LockChange::Renew { token },
                _ => LockChange::Read,
            };
            return (change, None);
        }
        if self.rng.happens(0.1) {
            return (LockChange::Read, None);
        }
        let again = self.again.get(&(client, lock)).copied().filter(|_| self.rng.happens(0.8));
        let request = again.unwrap_or_else(|| {
            self.requests += 1;
            RequestId(self.requests)
        });
        let lease_ms = self.rng.between(100, 1_500);
        let waiter = Waiter { holder: format!("client-{client}"), request, lease_ms };
        let waits = self.rng.happens(0.5);
        (LockChange::Acquire { waiter, waits, expired: None }, Some(request))
    }
}

impl World {
    /// A client makes a request about a lock, or writes to the resource that the lock protects.
    pub(super) fn locker_acts(&mut self, home: usize, client: usize) {
        let lock = match self.locks.rng.below(8) {
            0 => LOCKS + self.locks.rng.index(RARE),
            _ => self.locks.rng.index(LOCKS),
        };
        if let Some(token) = self.locks.held.get(&(client, lock)).copied()
            && self.locks.rng.happens(0.4)
        {
            let overtaken = self.locks.resources.write(&name(lock), token);
            self.probes.reached_if(Probe::StaleTokenRefused, overtaken);
            return;
        }
        let (change, request) = self.locks.next_change(client, lock);
        let floor = self.locks.history.place(lock);
        self.ask_about(home, lock, change, Asked { client, lock, request, floor });
    }

    fn ask_about(&mut self, home: usize, lock: usize, change: LockChange, asked: Asked) {
        let now = self.now(home);
        self.note(home, None, What::Write, || {
            plain(&format!("client {} asks {change:?} of {}", asked.client, name(lock)))
        });
        let Some(process) = &mut self.hosts[home].process else { return };
        let id = process.replica.ask_lock(&name(lock), change, now);
        self.trace.step(self.now_us, home, What::Write, id.0);
        self.record_question(home, id, Question::Lock(asked));
        self.flush(home);
    }

    /// Handles the answer to a client's request.
    pub(super) fn lock_told(&mut self, host: usize, asked: Asked, outcome: QuorumResult) {
        let place = (asked.client, asked.lock);
        match outcome {
            Ok(QuorumReply::Lock(verdict)) => {
                self.probes.reached(Probe::Decided);
                let checked = self.locks.history.told(asked.lock, asked.floor, asked.request, &verdict);
                self.record_verdict(host, checked);
                self.follow(place, asked.request, &verdict);
            }
            Err(QuorumError::Unknown) => self.locks.again.extend(asked.request.map(|request| (place, request))),
            _ => {}
        }
    }

    /// Updates the client's lock token and its pending request from the answer.
    fn follow(&mut self, place: (usize, usize), request: Option<RequestId>, verdict: &LockVerdict) {
        let locks = &mut self.locks;
        match verdict {
            LockVerdict::Granted(lock) => {
                locks.held.insert(place, lock.token);
                locks.again.remove(&place);
                self.probes.reached_if(Probe::LockTaken, lock.token > 1);
            }
            LockVerdict::Waits { .. } => {
                self.probes.reached(Probe::LockWaits);
                locks.again.extend(request.map(|request| (place, request)));
            }
            LockVerdict::NotHolder(_) => {
                self.probes.reached(Probe::LockLost);
                locks.held.remove(&place);
            }
            // The lock was released, renewed or read. Forget the token if the client no longer holds the lock.
            LockVerdict::Is(lock) => {
                let token = locks.held.get(&place).copied();
                if token.is_some_and(|token| lock.token > token || lock.held.is_none()) {
                    locks.held.remove(&place);
                }
            }
            LockVerdict::Held(_) | LockVerdict::Full(_) => {}
        }
    }

    /// Checks that the voters decide again after all faults have ended. Skips the check if no quorum is left.
    pub(super) fn decide_at_end(&mut self) {
        let Some(home) = self.home_with_quorum().filter(|_| !self.locks.history.is_empty()) else { return };
        let (decided, floor) = (self.probes.count(Probe::Decided), self.locks.history.place(0));
        let is_decided = |world: &Self| world.probes.count(Probe::Decided) > decided;
        let is_alive = self.pursue(self.now_us + 20_000_000, 2_000_000, is_decided, |world| {
            let asked = Asked { client: 0, lock: 0, request: None, floor };
            world.ask_about(home, 0, LockChange::Read, asked);
        });
        if !is_alive {
            let text = "no ballot was decided in the 20 s after the last fault, although a majority of the voters runs";
            self.record_verdict(home, wrong("liveness", text));
        }
    }
}

//! Simulated clients that acquire, renew and release locks, and write to the resources that the locks protect.

use std::collections::BTreeMap;

use folkmoot_core::engine::paxos::lock::{LockChange, LockVerdict, RequestId, Waiter};
use folkmoot_core::engine::paxos::{QuorumError, QuorumReply, QuorumResult};

use super::driver::Driver;
use super::oracle::fence::Resources;
use super::oracle::locks::{LockHistory, Place};
use super::oracle::wrong;
use super::plain::plain;
use super::probe::Probe;
use super::quorum_requests::Request;
use super::rng::Rng;
use super::simulation::Simulation;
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
    pub history: LockHistory,
}

#[derive(Debug)]
pub(super) struct PendingLockRequest {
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

    /// A client makes a request about a lock, or writes to the resource that the lock protects.
    pub(super) fn act(&mut self, world: &mut World, home: usize, client: usize) -> Option<Request> {
        let lock = match self.rng.below(8) {
            0 => LOCKS + self.rng.index(RARE),
            _ => self.rng.index(LOCKS),
        };
        if let Some(token) = self.held.get(&(client, lock)).copied()
            && self.rng.happens(0.4)
        {
            let overtaken = self.resources.write(&name(lock), token);
            world.probes.reached_if(Probe::StaleTokenRefused, overtaken);
            return None;
        }
        let (change, request) = self.next_change(client, lock);
        let floor = self.history.place(lock);
        Some(Self::request(world, home, change, PendingLockRequest { client, lock, request, floor }))
    }

    fn request(world: &mut World, host: usize, change: LockChange, asked: PendingLockRequest) -> Request {
        let name = name(asked.lock);
        world.note(host, None, What::Write, || plain(&format!("client {} asks {change:?} of {name}", asked.client)));
        Request::Lock { host, name, change, asked }
    }

    /// Handles the answer to a client's request.
    pub(super) fn on_answer(
        &mut self,
        world: &mut World,
        host: usize,
        asked: PendingLockRequest,
        outcome: QuorumResult,
    ) {
        let place = (asked.client, asked.lock);
        match outcome {
            Ok(QuorumReply::Lock(verdict)) => {
                world.probes.reached(Probe::Decided);
                let checked = self.history.answered(asked.lock, asked.floor, asked.request, &verdict);
                world.record_verdict(host, checked);
                self.follow(world, place, asked.request, &verdict);
            }
            Err(QuorumError::Unknown) => self.again.extend(asked.request.map(|request| (place, request))),
            _ => {}
        }
    }

    /// Updates the client's lock token and its pending request from the answer.
    fn follow(&mut self, world: &mut World, place: (usize, usize), request: Option<RequestId>, verdict: &LockVerdict) {
        match verdict {
            LockVerdict::Granted(lock) => {
                self.held.insert(place, lock.token);
                self.again.remove(&place);
                world.probes.reached_if(Probe::LockTaken, lock.token > 1);
            }
            LockVerdict::Waits { .. } => {
                world.probes.reached(Probe::LockWaits);
                self.again.extend(request.map(|request| (place, request)));
            }
            LockVerdict::NotHolder(_) => {
                world.probes.reached(Probe::LockLost);
                self.held.remove(&place);
            }
            // The lock was released, renewed or read. Forget the token if the client no longer holds the lock.
            LockVerdict::Current(lock) => {
                let token = self.held.get(&place).copied();
                if token.is_some_and(|token| lock.token > token || lock.held.is_none()) {
                    self.held.remove(&place);
                }
            }
            LockVerdict::Held(_) | LockVerdict::Full(_) => {}
        }
    }
}

/// Checks that the voters decide again after all faults have ended. Skips the check if no quorum is left.
pub(super) fn decide_at_end(simulation: &mut Simulation) {
    let world = &mut simulation.driver.world;
    let Some(home) = world.home_with_quorum().filter(|_| !simulation.driver.programs.locks.history.is_empty()) else {
        return;
    };
    let decided = world.probes.count(Probe::Decided);
    let floor = simulation.driver.programs.locks.history.place(0);
    let is_decided = |driver: &Driver| driver.world.probes.count(Probe::Decided) > decided;
    let is_alive = simulation.pursue(simulation.driver.world.now_us + 20_000_000, 2_000_000, is_decided, |driver| {
        let asked = PendingLockRequest { client: 0, lock: 0, request: None, floor };
        let request = Locks::request(&mut driver.world, home, LockChange::Read, asked);
        driver.ask(Some(request));
    });
    if !is_alive {
        let text = "no ballot was decided in the 20 s after the last fault, although a majority of the voters runs";
        simulation.driver.world.record_verdict(home, wrong("liveness", text));
    }
}

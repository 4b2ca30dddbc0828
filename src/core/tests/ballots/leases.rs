//! Checks that nobody takes a lock during its holder's lease, if the holder repeats a renewal whose outcome it has not
//! learned. The ballots are taken for granted: a renewal is either decided or lost. The watcher is a voter, so it may
//! accept a renewal that is lost, and it may miss one that is decided.

use folkmoot_core::engine::paxos::lock::{ExpiredGrant, LockChange, LockVerdict, RequestId, Waiter};
use folkmoot_core::engine::paxos::request::PreparedRequests;
use folkmoot_core::engine::paxos::{ChangeResult, DecidedFields, Lock, QuorumReply, QuorumRequest, RegisterChange};
use stateright::{Checker, Model, Property};

use crate::by;

/// The length of a lease, in ticks.
const LEASE: u64 = 2;
const TICKS_MAX: u64 = 5;
const ROUNDS_MAX: u64 = 4;

#[derive(Clone, Debug)]
struct Leases {
    /// If false, all ballots claim to have the same round.
    marks_leases: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    now: u64,
    round: u64,
    decided: Vec<u8>,
    /// The end of the lease, as the holder counts it.
    held_until: u64,
    /// The lease that the watcher is timing, and since when.
    watched: (ExpiredGrant, u64),
    is_taken_early: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Tick,
    Renew { is_decided: bool, is_watched: bool },
    TakeOver,
}

fn acquire(n: u128, expired: Option<ExpiredGrant>) -> LockChange {
    let waiter = Waiter { holder: n.to_string(), request: RequestId(n), lease_ms: 1_000 };
    LockChange::Acquire { waiter, waits: false, expired }
}

fn grant_of(lock: &Lock) -> ExpiredGrant {
    lock.held.as_ref().unwrap().as_expired(lock.token)
}

impl Leases {
    /// The value that a ballot of this round proposes, and its verdict. `None` if it changes nothing.
    fn propose(&self, change: LockChange, round: u64, current: Option<&[u8]>) -> Option<(Vec<u8>, LockVerdict)> {
        let requests = PreparedRequests {
            requests: vec![QuorumRequest::Lock(change)],
            proposer: by(0),
            round: if self.marks_leases { round } else { 0 },
            voters_version: 1,
            follows_decision: false,
            floor: 0,
            published: Some(DecidedFields::default()),
        };
        let ChangeResult::Write(value, mut replies) = requests.apply(current) else { return None };
        let Some(QuorumReply::Lock(verdict)) = replies.pop() else { panic!("a change of a lock has a verdict") };
        Some((value, verdict))
    }
}

impl Model for Leases {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let (decided, verdict) = self.propose(acquire(1, None), 1, None).unwrap();
        let watched = (grant_of(verdict.lock()), 0);
        vec![State { now: 0, round: 1, decided, held_until: LEASE, watched, is_taken_early: false }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend((state.now < TICKS_MAX).then_some(Action::Tick));
        actions.extend((state.now >= state.watched.1 + LEASE).then_some(Action::TakeOver));
        if state.round < ROUNDS_MAX {
            for is_decided in [false, true] {
                actions.extend([false, true].map(|is_watched| Action::Renew { is_decided, is_watched }));
            }
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Tick => state.now += 1,
            Action::Renew { is_decided, is_watched } => {
                state.round += 1;
                let (value, verdict) =
                    self.propose(LockChange::Renew { token: 1 }, state.round, Some(&state.decided))?;
                if is_watched && state.watched.0 != grant_of(verdict.lock()) {
                    state.watched = (grant_of(verdict.lock()), state.now);
                }
                if is_decided {
                    (state.decided, state.held_until) = (value, state.now + LEASE);
                }
            }
            Action::TakeOver => {
                (state.decided, _) =
                    self.propose(acquire(2, Some(state.watched.0)), state.round, Some(&state.decided))?;
                state.is_taken_early |= state.now < state.held_until;
                state.round = ROUNDS_MAX;
                state.watched.1 = TICKS_MAX;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no early takeover", |_, state: &State| !state.is_taken_early),
            Property::sometimes("a takeover after a renewal", |_, state: &State| {
                state.held_until > LEASE && state.watched.1 == TICKS_MAX && state.now < TICKS_MAX
            }),
        ]
    }
}

#[test]
fn a_lock_is_never_taken_during_its_lease_in_any_order_of_steps() {
    Leases { marks_leases: true }.checker().spawn_dfs().join().assert_properties();
}

#[test]
fn a_lease_that_equals_that_of_a_lost_renewal_ends_early() {
    Leases { marks_leases: false }.checker().spawn_bfs().join().assert_any_discovery("no early takeover");
}

//! A model of voters that free the register of a released lock while clients take the lock again. Messages can be
//! delayed, repeated or lost. With one client, the model checker tries every order of steps. With two clients, it tries
//! random runs.
//!
//! The rules for the voters are in [`sweep`](folkmoot_core::engine::consensus::sweep).

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::engine::paxos::acceptor::{AcceptedValue, RegisterBytes, RegisterRecord};
use folkmoot_core::engine::paxos::{
    Acceptor, Answer, Ballot, ChangeResult, Proposal, ProposerStep, Question, RegisterChange, Voters,
};
use stateright::{Checker, Model, Property};

use crate::walk::{runs, walk};
use crate::{by, voter};

const HOSTS: u8 = 3;
/// The first holder. It has released the lock.
const FIRST: u8 = 9;
const NOBODY: u8 = 0;

/// Takes the lock if it is free. The verdict is the token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Take {
    by: u8,
    floor: u64,
}

fn lock(token: u64, holder: u8) -> RegisterBytes {
    [&token.to_le_bytes()[..], &[holder]].concat()
}

impl RegisterChange for Take {
    type Verdict = Option<u64>;

    fn apply(&self, current: Option<&[u8]>) -> ChangeResult<Option<u64>> {
        let (token, holder) = match current.and_then(|value| value.split_first_chunk()) {
            Some((token, holder)) => (u64::from_le_bytes(*token), holder[0]),
            None => (0, NOBODY),
        };
        if holder != NOBODY {
            return ChangeResult::Keep((holder == self.by).then_some(token));
        }
        let token = token.max(self.floor) + 1;
        ChangeResult::Write(lock(token, self.by), Some(token))
    }
}

#[derive(Clone, Debug)]
struct Sweep {
    clients: usize,
    /// True: all voters must agree. False: a majority is enough.
    all_agree: bool,
    /// The voters begin a new epoch first.
    new_epoch: bool,
    /// Tokens start above the floor.
    floor_counts: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    hosts: Vec<Acceptor>,
    clients: Vec<Client>,
    /// All questions so far: the version of the voters, the ballot, and the value to accept, if any.
    questions: BTreeSet<(u64, Ballot, Option<RegisterBytes>)>,
    voters: Voters,
    /// The voters that agreed, each with its value.
    agreed: BTreeMap<u8, Option<RegisterBytes>>,
    granted: Vec<u64>,
    /// A client did not get the lock, because another one holds it.
    refused: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Client {
    voters: Voters,
    round: u64,
    attempts: u8,
    proposal: Option<Proposal<Take>>,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    /// A client begins to take the lock. `knows`: the client knows the current epoch.
    Begin {
        at: usize,
        knows: bool,
    },
    Ask {
        host: u8,
        at: usize,
        heard: bool,
    },
    Epoch,
    /// A client learns of the epoch, also during an attempt.
    ClientLearns(usize),
    Agree(u8),
    Free(u8),
}

fn first_voters() -> Voters {
    Voters { version: 1, set: (0..HOSTS).map(voter).collect(), next: None }
}

fn question((_, ballot, value): &(u64, Ballot, Option<RegisterBytes>)) -> Question {
    match value {
        None => Question::Prepare { ballot: *ballot },
        Some(value) => Question::Accept { ballot: *ballot, value: value.clone(), promise: ballot.next() },
    }
}

impl State {
    fn put(&mut self, at: usize, question: &Question) {
        let value = match question {
            Question::Prepare { .. } => None,
            Question::Accept { value, .. } => Some(value.clone()),
        };
        self.questions.insert((self.clients[at].voters.version, question.ballot(), value));
    }

    fn hear(&mut self, host: u8, ballot: Ballot, answer: Answer) {
        let of_ballot = |client: &Client| client.proposal.as_ref().is_some_and(|proposal| proposal.ballot() == ballot);
        let Some(at) = self.clients.iter().position(of_ballot) else { return };
        let client = &mut self.clients[at];
        let Some(proposal) = &mut client.proposal else { return };
        match proposal.on_answer(voter(host), answer) {
            ProposerStep::Ask(_) if proposal.voters() != &client.voters => client.proposal = None,
            ProposerStep::Ask(question) => self.put(at, &question),
            ProposerStep::Decided { verdict, .. } => {
                client.proposal = None;
                self.refused |= verdict.is_none();
                self.granted.extend(verdict);
            }
            ProposerStep::Lost { promised } => {
                client.round = client.round.max(promised.round);
                client.proposal = None;
            }
            ProposerStep::Outdated { .. } => client.proposal = None,
            ProposerStep::Wait => {}
        }
    }

    /// The value at this voter. `None` if the register was used in this epoch or the lock is held.
    fn idle(&self, host: u8) -> Option<Option<RegisterBytes>> {
        let acceptor = &self.hosts[usize::from(host)];
        match acceptor.get("r") {
            _ if acceptor.version() != self.voters.version => None,
            Some(held) if self.voters.floor() > 0 && held.promised.round > self.voters.floor() => None,
            Some(RegisterRecord { accepted: Some(accepted), .. }) => {
                (accepted.value.last() == Some(&NOBODY)).then(|| Some(accepted.value.clone()))
            }
            _ => Some(None),
        }
    }
}

impl Sweep {
    /// True if enough voters agreed on one value.
    fn may_free(&self, state: &State) -> bool {
        let needed = if self.all_agree { HOSTS } else { HOSTS / 2 + 1 };
        let values: BTreeSet<&RegisterBytes> = state.agreed.values().flatten().collect();
        state.agreed.len() >= usize::from(needed) && values.len() <= 1
    }
}

impl Model for Sweep {
    type State = State;
    type Action = Action;

    /// The first holder took the lock and released it. The third voter missed the release, or both messages.
    fn init_states(&self) -> Vec<State> {
        let took = Ballot { round: 1, by: by(FIRST) };
        let released = Ballot { round: 2, by: by(FIRST) };
        let accepts = [(took, lock(1, FIRST)), (released, lock(1, NOBODY))];
        let with = |seen: usize| {
            let mut acceptor = Acceptor::default();
            acceptor.learn_version(1);
            if let Some((ballot, value)) = seen.checked_sub(1).map(|last| accepts[last].clone()) {
                let accepted = Some(AcceptedValue { ballot, value });
                acceptor.restore("r", RegisterRecord { promised: ballot.next(), accepted });
            }
            acceptor
        };
        let client = Client { voters: first_voters(), round: 2, attempts: 0, proposal: None };
        let state = |third: usize| State {
            hosts: vec![with(2), with(2), with(third)],
            clients: vec![client.clone(); self.clients],
            questions: accepts.iter().map(|(ballot, value)| (1, *ballot, Some(value.clone()))).collect(),
            voters: first_voters(),
            agreed: BTreeMap::new(),
            granted: vec![1],
            refused: false,
        };
        (0..=1).map(state).collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for at in (0..self.clients).filter(|at| state.clients[*at].attempts == 0) {
            actions.extend([true, false].map(|knows| Action::Begin { at, knows }));
        }
        let learns = |at: &usize| state.clients[*at].voters != state.voters;
        actions.extend((0..self.clients).filter(learns).map(Action::ClientLearns));
        actions.extend((self.new_epoch && state.voters.version == 1).then_some(Action::Epoch));
        for host in 0..HOSTS {
            let asks =
                (0..state.questions.len()).flat_map(|at| [true, false].map(|heard| Action::Ask { host, at, heard }));
            actions.extend(asks);
            actions.extend([Action::Agree(host), Action::Free(host)]);
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Begin { at, knows } => {
                let client = &mut state.clients[at];
                if knows {
                    client.voters = state.voters.clone();
                }
                client.attempts += 1;
                client.round = client.round.max(client.voters.floor()) + 1;
                let ballot = Ballot { round: client.round, by: by(at as u8 + 1) };
                let floor = if self.floor_counts { client.voters.floor() } else { 0 };
                let take = Take { by: at as u8 + 1, floor };
                let (proposal, question) = Proposal::new(client.voters.clone(), ballot, take);
                client.proposal = Some(proposal);
                state.put(at, &question);
            }
            Action::Ask { host, at, heard } => {
                let asked = state.questions.iter().nth(at)?.clone();
                let acceptor = &mut state.hosts[usize::from(host)];
                let answer = acceptor.answer(asked.0, "r", &question(&asked));
                if heard {
                    state.hear(host, asked.1, answer);
                }
            }
            Action::Epoch => state.voters = state.voters.in_new_epoch(2)?,
            Action::ClientLearns(at) => state.clients[at].voters = state.voters.clone(),
            Action::Agree(host) if !self.new_epoch || state.voters.version > 1 => {
                state.hosts[usize::from(host)].learn_version(state.voters.version);
                let value = state.idle(host)?;
                state.agreed.entry(host).or_insert(value);
            }
            Action::Free(host) if self.may_free(&state) => {
                let value = state.idle(host)?;
                if value.is_none() || state.agreed.values().any(|agreed| *agreed == value) {
                    state.hosts[usize::from(host)].remove("r");
                }
            }
            Action::Agree(_) | Action::Free(_) => return None,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one holder, and tokens increase", |model: &Self, state: &State| {
                let is_refused = state.refused && model.clients == 1;
                !is_refused && state.granted.len() <= 2 && state.granted.is_sorted_by(|a, b| a < b)
            }),
            Property::sometimes("a client takes the lock after its register was freed", |_, state: &State| {
                state.granted.len() == 2 && state.granted[1] > 2
            }),
            Property::sometimes("all voters freed the register", |_, state: &State| {
                state.hosts.iter().all(|host| host.get("r").is_none())
            }),
        ]
    }
}

const CORRECT: Sweep = Sweep { clients: 1, all_agree: true, new_epoch: true, floor_counts: true };

#[test]
fn the_next_client_gets_the_lock_after_its_register_is_freed_in_every_order_of_steps() {
    let checker = CORRECT.checker().threads(2).spawn_dfs().join();
    checker.assert_properties();
    println!("{} states", checker.unique_state_count());
}

/// Number of steps in one random run.
const STEPS: usize = 100;

#[test]
#[ignore = "slow: tries many seeds"]
fn two_clients_never_hold_the_lock_at_once_in_random_runs() {
    let model = Sweep { clients: 2, ..CORRECT };
    let mut freed = 0;
    for seed in 0..runs() {
        let (holds, last) = walk(&model, seed, STEPS);
        assert!(holds, "run {seed}: {last:?}");
        freed += u64::from(last.granted.len() == 2 && last.granted[1] > 2);
    }
    assert!(freed > runs() / 100, "{freed} runs in which a client takes the lock in the new epoch");
}

#[test]
fn a_majority_is_not_enough_to_free_a_register() {
    finds_a_fault(Sweep { all_agree: false, ..CORRECT });
}

#[test]
#[ignore = "slow"]
fn without_a_new_epoch_old_messages_restore_the_first_holder() {
    finds_a_fault(Sweep { new_epoch: false, ..CORRECT });
}

#[test]
fn without_the_floor_a_token_is_issued_twice() {
    finds_a_fault(Sweep { floor_counts: false, ..CORRECT });
}

fn finds_a_fault(model: Sweep) {
    model.checker().threads(2).spawn_bfs().join().assert_any_discovery("one holder, and tokens increase");
}

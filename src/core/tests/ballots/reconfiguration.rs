//! Checks one register while the voters change. The proposers know different versions of the voters. One voter is
//! replaced by another, so a majority of the old set and a majority of the new set may have no voter in common.
//!
//! The leader of the change knows each decision about the voters at once. The others learn of it later, or never.
//! Messages are lost, repeated and reordered as in [`consensus`](crate::consensus).

use std::collections::BTreeSet;

use folkmoot_core::engine::paxos::{Acceptor, Answer, Ballot, Proposal, ProposerStep, Question, Voters};
use stateright::{Model, Property};

use crate::walk::{runs, walk};
use crate::{Add, by, voter};

const HOSTS: u8 = 4;
/// The proposer that leads the change. It proposes the register's value again, so that the new voters accept it, too.
const LEADER: usize = 2;
/// The steps of one random run: twice as many as the change and two proposers need.
const STEPS: usize = 120;

#[derive(Clone, Debug)]
struct Reconfiguration {
    /// True if both sets accept the registers before the old set ends.
    transfers: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    hosts: Vec<Acceptor>,
    proposers: Vec<Proposer>,
    /// All questions that were ever sent: the proposer, its version of the voters, the ballot, and the value.
    questions: BTreeSet<(usize, u64, Ballot, Option<Vec<u8>>)>,
    /// The version of the voters that the leader knows.
    version: u64,
    /// The old voters that listed their registers for the leader, each with true if it had this register.
    listed: BTreeSet<(u8, bool)>,
    moved: bool,
    decided: Vec<Vec<u8>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Proposer {
    version: u64,
    round: u64,
    attempts: u8,
    proposal: Option<Proposal<Add>>,
}

#[derive(Clone, Debug)]
enum Action {
    Begin(usize),
    Ask {
        host: u8,
        at: usize,
        heard: bool,
    },
    ProposerLearns(usize),
    HostLearns(u8),
    /// The next step of the change.
    Change,
    List(u8),
}

/// The voters of each version: 1 is the old set, 2 is both sets, 3 is the new set.
fn voters(version: u64) -> Voters {
    let old = Voters { version: 1, set: [0, 1, 2].map(voter).to_vec(), next: None };
    match version {
        1 => old,
        2 => old.begin([1, 2, 3].map(voter).to_vec()).expect("another set"),
        _ => voters(2).complete().expect("a change is under way"),
    }
}

impl State {
    fn begin(&mut self, at: usize) {
        let proposer = &mut self.proposers[at];
        proposer.attempts += 1;
        proposer.round += 1;
        let ballot = Ballot { round: proposer.round, by: by(at as u8) };
        let add = Add((at != LEADER).then_some(at as u8));
        let (proposal, question) = Proposal::new(voters(proposer.version), ballot, add);
        proposer.proposal = Some(proposal);
        self.put(at, &question);
    }

    fn put(&mut self, at: usize, question: &Question) {
        let value = match question {
            Question::Prepare { .. } => None,
            Question::Accept { value, .. } => Some(value.clone()),
        };
        self.questions.insert((at, self.proposers[at].version, question.ballot(), value));
    }

    fn hear(&mut self, host: u8, at: usize, ballot: Ballot, answer: Answer) {
        let proposer = &mut self.proposers[at];
        let Some(proposal) = proposer.proposal.as_mut().filter(|proposal| proposal.ballot() == ballot) else { return };
        match proposal.on_answer(voter(host), answer) {
            ProposerStep::Ask(question) => self.put(at, &question),
            ProposerStep::Decided { verdict, .. } => {
                proposer.proposal = None;
                self.decided.push(verdict);
                self.moved |= at == LEADER;
            }
            ProposerStep::Lost { promised } => {
                proposer.round = proposer.round.max(promised.round);
                proposer.proposal = None;
            }
            ProposerStep::Outdated { .. } => proposer.proposal = None,
            ProposerStep::Wait => {}
        }
    }

    /// Returns true if a majority of the old voters has listed its registers. From then on, these voters refuse
    /// proposers that do not know of the change.
    fn is_listed(&self) -> bool {
        let old = Voters { next: None, ..voters(1) };
        old.is_quorum(|voter| self.listed.iter().any(|(host, _)| crate::voter(*host) == *voter))
    }
}

impl Model for Reconfiguration {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut hosts = vec![Acceptor::default(); usize::from(HOSTS)];
        for host in &mut hosts {
            host.learn_version(1);
        }
        vec![State {
            hosts,
            proposers: vec![Proposer { version: 1, ..Proposer::default() }; LEADER + 1],
            questions: BTreeSet::new(),
            version: 1,
            listed: BTreeSet::new(),
            moved: false,
            decided: Vec::new(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend((0..LEADER).filter(|at| state.proposers[*at].attempts < 3).map(Action::Begin));
        for host in 0..HOSTS {
            let asks =
                (0..state.questions.len()).flat_map(|at| [true, false].map(|heard| Action::Ask { host, at, heard }));
            actions.extend(asks);
            actions
                .extend((state.hosts[usize::from(host)].version() < state.version).then_some(Action::HostLearns(host)));
        }
        actions
            .extend((0..LEADER).filter(|at| state.proposers[*at].version < state.version).map(Action::ProposerLearns));
        if state.version < 3 {
            actions.push(Action::Change);
        }
        if state.version == 2 && self.transfers {
            actions.extend([0, 1, 2].map(Action::List));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Begin(at) => state.begin(at),
            Action::Ask { host, at, heard } => {
                let (by, version, ballot, value) = state.questions.iter().nth(at)?.clone();
                let question = match value {
                    None => Question::Prepare { ballot },
                    Some(value) => Question::Accept { ballot, value, promise: ballot.next() },
                };
                let acceptor = &mut state.hosts[usize::from(host)];
                // A host that does not know these voters yet does not answer.
                if version > acceptor.version() {
                    return None;
                }
                let answer = acceptor.answer(version, "r", &question);
                if heard {
                    state.hear(host, by, ballot, answer);
                }
            }
            Action::ProposerLearns(at) => {
                state.proposers[at].version = state.version;
                // Earlier questions to the previous voters remain. Hosts that know the new version refuse them.
            }
            Action::HostLearns(host) => {
                state.hosts[usize::from(host)].learn_version(state.version);
            }
            Action::List(host) => {
                let acceptor = &mut state.hosts[usize::from(host)];
                acceptor.learn_version(2);
                state.listed.insert((host, acceptor.get("r").is_some()));
            }
            Action::Change if state.version == 1 => {
                state.version = 2;
                state.proposers[LEADER].version = 2;
            }
            Action::Change if !self.transfers => state.version = 3,
            Action::Change if !state.is_listed() => return None,
            Action::Change => {
                let holds = state.listed.iter().any(|(_, holds)| *holds);
                match (holds && !state.moved, &state.proposers[LEADER].proposal) {
                    (false, _) => state.version = 3,
                    (true, None) if state.proposers[LEADER].attempts < 4 => state.begin(LEADER),
                    (true, _) => return None,
                }
            }
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("one history", |_, state: &State| {
            let alike = |a: &Vec<u8>, b: &Vec<u8>| a.starts_with(b) || b.starts_with(a);
            state.decided.iter().all(|a| state.decided.iter().all(|b| alike(a, b)))
        })]
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn a_change_of_voters_keeps_one_history_in_random_runs() {
    let model = Reconfiguration { transfers: true };
    let mut changed = 0;
    let mut after = 0;
    for seed in 0..runs() {
        let (holds, last) = walk(&model, seed, STEPS);
        assert!(holds, "run {seed}: {last:?}");
        changed += u64::from(last.version == 3);
        after += u64::from(last.version == 3 && last.decided.iter().flatten().any(|name| usize::from(*name) < LEADER));
    }
    assert!(
        changed > runs() / 100 && after > runs() / 200,
        "{changed} runs ended with the new voters, {after} of them decided something"
    );
    println!("{changed} of {} runs ended with the new voters, {after} of them decided something", runs());
}

#[test]
fn a_change_without_a_transfer_of_registers_allows_two_histories() {
    let model = Reconfiguration { transfers: false };
    assert!((0..runs()).any(|seed| !walk(&model, seed, STEPS).0));
}

//! Checks one register with several voters and proposers. Messages are lost, repeated and reordered: each message may
//! be delivered at any time, several times, or never.
//!
//! In one step, a voter receives a question, writes to its disk, and answers. A crash before the write has the same
//! effect as a lost question. A crash after the write has the same effect as a lost answer. The model includes both.
//! Only if a voter [answers before its write](Syncs) are the write and the crash separate steps. In the model, an answer
//! arrives at once or never. It needs no late answers, because a question that arrives late has the same effect.

use std::collections::BTreeSet;
use std::sync::Arc;

use folkmoot_core::engine::paxos::{
    Acceptor, Answer, Ballot, ChangeResult, Promise, Proposal, ProposerStep, Question, RegisterChange, Voters,
};
use stateright::{Checker, Model, Property};

use crate::walk::{runs, walk};
use crate::{Add, by, voter};

#[derive(Clone, Debug)]
struct Consensus {
    voters: u8,
    proposers: u8,
    /// The number of attempts of the first proposer, and of each other proposer.
    attempts: [u64; 2],
    syncs: Syncs,
    /// The number of voters that a proposer asks, as if there were no others. `None`: it asks all voters.
    quorum_of: Option<u8>,
    promises: Promises,
    /// If set, the first proposer has forwarded a change to the second one, and has then given up waiting for it.
    deputy: Option<Deputy>,
    /// If true, the first proposer skips to an urgent round from its second attempt on.
    is_urgent: bool,
    /// The number of voters that a peek asks, if the model checks peeks.
    peek_of: Option<u32>,
}

/// Says which answers of a voter wait for its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Syncs {
    All,
    None,
    /// All except the promises to the first proposer. That one runs in the voter's process, and crashes with it.
    ButOwnPromises,
    /// Like `ButOwnPromises`, but the proposer and its questions outlive a crash of the voter.
    ButRemotePromises,
}

/// The rounds in which a deputy proposes a forwarded change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deputy {
    /// Those up to [`ROUND_MAX`].
    Fenced,
    Unfenced,
}

/// The last round of a forwarded change. The node that has forwarded it goes on above this round.
const ROUND_MAX: u64 = 2;

/// What an attempt asks for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Change {
    Add(u8),
    /// Only the promise for the next attempt.
    Prepare,
}

impl RegisterChange for Change {
    type Verdict = Vec<u8>;

    fn apply(&self, current: Option<&[u8]>) -> ChangeResult<Vec<u8>> {
        match self {
            Self::Add(name) => Add(Some(*name)).apply(current),
            Self::Prepare => ChangeResult::Keep(current.unwrap_or_default().to_vec()),
        }
    }
}

/// How a proposer uses a promise. With each decision, the voters promise the proposer a ballot for its next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Promises {
    /// The promise is not used. A proposer stops after its first decision.
    Unused,
    /// Each attempt asks for another value, and starts with the promise if there is one.
    Used,
    /// Like `Used`, but a proposer without a promise first gets one, and changes nothing meanwhile.
    Ahead,
    /// Like `Used`, but the proposer does not remember the ballot of the promise. So it may use the ballot again.
    Uncounted,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    hosts: Vec<Host>,
    proposers: Vec<Proposer>,
    /// All questions that were ever sent.
    questions: BTreeSet<Asked>,
}

/// Each step lists every question for every voter, so the copies share the value.
type Asked = (Ballot, bool, Arc<[u8]>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Host {
    now: Acceptor,
    disk: Acceptor,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Proposer {
    proposal: Option<Proposal<Change>>,
    promise: Option<Promise>,
    round: u64,
    attempts: u64,
    decided: BTreeSet<Vec<u8>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Begin(u8),
    Ask { host: u8, asked: Asked, heard: bool },
    Sync(u8),
    Crash(u8),
}

impl Action {
    /// True for an old question that changes no voter, and whose answer nobody awaits. Most actions of a long run are
    /// such, and this check costs far less than a copy of the state.
    fn changes_nothing(&self, state: &State) -> bool {
        let Self::Ask { host, asked, heard } = self else { return false };
        let mut proposals = state.proposers.iter().flat_map(|proposer| &proposer.proposal);
        if *heard && proposals.any(|proposal| proposal.ballot() == asked.0) {
            return false;
        }
        let before = &state.hosts[usize::from(*host)].now;
        let mut after = before.clone();
        after.answer(1, "r", &question(asked));
        after == *before
    }
}

impl State {
    /// What a peek can show if it asks so many voters: the value with the latest ballot among them.
    fn peeks(&self, count: u32) -> impl Iterator<Item = &[u8]> {
        let sets = (0..1_u32 << self.hosts.len()).filter(move |set| set.count_ones() == count);
        sets.map(|set| {
            let asked = (0..).zip(&self.hosts).filter(|(n, _)| set >> n & 1 == 1);
            let accepted = asked.filter_map(|(_, host)| host.now.get("r")?.accepted.as_ref());
            accepted.max_by_key(|accepted| accepted.ballot).map_or(&[][..], |accepted| &accepted.value)
        })
    }
}

fn question(asked: &Asked) -> Question {
    let (ballot, accepts, value) = asked.clone();
    match accepts {
        false => Question::Prepare { ballot },
        true => Question::Accept { ballot, value: value.to_vec(), promise: ballot.next() },
    }
}

fn asked(question: &Question) -> Asked {
    match question {
        Question::Prepare { ballot } => (*ballot, false, Arc::default()),
        Question::Accept { ballot, value, .. } => (*ballot, true, value[..].into()),
    }
}

impl Consensus {
    fn correct(voters: u8, proposers: u8) -> Self {
        Self {
            voters,
            proposers,
            attempts: [2, 1],
            syncs: Syncs::All,
            quorum_of: None,
            promises: Promises::Unused,
            deputy: None,
            is_urgent: false,
            peek_of: None,
        }
    }

    /// The voters that a proposer asks.
    fn set(&self, proposer: u8) -> Voters {
        let all = (0..self.voters).map(voter).collect::<Vec<_>>();
        let set = match self.quorum_of {
            None => all,
            // Each proposer asks a different set of voters. It begins with the voter that has its own number.
            Some(n) => all.into_iter().cycle().skip(usize::from(proposer)).take(usize::from(n)).collect(),
        };
        Voters { version: 1, set, next: None }
    }

    /// Starts an attempt. If the proposer has a promise, it uses it and skips the first question.
    fn begin(&self, n: u8, proposer: &mut Proposer) -> Question {
        let change = match self.promises {
            Promises::Unused => Change::Add(n),
            Promises::Ahead if proposer.promise.is_none() => Change::Prepare,
            Promises::Used | Promises::Ahead | Promises::Uncounted => Change::Add(n + 10 * proposer.attempts as u8),
        };
        proposer.attempts += 1;
        let begun = match proposer.promise.take() {
            Some(promise) => Proposal::resume(&self.set(n), promise, change),
            None => Err(change),
        };
        let (proposal, question) = begun.unwrap_or_else(|change| {
            proposer.round += 1;
            if self.is_urgent && n == 0 && proposer.attempts > 1 {
                proposer.round = (proposer.round..).find(|&round| Ballot { round, by: by(n) }.is_urgent()).unwrap();
            }
            Proposal::new(self.set(n), Ballot { round: proposer.round, by: by(n) }, change)
        });
        proposer.proposal = Some(proposal);
        question
    }

    /// A proposer receives the answer of a voter.
    fn hear(&self, state: &mut State, host: u8, ballot: Ballot, answer: Answer) {
        let of_ballot = |proposal: &Proposal<Change>| proposal.ballot() == ballot;
        let mut proposers = state.proposers.iter_mut();
        let Some(proposer) = proposers.find(|proposer| proposer.proposal.as_ref().is_some_and(of_ballot)) else {
            return;
        };
        let Some(proposal) = &mut proposer.proposal else { return };
        match proposal.on_answer(voter(host), answer) {
            ProposerStep::Ask(question) => drop(state.questions.insert(asked(&question))),
            ProposerStep::Decided { verdict, promise } => {
                proposer.decided.insert(verdict);
                proposer.proposal = None;
                if matches!(self.promises, Promises::Used | Promises::Ahead) {
                    proposer.round = proposer.round.max(promise.ballot.round);
                }
                proposer.promise = Some(promise).filter(|_| self.promises != Promises::Unused);
            }
            ProposerStep::Lost { promised } => {
                proposer.round = proposer.round.max(promised.round);
                proposer.proposal = None;
            }
            ProposerStep::Wait | ProposerStep::Outdated { .. } => {}
        }
    }
}

impl Model for Consensus {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut proposers = vec![Proposer::default(); usize::from(self.proposers)];
        if self.deputy.is_some() {
            proposers[0].round = ROUND_MAX;
        }
        vec![State { hosts: vec![Host::default(); usize::from(self.voters)], proposers, questions: BTreeSet::new() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (n, proposer) in (0..).zip(&state.proposers) {
            let is_done = self.promises == Promises::Unused && !proposer.decided.is_empty();
            let is_fenced = n == 1 && self.deputy == Some(Deputy::Fenced) && proposer.round >= ROUND_MAX;
            if proposer.attempts < self.attempts[usize::from(n > 0)] && !is_done && !is_fenced {
                actions.push(Action::Begin(n));
            }
        }
        for (host, at) in (0..).zip(&state.hosts) {
            for asked in &state.questions {
                actions.extend([true, false].map(|heard| Action::Ask { host, asked: asked.clone(), heard }));
            }
            if at.now != at.disk {
                actions.extend([Action::Sync(host), Action::Crash(host)]);
            }
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        if action.changes_nothing(before) {
            return None;
        }
        let mut state = before.clone();
        match action {
            Action::Begin(n) => {
                let question = self.begin(n, &mut state.proposers[usize::from(n)]);
                state.questions.insert(asked(&question));
            }
            Action::Ask { host, asked, heard } => {
                let at = &mut state.hosts[usize::from(host)];
                let answer = at.now.answer(1, "r", &question(&asked));
                let is_promise_to_first = !asked.1 && asked.0.by == by(0);
                if self.syncs == Syncs::All || self.syncs != Syncs::None && !is_promise_to_first {
                    at.disk = at.now.clone();
                }
                if heard {
                    self.hear(&mut state, host, asked.0, answer);
                }
            }
            Action::Sync(host) => {
                let at = &mut state.hosts[usize::from(host)];
                at.disk = at.now.clone();
            }
            Action::Crash(host) => {
                let at = &mut state.hosts[usize::from(host)];
                at.now = at.disk.clone();
                if self.syncs == Syncs::ButOwnPromises {
                    state.questions.retain(|(ballot, ..)| ballot.by != by(0));
                    state.proposers[0].proposal = None;
                    state.proposers[0].promise = None;
                }
            }
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one history", |_, state: &State| {
                let decided: Vec<&Vec<u8>> = state.proposers.iter().flat_map(|p| &p.decided).collect();
                let alike = |a: &Vec<u8>, b: &Vec<u8>| a.starts_with(b) || b.starts_with(a);
                decided.iter().all(|a| decided.iter().all(|b| alike(a, b)))
            }),
            Property::always("no late forwarded change", |model: &Self, state: &State| {
                let mut decided = state.proposers.iter().flat_map(|proposer| &proposer.decided);
                model.deputy.is_none() || decided.all(|list| *list != [0, 1])
            }),
            // A voter's ballot never falls, so it changes nothing that the answers of a peek come at different times.
            Property::always("a peek shows all decisions", |model: &Self, state: &State| {
                let decided = || state.proposers.iter().flat_map(|proposer| &proposer.decided);
                let mut peeks = model.peek_of.into_iter().flat_map(|count| state.peeks(count));
                peeks.all(|shown| decided().all(|list| shown.starts_with(list)))
            }),
            Property::sometimes("all are decided", |_, state: &State| {
                state.proposers.iter().all(|proposer| !proposer.decided.is_empty())
            }),
        ]
    }
}

#[test]
#[ignore = "slow"]
fn three_voters_and_two_proposers_decide_one_history_in_every_order_of_steps() {
    let checker = Consensus { peek_of: Some(2), ..Consensus::correct(3, 2) }.checker().spawn_dfs().join();
    checker.assert_properties();
    println!("{} states", checker.unique_state_count());
}

/// The steps of one random run: twice as many as three proposers need for three decisions each.
const STEPS: usize = 150;

#[test]
#[ignore = "slow: tries many seeds"]
fn five_voters_and_three_proposers_decide_one_history_in_random_runs() {
    let model = Consensus { attempts: [3, 3], ..Consensus::correct(5, 3) };
    let mut all_decided = 0;
    // Use random runs. A breadth-first search that is short enough would not reach a second decision.
    for seed in 0..runs() {
        let (holds, last) = walk(&model, seed, STEPS);
        assert!(holds, "run {seed}: {last:?}");
        all_decided += u64::from(last.proposers.iter().all(|proposer| !proposer.decided.is_empty()));
    }
    assert!(all_decided > runs() / 100, "{all_decided} runs in which all are decided");
    println!("{all_decided} of {} runs in which all are decided", runs());
}

#[test]
#[ignore = "slow: tries many seeds"]
fn random_runs_find_the_bug_if_a_minority_of_five_voters_decides() {
    let model = Consensus { attempts: [3, 3], quorum_of: Some(2), ..Consensus::correct(5, 3) };
    assert!((0..runs()).any(|seed| !walk(&model, seed, STEPS).0));
}

#[test]
fn answering_before_the_disk_write_allows_two_histories() {
    let model = Consensus { syncs: Syncs::None, ..Consensus::correct(3, 2) };
    assert!((0..runs()).any(|seed| !walk(&model, seed, STEPS).0));
}

#[test]
fn a_quorum_of_one_lets_two_histories_be_decided() {
    let model = Consensus { quorum_of: Some(1), ..Consensus::correct(3, 2) };
    model.checker().threads(2).spawn_bfs().join().assert_any_discovery("one history");
}

#[test]
#[ignore = "slow: tries many seeds"]
fn proposers_that_use_promises_decide_one_history_in_random_runs() {
    let model = Consensus { attempts: [4, 2], promises: Promises::Used, ..Consensus::correct(3, 2) };
    let mut decided = 0;
    for seed in 0..runs() {
        let (holds, last) = walk(&model, seed, STEPS);
        assert!(holds, "run {seed}: {last:?}");
        decided = decided.max(last.proposers[0].decided.len());
    }
    assert!(decided > 2, "{decided} decisions by one proposer");
}

#[test]
fn a_ballot_that_is_used_twice_lets_two_histories_be_decided() {
    let model = Consensus { attempts: [4, 2], promises: Promises::Uncounted, ..Consensus::correct(3, 2) };
    assert!((0..runs()).any(|seed| !walk(&model, seed, STEPS).0));
}

#[test]
#[ignore = "slow: tries many seeds"]
fn proposers_that_prepare_ahead_decide_one_history_in_random_runs() {
    let model = Consensus { attempts: [4, 4], promises: Promises::Ahead, ..Consensus::correct(3, 2) };
    let mut longest = 0;
    for seed in 0..runs() {
        let (holds, last) = walk(&model, seed, STEPS);
        assert!(holds, "run {seed}: {last:?}");
        longest = last.proposers.iter().flat_map(|proposer| &proposer.decided).map(Vec::len).fold(longest, usize::max);
    }
    assert!(longest > 2, "{longest} changes in one history");
}

#[test]
fn a_sole_voter_may_skip_the_sync_of_a_promise_only_for_its_own_proposer() {
    let model = |syncs| Consensus { attempts: [3, 2], syncs, ..Consensus::correct(1, 2) };
    model(Syncs::ButOwnPromises).checker().spawn_dfs().join().assert_properties();
    model(Syncs::ButRemotePromises).checker().spawn_bfs().join().assert_any_discovery("one history");
}

#[test]
#[ignore = "slow"]
fn a_forwarded_change_never_follows_a_later_one_of_its_node_in_any_order_of_steps() {
    let model = Consensus { attempts: [1, 2], deputy: Some(Deputy::Fenced), ..Consensus::correct(3, 2) };
    model.checker().spawn_dfs().join().assert_properties();
}

#[test]
fn a_deputy_without_a_last_round_applies_a_change_too_late() {
    let model = Consensus { attempts: [1, 2], deputy: Some(Deputy::Unfenced), ..Consensus::correct(3, 2) };
    let is_late = |seed| walk(&model, seed, STEPS).1.proposers[1].decided.contains(&vec![0, 1]);
    assert!((0..runs()).any(is_late));
}

#[test]
fn a_peek_at_a_minority_misses_a_decision() {
    let model = Consensus { peek_of: Some(1), ..Consensus::correct(3, 2) };
    assert!((0..runs()).any(|seed| !walk(&model, seed, STEPS).0));
}

#[test]
#[ignore = "slow: tries many seeds"]
fn urgent_ballots_and_peeks_keep_one_history_in_random_runs() {
    let correct = Consensus::correct(3, 3);
    let model = Consensus { attempts: [4, 2], promises: Promises::Used, is_urgent: true, peek_of: Some(2), ..correct };
    let mut decided_when_urgent = 0;
    for seed in 0..runs() {
        let (holds, last) = walk(&model, seed, STEPS);
        assert!(holds, "run {seed}: {last:?}");
        let mut accepted = last.hosts.iter().filter_map(|host| host.now.get("r")?.accepted.as_ref());
        decided_when_urgent +=
            u64::from(accepted.all(|it| it.ballot.is_urgent()) && !last.proposers[0].decided.is_empty());
    }
    assert!(decided_when_urgent > 0);
}

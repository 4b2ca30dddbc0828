//! The Paxos proposer: one attempt to change a register, from the first question to the decision.
//!
//! The proposer asks a majority for their accepted values, applies its change to the latest one, and asks a majority to
//! accept the result. If its last decision brought a promise for the next ballot, it skips the first question.

use std::collections::{BTreeMap, BTreeSet};

use super::acceptor::RegisterBytes;
use super::{AcceptedValue, Answer, Ballot, Question, Voter, Voters};

/// A change of a consensus register, as a function from its current value to the new one. If an attempt fails, a later
/// ballot may apply the change again to another value.
pub trait RegisterChange {
    type Verdict;

    fn apply(&self, current: Option<&[u8]>) -> ChangeResult<Self::Verdict>;
}

/// The result of a [`RegisterChange`]: the value to write, if any, and the verdict for the caller.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum ChangeResult<V> {
    Write(RegisterBytes, V),
    /// The register stays as it is: the request was a read, or it was refused.
    Keep(V),
}

/// A ballot that a quorum has promised to this proposer, and that the proposer has not used yet, with the current value
/// of the register. It lets the next change skip the `Prepare` phase, and so saves a round trip.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Promise {
    pub ballot: Ballot,
    pub value: Option<RegisterBytes>,
    /// The version of the voters that promised the ballot.
    pub version: u64,
}

/// What the proposer must do after a voter's answer.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum ProposerStep<V> {
    Wait,
    /// Send this to every voter.
    Ask(Question),
    /// The value is decided and permanent.
    Decided {
        verdict: V,
        promise: Promise,
    },
    /// Too many voters promised a later ballot, so this attempt ends. Its value may still be decided.
    Lost {
        promised: Ballot,
    },
    /// The voters have changed.
    Outdated {
        version: u64,
    },
}

/// One attempt of a Paxos proposer to change a register, with one ballot. It collects the answers of the voters through
/// the phases `Prepare` and `Accept`.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Proposal<C: RegisterChange> {
    pub change: C,
    ballot: Ballot,
    voters: Voters,
    phase: Phase<C::Verdict>,
    refused: BTreeMap<Voter, Ballot>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Phase<V> {
    Preparing { answers: BTreeMap<Voter, Option<AcceptedValue>> },
    Accepting { value: RegisterBytes, verdict: Option<V>, votes: BTreeSet<Voter> },
}

impl<C: RegisterChange> Proposal<C> {
    pub fn new(voters: Voters, ballot: Ballot, change: C) -> (Self, Question) {
        let phase = Phase::Preparing { answers: BTreeMap::new() };
        (Self { change, ballot, voters, phase, refused: BTreeMap::new() }, Question::Prepare { ballot })
    }

    /// Skips `Prepare` and starts with `Accept`. Fails and returns the change if the voters have changed
    /// since the promise, or if there is no value to accept.
    pub fn resume(voters: &Voters, promise: Promise, change: C) -> Result<(Self, Question), C> {
        if promise.version != voters.version {
            return Err(change);
        }
        // A read also needs answers from a quorum, so the voters accept the same value once more.
        let (value, verdict) = match (change.apply(promise.value.as_deref()), promise.value) {
            (ChangeResult::Write(value, verdict), _) => (value, verdict),
            (ChangeResult::Keep(verdict), Some(value)) => (value, verdict),
            (ChangeResult::Keep(_), None) => return Err(change),
        };
        let ballot = promise.ballot;
        let question = Question::Accept { ballot, value: value.clone(), promise: ballot.next() };
        let phase = Phase::Accepting { value, verdict: Some(verdict), votes: BTreeSet::new() };
        Ok((Self { change, ballot, voters: voters.clone(), phase, refused: BTreeMap::new() }, question))
    }

    pub fn ballot(&self) -> Ballot {
        self.ballot
    }

    pub fn voters(&self) -> &Voters {
        &self.voters
    }

    /// The result of this attempt, if the voters accept its value. `None` before the attempt has a value.
    pub fn verdict(&self) -> Option<&C::Verdict> {
        match &self.phase {
            Phase::Preparing { .. } => None,
            Phase::Accepting { verdict, .. } => verdict.as_ref(),
        }
    }

    /// The open question. A decided attempt has none.
    pub fn question(&self) -> Option<Question> {
        let ballot = self.ballot;
        match &self.phase {
            Phase::Preparing { .. } => Some(Question::Prepare { ballot }),
            Phase::Accepting { verdict: None, .. } => None,
            Phase::Accepting { value, .. } => {
                Some(Question::Accept { ballot, value: value.clone(), promise: ballot.next() })
            }
        }
    }

    /// Handles one voter's answer to the question of this ballot. The caller must have authenticated `voter` through
    /// the connection.
    pub fn on_answer(&mut self, voter: Voter, answer: Answer) -> ProposerStep<C::Verdict> {
        if !self.voters.contains(&voter) {
            return ProposerStep::Wait;
        }
        match (answer, &mut self.phase) {
            (Answer::Promised { accepted }, Phase::Preparing { answers }) => {
                answers.insert(voter, accepted);
                if self.voters.is_quorum(|voter| answers.contains_key(voter)) {
                    self.promised()
                } else {
                    ProposerStep::Wait
                }
            }
            (Answer::Accepted, Phase::Accepting { value, verdict, votes }) => {
                votes.insert(voter);
                if !self.voters.is_quorum(|voter| votes.contains(voter)) {
                    return ProposerStep::Wait;
                }
                let Some(verdict) = verdict.take() else { return ProposerStep::Wait };
                let ballot = self.ballot.next();
                let version = self.voters.version;
                ProposerStep::Decided { verdict, promise: Promise { ballot, value: Some(value.clone()), version } }
            }
            (Answer::Refused { promised }, _) => {
                self.refused.insert(voter, promised);
                let is_lost = !self.voters.is_quorum(|voter| !self.refused.contains_key(voter));
                let latest = self.refused.values().max().copied().unwrap_or(promised);
                if is_lost { ProposerStep::Lost { promised: latest } } else { ProposerStep::Wait }
            }
            (Answer::Outdated { version }, _) => ProposerStep::Outdated { version },
            // A late answer to the first question.
            (Answer::Promised { .. } | Answer::Accepted, _) => ProposerStep::Wait,
        }
    }

    /// True if the attempt cannot succeed after a refusal, because too few voters are left for a quorum. `answers`
    /// returns true for the voters that can still answer.
    pub fn is_hopeless(&self, answers: impl Fn(&Voter) -> bool) -> bool {
        let said_yes = |voter: &Voter| match &self.phase {
            Phase::Preparing { answers } => answers.contains_key(voter),
            Phase::Accepting { votes, .. } => votes.contains(voter),
        };
        !self.refused.is_empty()
            && !self.voters.is_quorum(|voter| said_yes(voter) || answers(voter) && !self.refused.contains_key(voter))
    }

    /// Continues after a quorum promised this ballot.
    fn promised(&mut self) -> ProposerStep<C::Verdict> {
        let Phase::Preparing { answers } = &self.phase else { return ProposerStep::Wait };
        let latest = answers.values().flatten().max_by_key(|accepted| accepted.ballot).cloned();
        // A value that a quorum accepted in one ballot is decided. A value that only some voters accepted must be
        // accepted again.
        let of_latest = |voter: &Voter| answers.get(voter).is_some_and(|accepted| *accepted == latest);
        let is_decided = self.voters.is_quorum(of_latest);
        let current = latest.map(|accepted| accepted.value);
        let (value, verdict) = match (self.change.apply(current.as_deref()), current) {
            (ChangeResult::Write(value, verdict), _) => (value, verdict),
            (ChangeResult::Keep(verdict), Some(value)) if !is_decided => (value, verdict),
            (ChangeResult::Keep(verdict), value) => {
                let promise = Promise { ballot: self.ballot, value, version: self.voters.version };
                return ProposerStep::Decided { verdict, promise };
            }
        };
        self.phase = Phase::Accepting { value, verdict: Some(verdict), votes: BTreeSet::new() };
        self.refused.clear();
        self.question().map_or(ProposerStep::Wait, ProposerStep::Ask)
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{ballot, voter};
    use super::super::{Acceptor, StoreId};
    use super::*;

    /// Appends a byte, or only reads.
    #[derive(Clone, Debug, PartialEq)]
    struct Append(Option<u8>);

    impl RegisterChange for Append {
        type Verdict = Vec<u8>;

        fn apply(&self, current: Option<&[u8]>) -> ChangeResult<Vec<u8>> {
            let mut value = current.unwrap_or_default().to_vec();
            let Some(byte) = self.0 else { return ChangeResult::Keep(value) };
            value.push(byte);
            ChangeResult::Write(value.clone(), value)
        }
    }

    /// Three voters, and the number of questions they got.
    struct Cluster(BTreeMap<Voter, Acceptor>, usize);

    impl Cluster {
        fn new() -> Self {
            Self((1..=3).map(|n| (voter(n), Acceptor::default())).collect(), 0)
        }

        fn voters(&self) -> Voters {
            Voters { version: 1, set: self.0.keys().copied().collect(), next: None }
        }

        /// Sends each question to these voters until the attempt ends.
        fn run(
            &mut self,
            (mut proposal, mut question): (Proposal<Append>, Question),
            asked: &[u8],
        ) -> ProposerStep<Vec<u8>> {
            loop {
                let mut step = ProposerStep::Wait;
                for n in asked {
                    let answer = self.0.get_mut(&voter(*n)).unwrap().answer(1, "r", &question);
                    self.1 += 1;
                    let next = proposal.on_answer(voter(*n), answer);
                    if next != ProposerStep::Wait {
                        step = next;
                        break;
                    }
                }
                match step {
                    ProposerStep::Ask(next) => question = next,
                    step => return step,
                }
            }
        }

        fn propose(&mut self, round: u64, by: u8, change: Append, asked: &[u8]) -> ProposerStep<Vec<u8>> {
            self.run(Proposal::new(self.voters(), ballot(round, by), change), asked)
        }
    }

    fn decided(step: ProposerStep<Vec<u8>>) -> (Vec<u8>, Promise) {
        let ProposerStep::Decided { verdict, promise } = step else { panic!("{step:?}") };
        (verdict, promise)
    }

    #[test]
    fn each_change_builds_on_the_last_decision_with_any_majority() {
        let mut cluster = Cluster::new();
        assert_eq!(decided(cluster.propose(1, 1, Append(Some(1)), &[1, 2])).0, [1]);
        assert_eq!(decided(cluster.propose(2, 2, Append(Some(2)), &[2, 3])).0, [1, 2]);
        assert_eq!(decided(cluster.propose(3, 3, Append(None), &[1, 3])).0, [1, 2], "a read");
        assert_eq!(cluster.propose(4, 1, Append(Some(9)), &[1]), ProposerStep::Wait, "one of three decides nothing");
    }

    #[test]
    fn a_read_never_returns_an_undecided_value() {
        let mut cluster = Cluster::new();
        let (mut proposal, question) = Proposal::new(cluster.voters(), ballot(1, 1), Append(Some(1)));
        for n in [1, 2] {
            let answer = cluster.0.get_mut(&voter(n)).unwrap().answer(1, "r", &question);
            if let ProposerStep::Ask(accept) = proposal.on_answer(voter(n), answer) {
                // A single voter accepts the value, and the proposer dies.
                cluster.0.get_mut(&voter(1)).unwrap().answer(1, "r", &accept);
            }
        }
        // If a proposer sees the value, it makes a quorum accept the value before returning it. So all later reads
        // return the same value.
        assert_eq!(decided(cluster.propose(2, 2, Append(None), &[1, 2])).0, [1]);
        assert_eq!(decided(cluster.propose(3, 3, Append(None), &[2, 3])).0, [1]);
        // A proposer that does not see the value decides another one, and the first is lost.
        let mut cluster = Cluster::new();
        cluster.0.get_mut(&voter(1)).unwrap().answer(
            1,
            "r",
            &Question::Accept { ballot: ballot(1, 1), value: vec![1], promise: ballot(2, 1) },
        );
        assert_eq!(decided(cluster.propose(2, 2, Append(Some(7)), &[2, 3])).0, [7]);
        assert_eq!(decided(cluster.propose(3, 3, Append(None), &[1, 2])).0, [7]);
    }

    #[test]
    fn a_promise_saves_one_question_until_another_proposer_uses_a_later_ballot() {
        let mut cluster = Cluster::new();
        let (_, promise) = decided(cluster.propose(1, 1, Append(Some(1)), &[1, 2, 3]));
        let asked = cluster.1;
        let resumed = Proposal::resume(&cluster.voters(), promise, Append(Some(2))).unwrap();
        let (value, promise) = decided(cluster.run(resumed, &[1, 2, 3]));
        assert_eq!((value, cluster.1 - asked), (vec![1, 2], 2), "two voters were enough");
        decided(cluster.propose(9, 2, Append(Some(3)), &[2, 3]));
        let resumed = Proposal::resume(&cluster.voters(), promise.clone(), Append(Some(4))).unwrap();
        let lost = cluster.run(resumed, &[1, 2, 3]);
        assert_eq!(lost, ProposerStep::Lost { promised: ballot(10, 2) });
        let others = Voters { version: 2, ..cluster.voters() };
        assert!(Proposal::resume(&others, promise, Append(Some(4))).is_err(), "other voters gave the promise");
    }

    #[test]
    fn only_voters_count_and_each_counts_once() {
        let voters = Cluster::new().voters();
        let (mut proposal, _) = Proposal::new(voters, ballot(1, 1), Append(Some(1)));
        let promised = || Answer::Promised { accepted: None };
        assert_eq!(proposal.on_answer(voter(1), promised()), ProposerStep::Wait);
        assert_eq!(proposal.on_answer(voter(1), promised()), ProposerStep::Wait, "the same voter again");
        assert_eq!(proposal.on_answer(voter(4), promised()), ProposerStep::Wait, "no voter");
        let rebuilt = Voter { store: StoreId([9; 16]), ..voter(2) };
        assert_eq!(proposal.on_answer(rebuilt, promised()), ProposerStep::Wait, "a voter with another store");
        assert!(matches!(proposal.on_answer(voter(2), promised()), ProposerStep::Ask(_)));
        assert_eq!(proposal.on_answer(voter(3), Answer::Refused { promised: ballot(2, 2) }), ProposerStep::Wait);
        let lost = proposal.on_answer(voter(2), Answer::Refused { promised: ballot(3, 2) });
        assert_eq!(lost, ProposerStep::Lost { promised: ballot(3, 2) });
    }

    #[test]
    fn one_refusal_ends_an_attempt_that_needs_all_reachable_voters() {
        let (mut proposal, _) = Proposal::new(Cluster::new().voters(), ballot(1, 1), Append(Some(1)));
        let without = |gone: u8| move |other: &Voter| *other != voter(gone);
        assert!(!proposal.is_hopeless(without(3)), "nobody refused");
        assert_eq!(proposal.on_answer(voter(2), Answer::Refused { promised: ballot(2, 2) }), ProposerStep::Wait);
        assert!(!proposal.is_hopeless(|_| true), "voter 3 may still answer");
        assert!(proposal.is_hopeless(without(3)));
        proposal.on_answer(voter(3), Answer::Promised { accepted: None });
        assert!(!proposal.is_hopeless(without(3)), "voter 3 answered before it went down");
    }
}

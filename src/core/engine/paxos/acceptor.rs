//! The Paxos acceptor: a voter's promises and accepted values, for each register.
//!
//! A voter may send an answer only after the promise or the accepted value is on its disk. If a voter forgets a
//! promise, two majorities can decide differently. The model in `tests/ballots` shows how.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::ballot::Ballot;
use super::register::DocumentRegister;
use super::request::DOCUMENT_REGISTER_PREFIX;

/// The encoded value of a register. The encoding depends on the kind of register.
pub type RegisterBytes = Vec<u8>;

/// A value that a voter has accepted for a register, with the ballot that proposed it.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct AcceptedValue {
    pub ballot: Ballot,
    pub value: RegisterBytes,
}

/// A Paxos request (prepare or accept) from a proposer to a voter, about one register.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Question {
    /// Asks the voter to refuse older ballots from now on, and to report the value that it accepted last.
    Prepare { ballot: Ballot },
    /// Asks the voter to accept this value. It also asks for a promise of the ballot `promise`, so that this proposer
    /// can skip `Prepare` next time.
    Accept { ballot: Ballot, value: RegisterBytes, promise: Ballot },
}

impl Question {
    pub fn ballot(&self) -> Ballot {
        match self {
            Self::Prepare { ballot } | Self::Accept { ballot, .. } => *ballot,
        }
    }
}

/// A Paxos acceptor's reply to a prepare or accept request (a [`Question`]): it has promised, accepted or refused.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Answer {
    Promised {
        accepted: Option<AcceptedValue>,
    },
    Accepted,
    /// The voter has promised a later ballot.
    Refused {
        promised: Ballot,
    },
    /// The question names an older version of the voters than this voter knows.
    Outdated {
        version: u64,
    },
}

/// What a Paxos acceptor stores for one register: the highest ballot that it has promised, and the value that it
/// accepted last.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct RegisterRecord {
    pub promised: Ballot,
    pub accepted: Option<AcceptedValue>,
}

impl RegisterRecord {
    /// The accepted lock and decided fields, if the register holds them.
    pub fn document_register(&self) -> Option<DocumentRegister> {
        DocumentRegister::decode(Some(&self.accepted.as_ref()?.value)).ok()
    }
}

/// The Paxos acceptor of one voter. It holds a [`RegisterRecord`] for each register, and answers the questions of
/// proposers.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Acceptor {
    /// The latest version of the voters that this acceptor knows. It refuses questions that name an older one.
    version: u64,
    registers: BTreeMap<Arc<str>, RegisterRecord>,
}

impl Acceptor {
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns true if the version was new.
    pub fn learn_version(&mut self, version: u64) -> bool {
        let news = version > self.version;
        self.version = self.version.max(version);
        news
    }

    pub fn get(&self, register: &str) -> Option<&RegisterRecord> {
        self.registers.get(register)
    }

    pub fn registers(&self) -> impl Iterator<Item = (&Arc<str>, &RegisterRecord)> {
        self.registers.iter()
    }

    /// The names of the registers that follow the name `after`, in order. Returns all names if `after` is `None`.
    pub fn registers_after(&self, after: Option<&Arc<str>>) -> impl Iterator<Item = &Arc<str>> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.registers.range::<Arc<str>, _>((from, Bound::Unbounded)).map(|(register, _)| register)
    }

    pub fn remove(&mut self, register: &str) -> Option<RegisterRecord> {
        self.registers.remove(register)
    }

    /// The lock and the decided fields that this voter accepted for `name`.
    pub fn document_register(&self, name: &str) -> Option<DocumentRegister> {
        // Each change of a user's document asks this, so the key stays on the stack.
        let mut register = SmallVec::<[u8; 128]>::from_slice(DOCUMENT_REGISTER_PREFIX.as_bytes());
        register.extend_from_slice(name.as_bytes());
        self.get(std::str::from_utf8(&register).ok()?)?.document_register()
    }

    /// All accepted locks and decided fields, by name.
    pub fn document_registers(&self) -> impl Iterator<Item = (Arc<str>, DocumentRegister)> {
        self.registers.iter().filter_map(|(register, held)| {
            Some((register.strip_prefix(DOCUMENT_REGISTER_PREFIX)?.into(), held.document_register()?))
        })
    }

    pub fn len(&self) -> usize {
        self.registers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.registers.is_empty()
    }

    /// Restores a register from the disk.
    pub fn restore(&mut self, register: &str, held: RegisterRecord) {
        self.registers.insert(register.into(), held);
    }

    /// Answers a question, and records any promise or accepted value. `version` is the version of the voters that the
    /// proposer knows.
    pub fn answer(&mut self, version: u64, register: &str, question: &Question) -> Answer {
        if version < self.version {
            return Answer::Outdated { version: self.version };
        }
        self.version = version;
        let ballot = question.ballot();
        let held = self.registers.get_mut(register);
        if let Some(held) = &held {
            let accepted = held.accepted.as_ref().is_some_and(|accepted| accepted.ballot == ballot);
            if accepted && matches!(question, Question::Accept { .. }) {
                return Answer::Accepted;
            }
            if held.promised > ballot {
                return Answer::Refused { promised: held.promised };
            }
        }
        let before = held.as_ref().and_then(|held| held.accepted.clone());
        let (answer, now) = match question {
            Question::Prepare { .. } => {
                (Answer::Promised { accepted: before.clone() }, RegisterRecord { promised: ballot, accepted: before })
            }
            Question::Accept { value, promise, .. } => {
                let accepted = Some(AcceptedValue { ballot, value: value.clone() });
                (Answer::Accepted, RegisterRecord { promised: ballot.max(*promise), accepted })
            }
        };
        match held {
            Some(held) => *held = now,
            None => drop(self.registers.insert(register.into(), now)),
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::ballot;
    use super::*;

    fn accept(ballot: Ballot, value: u8) -> Question {
        Question::Accept { ballot, value: vec![value], promise: ballot.next() }
    }

    #[test]
    fn a_voter_keeps_its_promise_and_reports_its_accepted_value() {
        let mut acceptor = Acceptor::default();
        let first = ballot(1, 1);
        let second = ballot(1, 2);
        assert_eq!(acceptor.answer(1, "r", &Question::Prepare { ballot: first }), Answer::Promised { accepted: None });
        assert_eq!(acceptor.answer(1, "r", &accept(first, 7)), Answer::Accepted);
        // When the voter accepted the value, it also promised the next ballot of this proposer.
        assert_eq!(
            acceptor.answer(1, "r", &Question::Prepare { ballot: second }),
            Answer::Refused { promised: first.next() }
        );
        let later = ballot(3, 2);
        let accepted = Some(AcceptedValue { ballot: first, value: vec![7] });
        assert_eq!(acceptor.answer(1, "r", &Question::Prepare { ballot: later }), Answer::Promised { accepted });
        assert_eq!(acceptor.answer(1, "r", &accept(first.next(), 8)), Answer::Refused { promised: later });
        assert_eq!(acceptor.answer(1, "other", &accept(first, 9)), Answer::Accepted, "registers are independent");
    }

    #[test]
    fn a_repeated_question_gets_the_same_answer() {
        let mut acceptor = Acceptor::default();
        let prepare = Question::Prepare { ballot: ballot(1, 1) };
        let accept = accept(ballot(1, 1), 7);
        assert_eq!(acceptor.answer(1, "r", &prepare), acceptor.answer(1, "r", &prepare));
        assert_eq!(acceptor.answer(1, "r", &accept), Answer::Accepted);
        let before = acceptor.clone();
        assert_eq!(acceptor.answer(1, "r", &accept), Answer::Accepted);
        assert_eq!(acceptor.answer(1, "r", &prepare), Answer::Refused { promised: ballot(2, 1) });
        assert_eq!(acceptor, before);
    }

    #[test]
    fn a_voter_refuses_questions_with_an_old_version() {
        let mut acceptor = Acceptor::default();
        assert_eq!(acceptor.answer(2, "r", &accept(ballot(1, 1), 7)), Answer::Accepted);
        assert_eq!(acceptor.answer(1, "s", &accept(ballot(9, 1), 8)), Answer::Outdated { version: 2 });
        assert_eq!(acceptor.get("s"), None);
        assert!(acceptor.learn_version(3) && !acceptor.learn_version(2) && acceptor.version() == 3);
    }
}

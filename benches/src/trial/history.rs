//! The rules of causal order, for lists of documents that each have one writer. This file knows nothing about nodes.
//!
//! A writer numbers its writes, and each is a batch that puts the number into both of the writer's documents. So one
//! number for each writer describes a whole list, or the causes of a write. `clients/conformance/history.py` checks
//! more kinds of reads, but needs all requests in memory.

use std::collections::{BTreeMap, VecDeque};

/// The causes of this many writes of each writer are kept. They cover several rounds, and take 8 MB for 60 hosts.
const WRITES_KEPT: usize = 256;

/// The number of a write for each writer. Zero stands for no write.
pub type Numbers = Vec<u64>;
/// The number in each document of one list, by id.
pub type List = BTreeMap<String, u64>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AnomalyKind {
    NeverWritten,
    HalfBatch,
    EffectWithoutCause,
    OwnWriteMissing,
    BackInTime,
}

#[derive(Debug)]
pub struct Anomaly {
    pub kind: AnomalyKind,
    /// The writer whose documents are wrong.
    pub writer: usize,
    /// Completes the sentence "The node shows …".
    pub text: String,
}

#[derive(Debug)]
pub struct History {
    writers: Vec<Writer>,
}

#[derive(Debug)]
struct Writer {
    name: String,
    /// The number of the last write that has begun. It may have failed, or still be on its way.
    begun: u64,
    /// The causes of the latest writes. The newest come first.
    causes: VecDeque<Numbers>,
}

impl Writer {
    fn causes_of(&self, number: u64) -> Option<&Numbers> {
        self.causes.get(self.begun.checked_sub(number)? as usize)
    }
}

impl History {
    pub fn new(names: impl IntoIterator<Item = String>) -> Self {
        Self { writers: names.into_iter().map(|name| Writer { name, begun: 0, causes: VecDeque::new() }).collect() }
    }

    /// The ids of the two documents of a writer.
    pub fn documents(&self, writer: usize) -> [String; 2] {
        ["a", "b"].map(|half| format!("{}-{half}", self.writers[writer].name))
    }

    /// Returns the number of a new write. Call this before you send it, because a list can show it before its answer.
    pub fn begin_write(&mut self, writer: usize, causes: Numbers) -> u64 {
        let writer = &mut self.writers[writer];
        writer.begun += 1;
        writer.causes.push_front(causes);
        writer.causes.truncate(WRITES_KEPT);
        writer.begun
    }

    /// Returns the writes that a list shows, and what is wrong with it.
    pub fn check(&self, list: &List) -> (Numbers, Vec<Anomaly>) {
        let mut anomalies = Vec::new();
        let mut shown = Numbers::new();
        for (writer, Writer { name, begun, .. }) in self.writers.iter().enumerate() {
            let [a, b] = self.documents(writer).map(|id| list.get(&id).copied().unwrap_or(0));
            if a != b {
                let text = format!("half a batch: {name}-a is {a}, but {name}-b is {b}");
                anomalies.push(Anomaly { kind: AnomalyKind::HalfBatch, writer, text });
            }
            if a.max(b) > *begun {
                let text = format!("write {} of {name}, which was never made", a.max(b));
                anomalies.push(Anomaly { kind: AnomalyKind::NeverWritten, writer, text });
            }
            shown.push(a.min(b).min(*begun));
        }
        for (effect, number) in self.writers.iter().zip(&shown) {
            for (writer, lack) in effect.causes_of(*number).into_iter().flat_map(|causes| self.lacks(&shown, causes)) {
                let text = format!("an effect without its cause: write {number} of {} follows {lack}", effect.name);
                anomalies.push(Anomaly { kind: AnomalyKind::EffectWithoutCause, writer, text });
            }
        }
        (shown, anomalies)
    }

    /// Checks a list of the session that writes as `own`. `known` has all that it has read or written before.
    pub fn check_session(&self, own: usize, known: &Numbers, shown: &Numbers) -> Vec<Anomaly> {
        let anomaly = |(writer, lack): (usize, String)| match writer == own {
            true => Anomaly {
                kind: AnomalyKind::OwnWriteMissing,
                writer,
                text: format!("a session a state without its own write: it has made {lack}"),
            },
            false => Anomaly {
                kind: AnomalyKind::BackInTime,
                writer,
                text: format!("a session an older state than before: it has read {lack}"),
            },
        };
        self.lacks(shown, known).map(anomaly).collect()
    }

    /// True if this write has a cause from somebody who is neither its writer nor `reader`.
    pub fn has_foreign_cause(&self, writer: usize, number: u64, reader: usize) -> bool {
        let mut causes = self.writers[writer].causes_of(number).into_iter().flatten().enumerate();
        causes.any(|(other, cause)| other != writer && other != reader && *cause > 0)
    }

    /// Each writer of whom `shown` has an older write than `needed`, with a text that names both writes.
    fn lacks(&self, shown: &Numbers, needed: &Numbers) -> impl Iterator<Item = (usize, String)> {
        (0..self.writers.len()).filter(|writer| shown[*writer] < needed[*writer]).map(|writer| {
            let name = &self.writers[writer].name;
            (writer, format!("write {} of {name}, but the list has only write {}", needed[writer], shown[writer]))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::AnomalyKind::*;
    use super::*;

    /// ash writes twice. birch reads the second write, and then writes.
    fn history() -> History {
        let mut history = History::new(["ash", "birch"].map(String::from));
        history.begin_write(0, vec![0, 0]);
        history.begin_write(0, vec![1, 0]);
        history.begin_write(1, vec![2, 0]);
        history
    }

    fn kinds(history: &History, numbers: [u64; 4]) -> Vec<AnomalyKind> {
        let ids = ["ash-a", "ash-b", "birch-a", "birch-b"].map(String::from);
        let list = ids.into_iter().zip(numbers).filter(|(_, number)| *number > 0).collect();
        history.check(&list).1.iter().map(|anomaly| anomaly.kind).collect()
    }

    #[test]
    fn a_list_may_be_old_but_needs_each_cause_and_whole_batches() {
        for right in [[0, 0, 0, 0], [1, 1, 0, 0], [2, 2, 0, 0], [2, 2, 1, 1]] {
            assert_eq!(kinds(&history(), right), [], "{right:?}");
        }
        assert_eq!(kinds(&history(), [1, 1, 1, 1]), [EffectWithoutCause]);
        assert_eq!(kinds(&history(), [0, 0, 1, 1]), [EffectWithoutCause]);
        assert_eq!(kinds(&history(), [2, 1, 0, 0]), [HalfBatch]);
        assert_eq!(kinds(&history(), [2, 2, 0, 1]), [HalfBatch]);
        assert_eq!(kinds(&history(), [3, 3, 0, 0]), [NeverWritten]);
    }

    #[test]
    fn a_session_needs_all_that_it_has_read_and_written() {
        let kinds = |shown: [u64; 2]| {
            let anomalies = history().check_session(1, &vec![1, 1], &shown.to_vec());
            Vec::from_iter(anomalies.iter().map(|anomaly| anomaly.kind))
        };
        assert_eq!(kinds([1, 1]), []);
        assert_eq!(kinds([2, 1]), []);
        assert_eq!(kinds([2, 0]), [OwnWriteMissing]);
        assert_eq!(kinds([0, 1]), [BackInTime]);
    }

    #[test]
    fn only_the_causes_of_the_latest_writes_are_kept() {
        let mut history = history();
        for _ in 0..1_000 {
            history.begin_write(1, vec![2, 0]);
        }
        assert_eq!(history.writers[1].causes.len(), WRITES_KEPT);
        assert_eq!(kinds(&history, [1, 1, 900, 900]), [EffectWithoutCause]);
    }
}

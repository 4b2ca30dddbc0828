use super::*;
use crate::crdt::Value;
use crate::crdt::live::entry;

const A: u8 = 1;
const B: u8 = 2;
const C: u8 = 3;

/// All versions of one register, each with its author. A version is named by its index.
#[derive(Default)]
struct History {
    versions: Vec<(u8, Vec<u8>)>,
    tips: BTreeMap<u8, ChainTips>,
}

fn id(author: u8) -> ReplicaId {
    ReplicaId::from_bytes(&[author; ReplicaId::LEN])
}

impl History {
    fn live(&self, versions: &[usize]) -> Vec<LiveEntry<'_>> {
        let live =
            |n: &usize| LiveEntry { replica: id(self.versions[*n].0), ..entry(1, *n as u64, 0, &self.versions[*n].1) };
        versions.iter().map(live).collect()
    }

    fn push(&mut self, author: u8, bytes: Vec<u8>) -> usize {
        self.tips.entry(author).or_default().record(&bytes);
        self.versions.push((author, bytes));
        self.versions.len() - 1
    }

    fn write_value(&mut self, author: u8, replaced: &[usize], value: &Value) -> usize {
        let tips = &self.tips.get(&author).cloned().unwrap_or_default();
        let versioning = Versioning { tips, next_seq: self.versions.len() as u64, document: "a/1" };
        let bytes = versioning.encode_entry(id(author), b"f", &self.live(replaced), &value.encode());
        assert!(Value::decode(&bytes).as_ref() == Ok(value));
        self.push(author, bytes)
    }

    fn write(&mut self, author: u8, replaced: &[usize], value: i64) -> usize {
        self.write_value(author, replaced, &Value::Int(value))
    }

    fn in_turn(&mut self, authors: impl IntoIterator<Item = u8>, from: usize) -> usize {
        authors.into_iter().fold(from, |last, author| self.write(author, &[last], -(last as i64)))
    }

    #[track_caller]
    fn check(&self, siblings: &[usize], expected: Result<i64, NoBase>) {
        assert_eq!(merge_base(&self.live(siblings)).map(|base| Value::decode(base).unwrap()), expected.map(Value::Int));
    }
}

/// `A` has created the register, and then written 100.
fn stock() -> (History, usize) {
    let mut history = History::default();
    let created = history.write(A, &[], 0);
    let hundred = history.write(A, &[created], 100);
    (history, hundred)
}

#[test]
fn a_single_writer_stores_no_base() {
    let (history, hundred) = stock();
    assert!(Ancestry::decode(&history.versions[hundred].1).unwrap().ancestors.is_empty());
}

#[test]
fn the_base_survives_any_number_of_writes_by_the_same_writers() {
    for authors in [&[A][..], &[C], &[A, C]] {
        let (mut history, hundred) = stock();
        let siblings = [history.in_turn(authors.repeat(100), hundred), history.in_turn([B; 100], hundred)];
        history.check(&siblings, Ok(100));
    }
}

#[test]
fn the_base_is_forgotten_exactly_at_the_limits() {
    let gone = Err(NoBase::Forgotten);
    for (left, right, expected) in [(32, 4, Ok(100)), (33, 1, gone), (5, 5, gone)] {
        let mut history = History::default();
        let created = history.write(A, &[], 0);
        let restarted = history.in_turn(100..200, created);
        let hundred = history.write(B, &[restarted], 100);
        let siblings = [history.in_turn(10..10 + left, hundred), history.in_turn(50..50 + right, hundred)];
        history.check(&siblings, expected);
    }
}

#[test]
fn one_side_may_replace_siblings_but_not_both() {
    let (mut history, hundred) = stock();
    let first = [history.write(A, &[hundred], 99), history.write(B, &[hundred], 98)];
    let merged = history.write(A, &first, 96);
    let crossed = history.write(C, &first, 95);
    history.check(&[merged, crossed], Err(NoBase::Ambiguous));
    let unaware = history.write(B, &first[1..], 90);
    history.check(&[merged, unaware], Ok(98));
    let second = [history.write(A, &[merged], 1), history.write(4, &[merged], 2)];
    history.check(&second, Ok(96));
}

#[test]
fn three_siblings_need_one_base_for_all_pairs() {
    let (mut history, hundred) = stock();
    let [a, b, c] = [A, B, C].map(|author| history.write(author, &[hundred], 99));
    history.check(&[a, b, c], Ok(100));
    let later = [history.write(A, &[a], 98), history.write(4, &[a], 97), c];
    history.check(&later, Err(NoBase::Ambiguous));
}

#[test]
fn a_write_after_a_removal_does_not_descend_from_the_removed_value() {
    let (mut history, hundred) = stock();
    let removed = history.write(A, &[hundred], 90);
    let survivor = history.write(B, &[hundred], 99);
    let offline = history.write(C, &[removed], 85);
    let after_removal = history.write(A, &[survivor], 98);
    history.check(&[offline, after_removal], Ok(100));
    let created_again = history.write(A, &[], 5);
    history.check(&[offline, created_again], Err(NoBase::Independent));
}

#[test]
fn a_value_without_ancestry_can_be_a_base_but_hides_earlier_ones() {
    let (mut history, hundred) = stock();
    let hidden = history.write(A, &[hundred], 90);
    let other = history.write(B, &[hundred], 99);
    let plain = history.push(A, Value::Int(80).encode());
    let siblings = [history.write(A, &[plain], 79), history.write(C, &[plain], 78)];
    history.check(&siblings, Ok(80));
    let siblings = [history.write(B, &[plain, other], 1), history.write(4, &[hidden], 2)];
    history.check(&siblings, Err(NoBase::NotRecorded));
}

#[test]
fn a_large_value_is_written_although_its_base_does_not_fit() {
    for (len, reason) in [(VALUE_BYTES_MAX / 2, NoBase::Forgotten), (VALUE_BYTES_MAX - 1, NoBase::NotRecorded)] {
        let mut history = History::default();
        let large = Value::Str("x".repeat(len));
        let created = history.write_value(A, &[], &large);
        let siblings = [B, C].map(|author| history.write_value(author, &[created], &large));
        history.check(&siblings, Err(reason));
    }
}

#[test]
fn tips_are_bounded_and_keep_the_recent_chains() {
    let mut tips = ChainTips::default();
    let end = 2 * TIPS_KEPT as u64;
    (0..=end).for_each(|chain| tips.record(&Ancestry::unrecorded(chain, &[0]).encode()));
    let has = |chain| tips.has(&RegisterVersion { chain, depth: 1, value: &[] });
    assert_eq!([0, end / 2, end].map(has), [false, true, true]);
}

#[test]
fn malformed_bytes_have_no_base() {
    let (mut history, hundred) = stock();
    let siblings = [history.write(A, &[hundred], 99), history.write(B, &[hundred], 98)];
    let nested = Ancestry::unrecorded(1, &history.versions[hundred].1).encode();
    assert!(Value::decode(&nested).is_err() && Value::decode(&[BASED]).is_err());
    while history.versions[siblings[1]].1.pop().is_some() {
        assert!(merge_base(&history.live(&siblings)).is_err());
    }
}

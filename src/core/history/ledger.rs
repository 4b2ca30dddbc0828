//! The ledger keeps every value that was written concurrently with another, so that no value is lost without a trace.
//!
//! An entry contains the value with its document, field and time. It also names the value that readers saw, and the
//! rule that chose this winner. Each node keeps its own entries in a separate tree of its store. If there are too many
//! entries, the oldest are removed. To restore a value, write it again.
//!
//! A row holds a version byte and one entry, or several compressed entries of the same commit. Its key is `ledger/`
//! followed by the number of its last entry, big-endian.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::crdt::named::named;
use crate::crdt::{FieldKind, Resolver};
use crate::document::codec::{ByteReader, ByteWriter, DecodeError, FORMAT_VERSION, decode_serde, encode_serde};

/// The maximum number of entries. At 1 KB each, they take 64 MB, both in memory and on disk. See also [`BYTES_MAX`].
pub const ENTRIES_MAX: usize = 65_536;
/// The maximum total size of the values in the ledger.
pub const BYTES_MAX: usize = 64 << 20;
const PREFIX: &[u8] = b"ledger/";
/// The version byte of a row with several entries.
const PACKED: u8 = 0x82;
/// The maximum number of entries in a row. The store pays for each row, and most bytes of an entry are replica ids
/// that its neighbours repeat. Small entries fill about 32 KB before compression.
const PACKED_ENTRIES_MAX: usize = 128;
/// Entries that are larger together get a row each, because a row stays on the disk until all its entries have gone.
const PACKED_BYTES_MAX: usize = 256 << 10;

/// An entry of the ledger: a value that was written concurrently with other values of the same field, with the winner
/// among them and the rule that chose it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerEntry {
    /// `collection/id`.
    pub document: String,
    /// The [path](crate::document::path) of the register.
    pub field: String,
    /// `<replica>:<seq>`.
    pub dot: String,
    /// The time of the write, in milliseconds since the Unix epoch. It comes from the writer's clock.
    pub at_ms: u64,
    /// The value, as JSON text.
    pub value: String,
    /// The time when this node first saw the value together with another one.
    pub seen_ms: u64,
    /// The dot of the value that readers saw at `seen_ms`. `None` if readers saw a value computed from several values.
    pub winner: Option<String>,
    /// The type of the field. For a `contested` field, this is the name of its resolver.
    pub rule: String,
    /// `policy@version/rule`, if a policy chose the resolver.
    pub policy: Option<String>,
}

named! {
    /// The outcome for one of several concurrent values, at the time when this node recorded it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum LedgerOutcome {
        /// Readers saw this value.
        Stood => "stood",
        /// Readers saw all values.
        Kept => "kept",
        /// Readers saw the result of merging all values. If the merge left something out, the conflict lists that part.
        Merged => "merged",
        /// Readers saw another value.
        Overruled => "overruled",
        /// The conflict is still waiting for a decision.
        Waits => "waits",
    }
}

impl LedgerEntry {
    /// True if the rule is a field type whose readers see all concurrent values.
    fn is_kept_by_type(&self) -> bool {
        FieldKind::ALL.iter().any(|kind| kind.shows_all_values() && kind.name() == self.rule)
    }

    /// Returns the outcome for the value, and a description of the outcome. Other entries are not considered.
    fn outcome(&self) -> (LedgerOutcome, String) {
        let (outcome, explanation) = match (&self.winner, self.rule.parse()) {
            (Some(winner), _) if *winner == self.dot => (LedgerOutcome::Stood, "stood"),
            // A multi-value register also has a last writer, but readers see all its values.
            _ if self.is_kept_by_type() => (LedgerOutcome::Kept, "kept with the other values"),
            (_, Ok(Resolver::KeepAll)) => (LedgerOutcome::Kept, "kept with the other values"),
            // A union always counts as a merge, even if the result equals one of the concurrent values.
            (_, Ok(Resolver::Union))
            | (
                None,
                Ok(Resolver::DeepMerge | Resolver::ThreeWay | Resolver::Text | Resolver::Merge | Resolver::Advisor),
            ) => (LedgerOutcome::Merged, "merged with others"),
            (Some(winner), _) => return (LedgerOutcome::Overruled, format!("overruled by {winner}")),
            (None, Ok(Resolver::Discard | Resolver::Rollback)) => {
                (LedgerOutcome::Overruled, "overruled by the value from before the conflict")
            }
            (None, _) => return (LedgerOutcome::Overruled, format!("overruled by the result of {}", self.rule)),
        };
        (outcome, explanation.to_owned())
    }
}

/// The rows to put and the keys to remove, which the caller must write to the store to save the *ledger*: the log of
/// values that were written concurrently with others.
#[derive(Debug, Default)]
pub struct LedgerRowChanges {
    /// The keys and values to store.
    pub put: Vec<(Vec<u8>, Vec<u8>)>,
    /// The keys to delete.
    pub remove: Vec<Vec<u8>>,
}

/// A bounded log of the values that were written concurrently to the same field, and of the winner among them. It lets
/// a user find and restore a value that lost a conflict.
#[derive(Debug, Default)]
pub struct Ledger {
    entries: VecDeque<(u64, LedgerEntry)>,
    next: u64,
    bytes: usize,
    /// The numbers of the entries, by their [`hash`]. They prevent duplicate entries.
    known: BTreeMap<u128, u64>,
    /// The numbers in the keys of the rows, in order.
    rows: VecDeque<u64>,
    /// The number of the newest entries that have no row yet.
    unsaved: usize,
    /// The number of the newest entries that `overruled` does not include yet.
    uncounted: usize,
    overruled: u64,
}

impl Ledger {
    /// The number of kept entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// True if no entry is kept.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The total size of the values in the kept entries.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// True if this write to this field is recorded.
    pub fn contains(&self, dot: &str, field: &str) -> bool {
        self.known.contains_key(&hash(dot, field))
    }

    /// Adds an entry, unless the ledger already has it.
    pub fn insert(&mut self, entry: LedgerEntry) {
        if !self.contains(&entry.dot, &entry.field) {
            self.keep(self.next, entry);
            self.unsaved += 1;
            self.uncounted += 1;
        }
    }

    /// True if [`Ledger::take_rows`] has work.
    pub fn has_unsaved(&self) -> bool {
        self.unsaved > 0
    }

    /// The changes of the rows since the last call.
    pub fn take_rows(&mut self) -> LedgerRowChanges {
        let mut rows = LedgerRowChanges::default();
        if !self.has_unsaved() {
            return rows;
        }
        let oldest = self.entries.front().map_or(self.next, |(number, _)| *number);
        let gone = self.rows.partition_point(|last| *last < oldest);
        rows.remove.extend(self.rows.drain(..gone).map(key));
        let saved = self.entries.len().saturating_sub(std::mem::take(&mut self.unsaved));
        let new = Vec::from_iter(self.entries.range(saved..).map(|(number, entry)| (*number, entry)));
        let mut put = |last: u64, row: Vec<u8>| {
            self.rows.push_back(last);
            rows.put.push((key(last), row));
        };
        for entries in new.chunks(PACKED_ENTRIES_MAX) {
            if let [_, .., (last, _)] = entries
                && let Some(row) = pack(entries)
            {
                put(*last, row);
            } else {
                entries.iter().for_each(|(number, entry)| put(*number, encode(entry)));
            }
        }
        rows
    }

    /// Counts the new entries. Call it after all values of a register are entered, because they may be equal.
    pub fn update_overruled_count(&mut self) {
        let new = std::mem::take(&mut self.uncounted);
        let is_overruled = |(_, entry): &(u64, &LedgerEntry)| self.outcome(entry).0 == LedgerOutcome::Overruled;
        self.overruled += self.iter().take(new).filter(is_overruled).count() as u64;
    }

    /// The number of overruled values that were entered since the start.
    pub fn overruled_count(&self) -> u64 {
        self.overruled
    }

    /// Loads a row. Call this in the order of the keys.
    pub fn load_row(&mut self, key: &[u8], row: &[u8]) -> Result<(), DecodeError> {
        let number = key.strip_prefix(PREFIX).and_then(|number| number.try_into().ok()).map(u64::from_be_bytes);
        let number = number.ok_or(DecodeError::Bounds("a key of the ledger"))?;
        let entries: Vec<LedgerEntry> = match row.split_first() {
            Some((&FORMAT_VERSION, entry)) => vec![decode_serde(entry)?],
            Some((&PACKED, entries)) => unpack(entries)?,
            Some((version, _)) => return Err(DecodeError::Version(*version)),
            None => return Err(DecodeError::Truncated),
        };
        let first = number.checked_add(1).and_then(|next| next.checked_sub(entries.len() as u64));
        let first = first.ok_or(DecodeError::Bounds("a key of the ledger"))?;
        (first..=number).zip(entries).for_each(|(number, entry)| self.keep(number, entry));
        self.rows.push_back(number);
        Ok(())
    }

    /// The entries, the newest first.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &LedgerEntry)> {
        self.entries.iter().rev().map(|(number, entry)| (*number, entry))
    }

    /// Returns the outcome for a value, and a description of the outcome.
    pub fn outcome(&self, entry: &LedgerEntry) -> (LedgerOutcome, String) {
        let of_winner = |winner: &String| self.get(*self.known.get(&hash(winner, &entry.field))?);
        match (entry.outcome(), entry.winner.as_ref()) {
            ((LedgerOutcome::Overruled, _), Some(winner))
                if of_winner(winner).is_some_and(|other| other.value == entry.value) =>
            {
                (LedgerOutcome::Stood, format!("stood: {winner} has the same value"))
            }
            (outcome, _) => outcome,
        }
    }

    /// The entry with this number.
    pub fn get(&self, number: u64) -> Option<&LedgerEntry> {
        let at = self.entries.binary_search_by_key(&number, |(number, _)| *number).ok()?;
        self.entries.get(at).map(|(_, entry)| entry)
    }

    fn keep(&mut self, number: u64, mut entry: LedgerEntry) {
        // Remove first. A push to a full buffer would double its capacity.
        if self.entries.len() == ENTRIES_MAX {
            self.remove_oldest();
        }
        // Formatting leaves a text with up to twice the room that it needs.
        [&mut entry.dot, &mut entry.value].into_iter().chain(&mut entry.winner).for_each(String::shrink_to_fit);
        self.next = number + 1;
        self.bytes += entry.value.len();
        self.known.insert(hash(&entry.dot, &entry.field), number);
        self.entries.push_back((number, entry));
        while self.bytes > BYTES_MAX {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        let Some((_, oldest)) = self.entries.pop_front() else { return };
        self.bytes -= oldest.value.len();
        self.known.remove(&hash(&oldest.dot, &oldest.field));
    }
}

/// Returns true if a key of the history tree belongs to the ledger.
pub fn is_key(key: &[u8]) -> bool {
    key.starts_with(PREFIX)
}

fn key(number: u64) -> Vec<u8> {
    [PREFIX, &number.to_be_bytes()].concat()
}

fn encode(entry: &LedgerEntry) -> Vec<u8> {
    let mut row = vec![FORMAT_VERSION];
    row.extend(encode_serde(entry));
    row
}

/// One row for all entries. `None` if they are too large.
fn pack(entries: &[(u64, &LedgerEntry)]) -> Option<Vec<u8>> {
    let raw = encode_serde(&Vec::from_iter(entries.iter().map(|(_, entry)| *entry)));
    (raw.len() <= PACKED_BYTES_MAX).then(|| {
        let mut row = ByteWriter::new();
        row.u8(PACKED);
        row.varint(raw.len() as u64);
        row.raw(&lz4_flex::block::compress(&raw));
        row.bytes
    })
}

fn unpack(bytes: &[u8]) -> Result<Vec<LedgerEntry>, DecodeError> {
    let mut reader = ByteReader::new(bytes);
    let damaged = || DecodeError::Bounds("a row of the ledger");
    let len = usize::try_from(reader.varint()?).ok().filter(|len| *len <= PACKED_BYTES_MAX).ok_or_else(damaged)?;
    decode_serde(&lz4_flex::block::decompress(reader.rest(), len).map_err(|_| damaged())?)
}

/// Names a write to a field. The texts themselves are slow to compare, because dots differ only in their last digits.
fn hash(dot: &str, field: &str) -> u128 {
    xxh3_128_with_seed(dot.as_bytes(), xxh3_64(field.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(n: u64, value: &str) -> LedgerEntry {
        LedgerEntry {
            document: "vms/1".into(),
            field: "state".into(),
            dot: format!("r:{n}"),
            at_ms: n,
            value: value.into(),
            seen_ms: n + 5,
            winner: Some("r:7".into()),
            rule: "lww".into(),
            policy: None,
        }
    }

    #[test]
    fn a_value_is_entered_once_and_read_back_as_it_was() {
        let mut ledger = Ledger::default();
        ledger.insert(entry(1, "\"a\""));
        ledger.insert(entry(1, "\"a\""));
        let mut rows = ledger.take_rows();
        ledger.insert(entry(7, "\"b\""));
        rows.put.extend(ledger.take_rows().put);
        assert_eq!((ledger.len(), rows.put.len()), (2, 2));
        let mut read = Ledger::default();
        rows.put.iter().for_each(|(key, row)| read.load_row(key, row).unwrap());
        assert_eq!(read.iter().collect::<Vec<_>>(), ledger.iter().collect::<Vec<_>>());
        assert_eq!(read.get(0), Some(&entry(1, "\"a\"")));
        assert_eq!(
            (read.get(0).map(|entry| entry.outcome().0), read.get(1).map(|entry| entry.outcome().0)),
            (Some(LedgerOutcome::Overruled), Some(LedgerOutcome::Stood))
        );
        assert!(read.load_row(b"ledger/x", &rows.put[0].1).is_err());
        assert!(read.load_row(&rows.put[0].0, &rows.put[0].1[..9]).is_err());
    }

    #[test]
    fn kept_and_merged_values_do_not_count_as_overruled() {
        let explanation = |rule: &str, winner: Option<&str>| {
            LedgerEntry { rule: rule.into(), winner: winner.map(str::to_owned), ..entry(1, "1") }.outcome().1
        };
        for (rule, winner, words) in [
            ("keep_all", None, "kept with the other values"),
            ("mv", Some("r:7"), "kept with the other values"),
            ("union", None, "merged with others"),
            ("union", Some("r:7"), "merged with others"),
            ("three_way", None, "merged with others"),
            ("three_way", Some("r:7"), "overruled by r:7"),
            ("discard", None, "overruled by the value from before the conflict"),
            ("expr", None, "overruled by the result of expr"),
            ("lww", Some("r:7"), "overruled by r:7"),
            ("max", Some("r:1"), "stood"),
        ] {
            assert_eq!(explanation(rule, winner), words, "{rule} {winner:?}");
        }
    }

    #[test]
    fn a_value_equal_to_the_winner_does_not_count_as_overruled() {
        let mut ledger = Ledger::default();
        for (n, value) in [(1, "\"a\""), (2, "\"b\""), (7, "\"a\"")] {
            ledger.insert(entry(n, value));
        }
        let outcome = |number| ledger.get(number).map(|entry| ledger.outcome(entry));
        assert_eq!(outcome(0), Some((LedgerOutcome::Stood, "stood: r:7 has the same value".to_owned())));
        assert_eq!(outcome(1), Some((LedgerOutcome::Overruled, "overruled by r:7".to_owned())));
        assert_eq!(outcome(2), Some((LedgerOutcome::Stood, "stood".to_owned())));
        (0..2).for_each(|_| ledger.update_overruled_count());
        assert_eq!(ledger.overruled_count(), 1);
    }

    #[test]
    fn a_full_ledger_removes_its_oldest_entries_and_their_rows() {
        let mut ledger = Ledger::default();
        let long = "x".repeat(BYTES_MAX / 4);
        (1..=2).for_each(|n| ledger.insert(entry(n, &long)));
        assert_eq!(ledger.take_rows().put.len(), 2, "large entries share no row");
        (3..=6).for_each(|n| ledger.insert(entry(n, &long)));
        assert_eq!(ledger.len(), 4);
        assert_eq!(ledger.take_rows().remove, [key(0), key(1)]);
        assert!(ledger.bytes() <= BYTES_MAX);
        assert_eq!((ledger.get(1), ledger.get(2).map(|entry| entry.at_ms)), (None, Some(3)));
    }

    #[test]
    #[ignore = "slow"]
    fn entries_share_a_row_that_stays_until_the_last_of_them_has_gone() {
        let mut ledger = Ledger::default();
        let mut disk = BTreeMap::<Vec<u8>, Vec<u8>>::new();
        let mut save = |ledger: &mut Ledger, numbers: std::ops::Range<usize>| {
            numbers.for_each(|n| ledger.insert(entry(n as u64, "1")));
            let LedgerRowChanges { put, remove } = ledger.take_rows();
            disk.extend(put);
            remove.iter().for_each(|key| assert!(disk.remove(key).is_some()));
            disk.clone()
        };
        let full = save(&mut ledger, 0..ENTRIES_MAX);
        assert_eq!(full.len(), ENTRIES_MAX / PACKED_ENTRIES_MAX);
        let (first, row) = full.first_key_value().unwrap();
        assert!(Ledger::default().load_row(first, &row[..row.len() / 2]).is_err());
        assert!(Ledger::default().load_row(&key(0), row).is_err());

        let last = ENTRIES_MAX + PACKED_ENTRIES_MAX - 1;
        let rows = save(&mut ledger, ENTRIES_MAX..last);
        assert!(rows.contains_key(first));
        let mut read = Ledger::default();
        rows.iter().for_each(|(key, row)| read.load_row(key, row).unwrap());
        assert!(read.iter().eq(ledger.iter()) && !read.contains("r:0", "state"));
        assert!(!save(&mut read, last..last + 1).contains_key(first));
    }
}

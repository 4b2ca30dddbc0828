//! The field type `quorum`, whose value a majority of the voters decides by consensus. Each decision is stored as an
//! ordinary entry. So it is replicated and read like any other entry. The decision with the highest version wins. The
//! writer and the order of the writes do not matter.
//!
//! An entry is `version u64, little-endian | value`, with the value in its canonical form. If the quorum decided to
//! remove the value, the `value` part is empty.

use serde_json::Value as Json;

use super::field::{TypedCell, live_state_of};
use super::kind::FieldKind;
use super::live::{CellOp, CellState, LiveEntry};
use super::rules::{Family, KindRules, Overruling, Restore};
use super::value::Value;

pub(super) const QUORUM: KindRules = KindRules {
    family: Family::Quorum,
    fits: |_| true,
    expected: "any JSON",
    overruling: Overruling::Unreported,
    restore: Restore::Exactly,
};

const VERSION: usize = 8;

/// The value of a `quorum` field as the voters decided it by consensus. `version` counts the decisions about the
/// document, so the entry with the highest version is the current one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DecidedEntry<'a> {
    pub version: u64,
    /// `None` if the field was removed.
    pub value: Option<&'a [u8]>,
}

impl<'a> DecidedEntry<'a> {
    pub fn encode(&self) -> Vec<u8> {
        [&self.version.to_le_bytes(), self.value.unwrap_or_default()].concat()
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (version, value) = bytes.split_first_chunk::<VERSION>()?;
        Some(Self { version: u64::from_le_bytes(*version), value: Some(value).filter(|value| !value.is_empty()) })
    }
}

/// The decided value of a field.
pub fn read(seen: &[TypedCell<'_>]) -> Option<Json> {
    Value::decode(latest(&live_state_of(seen, FieldKind::Quorum)?.live)?.value?).ok().map(Value::into_json)
}

/// The latest decision that this node has received.
pub fn latest<'a>(live: &[LiveEntry<'a>]) -> Option<DecidedEntry<'a>> {
    live.iter().filter_map(|entry| DecidedEntry::decode(entry.value)).max()
}

/// Writes a decision. Returns `None` if this node already has this decision or a later one.
pub fn publish(state: &CellState<'_>, decided: &DecidedEntry<'_>) -> Option<CellOp> {
    let is_news = latest(&state.live).is_none_or(|known| known.version < decided.version);
    is_news.then(|| state.replace(decided.encode()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::live::entry;

    #[test]
    fn the_highest_version_wins_regardless_of_write_order() {
        let entries = [(7, Some(&b"new"[..])), (5, Some(b"old")), (6, None)]
            .map(|(version, value)| DecidedEntry { version, value }.encode());
        let all: Vec<LiveEntry<'_>> = (1..).zip(&entries).map(|(seq, value)| entry(1, seq, seq, value)).collect();
        assert_eq!(latest(&all), Some(DecidedEntry { version: 7, value: Some(b"new") }));
        assert_eq!(latest(&all[1..]), Some(DecidedEntry { version: 6, value: None }), "the quorum removed the value");
        assert_eq!(latest(&[]), None);
        assert_eq!(latest(&[entry(1, 1, 1, b"short")]), None);
    }

    #[test]
    fn a_known_or_older_decision_is_not_written() {
        let known = DecidedEntry { version: 3, value: Some(b"x") }.encode();
        let mut state = CellState::default();
        assert!(publish(&state, &DecidedEntry { version: 1, value: None }).is_some());
        state.live.push(entry(1, 1, 1, &known));
        assert_eq!(publish(&state, &DecidedEntry { version: 3, value: Some(b"x") }), None);
        assert_eq!(publish(&state, &DecidedEntry { version: 2, value: Some(b"y") }), None);
        let later = publish(&state, &DecidedEntry { version: 4, value: None }).unwrap();
        assert_eq!(later.supersedes, [state.live[0].dot]);
    }
}

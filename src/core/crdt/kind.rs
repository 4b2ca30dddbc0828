//! The field types, with their numbers, their names, and where their [rules](super::rules) are.

use std::str::FromStr;

use super::cell::REMOVED_SHARES;
use super::named::{UnknownName, find, named};
use super::rules::{Family, KindRules};
use super::{counter, creation, extreme, flag, json, map, object, quorum, register, set, text};

named! {
    /// The CRDT type of a field, which decides how its concurrent writes merge. The number is part of every cell's key,
    /// on disk and on the wire. Never change or reuse a number.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
    #[repr(u8)]
    pub enum FieldKind {
        /// The cell of the document itself. If this cell has no live entry, the document is hidden. No schema can
        /// declare this kind.
        Existence = 1 => "existence",
        /// A counter that only grows. Concurrent increments add up.
        GCounter = 2 => "gcounter",
        /// A counter that goes up and down. Concurrent changes add up.
        PnCounter = 3 => "pncounter",
        /// A set that only grows.
        GSet = 4 => "gset",
        /// A set in which an addition wins over a concurrent removal.
        OrSet = 5 => "orset",
        /// A boolean. By default, `true` wins over a concurrent `false`.
        Flag = 6 => "flag",
        /// The largest value wins.
        Max = 7 => "max",
        /// The smallest value wins.
        Min = 8 => "min",
        /// The latest write wins.
        Lww = 9 => "lww",
        /// The earliest write wins.
        Fww = 10 => "fww",
        /// A register that keeps all concurrent values.
        Mv = 11 => "mv",
        /// A map whose keys merge separately.
        Map = 12 => "map",
        /// A text that merges concurrent edits.
        Text = 13 => "text",
        /// A JSON value that merges concurrent edits.
        Json = 14 => "json",
        /// A register whose resolver chooses among concurrent values. All of them stay visible.
        Contested = 15 => "contested",
        /// A majority of the voters decides each write, see [`quorum`](super::quorum).
        Quorum = 16 => "quorum",
        /// The edits inside a nested object, see [`object`](super::object). No schema can declare this kind.
        Object = 18 => "object",
    }
}

use FieldKind::*;

impl FieldKind {
    /// All kinds that a schema can declare, sorted by number.
    pub const DECLARABLE: [FieldKind; declarable_count()] = declarable();

    /// The everyday names that a schema may use. A stored schema has the proper names, which every version knows.
    pub const ALIASES: [(&str, FieldKind); 2] = [("counter", PnCounter), ("set", OrSet)];

    /// The number of the kind on disk and on the wire.
    pub fn tag(self) -> u8 {
        self as u8
    }

    /// `None` for a number that this version does not know. Such cells are replicated, but not read.
    pub fn from_tag(tag: u8) -> Option<Self> {
        BY_TAG[usize::from(tag)]
    }

    pub(super) const fn rules(self) -> &'static KindRules {
        match self {
            Existence => &creation::EXISTENCE,
            GCounter => &counter::GCOUNTER,
            PnCounter => &counter::PNCOUNTER,
            GSet => &set::GSET,
            OrSet => &set::ORSET,
            Flag => &flag::FLAG,
            Max => &extreme::MAX,
            Min => &extreme::MIN,
            Lww => &register::LWW,
            Fww => &register::FWW,
            Mv => &register::MV,
            Map => &map::MAP,
            Text => &text::TEXT,
            Json => &json::JSON,
            Contested => &register::CONTESTED,
            Quorum => &quorum::QUORUM,
            Object => &object::OBJECT,
        }
    }
}

impl FromStr for FieldKind {
    type Err = UnknownName;

    fn from_str(name: &str) -> Result<Self, UnknownName> {
        match Self::ALIASES.into_iter().find(|(alias, _)| *alias == name) {
            Some((_, kind)) => Ok(kind),
            None => find("field type", name, &Self::DECLARABLE, Self::name),
        }
    }
}

static BY_TAG: [Option<FieldKind>; 256] = {
    let mut by_tag = [None; 256];
    let mut kinds = FieldKind::ALL.as_slice();
    while let [kind, rest @ ..] = kinds {
        check(*kind, rest.first());
        by_tag[*kind as usize] = Some(*kind);
        kinds = rest;
    }
    by_tag
};

/// Fails the build if a kind breaks an assumption that no match can express. `next` follows it in the enum.
const fn check(kind: FieldKind, next: Option<&FieldKind>) {
    assert!(kind as u8 != REMOVED_SHARES, "this number belongs to the removed shares of counters");
    if let Some(next) = next {
        assert!((kind as u8) < *next as u8, "the kinds must be sorted by number, as the cells of a field are");
    }
    // Only the code of registers is generic. That of the other families tells their members apart by name.
    let is_known_to_family = match kind.family() {
        Family::Register(_) => true,
        Family::Existence => matches!(kind, Existence),
        Family::Counter => matches!(kind, GCounter | PnCounter),
        Family::Set => matches!(kind, GSet | OrSet),
        Family::Map => matches!(kind, Map),
        Family::Collaborative(_) => matches!(kind, Text | Json),
        Family::Quorum => matches!(kind, Quorum),
        Family::Object => matches!(kind, Object),
    };
    assert!(is_known_to_family, "check each place that names another member of this family, then list the kind here");
}

const fn declarable_count() -> usize {
    let mut count = 0;
    let mut kinds = FieldKind::ALL.as_slice();
    while let [kind, rest @ ..] = kinds {
        count += kind.is_declarable() as usize;
        kinds = rest;
    }
    count
}

const fn declarable() -> [FieldKind; declarable_count()] {
    let mut declarable = [Existence; declarable_count()];
    let mut count = 0;
    let mut kinds = FieldKind::ALL.as_slice();
    while let [kind, rest @ ..] = kinds {
        if kind.is_declarable() {
            declarable[count] = *kind;
            count += 1;
        }
        kinds = rest;
    }
    declarable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_found_by_its_number_and_by_its_name() {
        for kind in FieldKind::DECLARABLE {
            assert_eq!(FieldKind::from_tag(kind.tag()), Some(kind));
            assert_eq!(kind.name().parse(), Ok(kind));
        }
        assert_eq!(FieldKind::from_tag(1), Some(Existence));
        assert_eq!(FieldKind::from_tag(18), Some(Object));
        assert_eq!([0, 17, 19, 255].map(FieldKind::from_tag), [None; 4]);
    }

    #[test]
    fn the_error_for_an_unknown_name_lists_the_known_names() {
        let error = "existence".parse::<FieldKind>().unwrap_err().to_string();
        assert!(error.contains("`existence`") && error.contains("pncounter") && error.contains("contested"), "{error}");
    }

    /// These numbers are in every stored cell.
    #[test]
    fn the_numbers_are_fixed() {
        let numbers = FieldKind::DECLARABLE.map(FieldKind::tag);
        assert_eq!(numbers, [2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16]);
    }
}

//! The field types, with their numbers and names.

use std::str::FromStr;

use super::named::{UnknownName, find, named};

named! {
    /// How a field merges. The number is part of every cell's key, on disk and on the wire. Never change or reuse a
    /// number.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
    #[repr(u8)]
    pub enum FieldKind {
        /// The cell of the document itself. If this cell has no live entry, the document is hidden. No schema can
        /// declare this kind.
        Existence = 1 => "existence",
        GCounter = 2 => "gcounter",
        PnCounter = 3 => "pncounter",
        GSet = 4 => "gset",
        OrSet = 5 => "orset",
        Flag = 6 => "flag",
        Max = 7 => "max",
        Min = 8 => "min",
        Lww = 9 => "lww",
        Fww = 10 => "fww",
        Mv = 11 => "mv",
        Map = 12 => "map",
        Text = 13 => "text",
        Json = 14 => "json",
        Contested = 15 => "contested",
        /// A majority of the voters decides each write, see [`quorum`](super::quorum).
        Quorum = 16 => "quorum",
    }
}

use FieldKind::*;

impl FieldKind {
    /// All kinds that a schema can declare, sorted by number.
    pub const DECLARABLE: [FieldKind; 15] =
        [GCounter, PnCounter, GSet, OrSet, Flag, Max, Min, Lww, Fww, Mv, Map, Text, Json, Contested, Quorum];

    pub fn tag(self) -> u8 {
        self as u8
    }

    /// `None` for a number that this version does not know. Such cells are replicated, but not read.
    pub fn from_tag(tag: u8) -> Option<Self> {
        Self::ALL.get(usize::from(tag).checked_sub(1)?).copied()
    }

    pub fn is_counter(self) -> bool {
        matches!(self, GCounter | PnCounter)
    }

    pub fn is_set(self) -> bool {
        matches!(self, GSet | OrSet)
    }

    /// Returns true if the values of a map can have this kind. Such a value must fit into one small cell.
    pub fn fits_map(self) -> bool {
        !matches!(self, Existence | GSet | OrSet | Map | Text | Json | Quorum)
    }
}

impl FromStr for FieldKind {
    type Err = UnknownName;

    fn from_str(name: &str) -> Result<Self, UnknownName> {
        find("field type", name, &Self::DECLARABLE)
    }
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
        assert_eq!([0, 17, 255].map(FieldKind::from_tag), [None; 3]);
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

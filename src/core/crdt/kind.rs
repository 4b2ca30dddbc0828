//! The field types, with their numbers, their names, and the values that they accept.

use std::str::FromStr;

use super::named::{UnknownName, find, named};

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
    pub const DECLARABLE: [FieldKind; 15] =
        [GCounter, PnCounter, GSet, OrSet, Flag, Max, Min, Lww, Fww, Mv, Map, Text, Json, Contested, Quorum];

    /// The everyday names that a schema may use. A stored schema has the proper names, which every version knows.
    pub const ALIASES: [(&str, FieldKind); 2] = [("counter", PnCounter), ("set", OrSet)];

    /// The number of the kind on disk and on the wire.
    pub fn tag(self) -> u8 {
        self as u8
    }

    /// `None` for a number that this version does not know. Such cells are replicated, but not read.
    pub fn from_tag(tag: u8) -> Option<Self> {
        match tag {
            // The number before it belongs to the removed shares of counters, which are no kind.
            _ if tag == Object.tag() => Some(Object),
            _ => Self::ALL.get(usize::from(tag).checked_sub(1)?).copied().filter(|kind| kind.tag() == tag),
        }
    }

    /// True for `gcounter` and `pncounter`.
    pub fn is_counter(self) -> bool {
        matches!(self, GCounter | PnCounter)
    }

    /// True for the kinds whose entries are whole values. They differ only in which entry readers see.
    pub fn is_register(self) -> bool {
        matches!(self, Flag | Max | Min | Lww | Fww | Mv | Contested)
    }

    /// True for the two kinds of sets.
    pub fn is_set(self) -> bool {
        matches!(self, GSet | OrSet)
    }

    /// Returns true if the values of a map can have this kind. Such a value must fit into one small cell.
    pub fn fits_map(self) -> bool {
        !matches!(self, Existence | GSet | OrSet | Map | Text | Json | Quorum)
    }

    /// True for `text` and `json`, whose values are Automerge documents.
    pub fn is_collaborative(self) -> bool {
        matches!(self, Text | Json)
    }

    /// Returns true if `json` suits this kind. An object does not suit `contested`, because it is inferred as a map.
    pub fn fits(self, json: &serde_json::Value) -> bool {
        match self {
            Existence | Object => false,
            PnCounter => json.is_i64(),
            GCounter => json.is_u64(),
            GSet | OrSet => json.is_array(),
            Flag => json.is_boolean(),
            Max | Min => json.is_number() || json.is_string() || json.is_boolean(),
            Map => json.is_object(),
            Text => json.is_string(),
            Lww | Fww | Mv | Json | Quorum => true,
            Contested => !json.is_object(),
        }
    }

    /// Describes the values that this kind accepts.
    pub fn expected(self) -> &'static str {
        match self {
            PnCounter => "an integer (signed, 64 bits)",
            GCounter => "an integer from 0 upwards (64 bits)",
            GSet | OrSet => "an array",
            Flag => "true or false",
            Max | Min => "a number, a string or a boolean",
            Map | Object => "an object",
            Text => "a string",
            Existence | Lww | Fww | Mv | Json | Contested | Quorum => "any JSON",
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

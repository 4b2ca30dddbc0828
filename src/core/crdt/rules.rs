//! The questions that every field type must answer. Each type answers them in its own file, with a constant of
//! [`KindRules`]. Other code asks through the methods of [`FieldKind`] below, so it need not name any type.
//!
//! These structs have no defaults, and no match here has a catch-all arm. So a new type does not compile until it has
//! answered every question.

use serde_json::{Map, Value as Json};

use super::collaborative::CollaborativeRules;
use super::kind::FieldKind;
use super::register::{RegisterRules, Winner};

/// The rules of one field type.
#[derive(Debug)]
pub(super) struct KindRules {
    pub family: Family,
    /// See [`FieldKind::fits`].
    pub fits: fn(&Json) -> bool,
    /// See [`FieldKind::expected`].
    pub expected: &'static str,
    pub overruling: Overruling,
    pub restore: Restore,
}

/// The field types that store their values in the same way, and share the code that reads and writes them.
#[derive(Clone, Copy, Debug)]
pub enum Family {
    /// The cell of the document itself.
    Existence,
    /// Each replica has a share, and the shares add up.
    Counter,
    /// Each element has a cell.
    Set,
    /// Each entry is a whole value.
    Register(&'static RegisterRules),
    /// Each key has a cell.
    Map,
    /// The entries are the snapshots and the changes of an Automerge document.
    Collaborative(&'static CollaborativeRules),
    /// Each entry is a decision of the voters.
    Quorum,
    /// Each edited path of a nested object has a cell.
    Object,
}

/// What a write can lose against a concurrent write of the same type.
#[derive(Clone, Copy, Debug)]
pub(super) enum Overruling {
    /// Both writes always count.
    Nothing,
    /// The value in one cell.
    Value,
    /// Those of its changes that the merged value lacks.
    Changes,
    /// An entry can lose, but that is no conflict, as when a decision follows an older one.
    Unreported,
}

/// How a field gets a past value back.
#[derive(Clone, Copy, Debug)]
pub(super) enum Restore {
    /// A write can set every value that fits.
    Exactly,
    /// The type refuses or ignores some writes. See [`FieldKind::nearest`].
    Nearest(fn(past: Option<Json>, live: &Json) -> Option<Json>),
}

/// What a type stores, and which writes it takes.
impl FieldKind {
    /// The types that store their values as this one does.
    #[doc(hidden)]
    pub const fn family(self) -> Family {
        self.rules().family
    }

    /// True for `gcounter` and `pncounter`.
    pub fn is_counter(self) -> bool {
        matches!(self.family(), Family::Counter)
    }

    /// True for the kinds whose entries are whole values. They differ only in which entry readers see.
    pub fn is_register(self) -> bool {
        self.as_register().is_some()
    }

    /// True for the two kinds of sets.
    pub fn is_set(self) -> bool {
        matches!(self.family(), Family::Set)
    }

    /// True for `text` and `json`, whose values are Automerge documents.
    pub fn is_collaborative(self) -> bool {
        self.as_collaborative().is_some()
    }

    pub(crate) fn as_register(self) -> Option<&'static RegisterRules> {
        if let Family::Register(rules) = self.family() { Some(rules) } else { None }
    }

    pub(crate) fn as_collaborative(self) -> Option<&'static CollaborativeRules> {
        if let Family::Collaborative(rules) = self.family() { Some(rules) } else { None }
    }

    pub(super) const fn is_declarable(self) -> bool {
        match self.family() {
            Family::Existence | Family::Object => false,
            Family::Counter
            | Family::Set
            | Family::Register(_)
            | Family::Map
            | Family::Collaborative(_)
            | Family::Quorum => true,
        }
    }

    /// Returns true if the values of a map can have this kind. Such a value must fit into one small cell.
    pub fn fits_map(self) -> bool {
        match self.family() {
            Family::Counter | Family::Register(_) | Family::Object => true,
            Family::Existence | Family::Set | Family::Map | Family::Collaborative(_) | Family::Quorum => false,
        }
    }

    /// Returns true if `json` suits this kind. An object does not suit `contested`, because it is inferred as a map.
    pub fn fits(self, json: &Json) -> bool {
        (self.rules().fits)(json)
    }

    /// Like [`FieldKind::fits`], for a field that is declared with this kind. A `contested` one also takes an object.
    #[doc(hidden)]
    pub fn accepts(self, json: &Json) -> bool {
        self.takes_any_value() || self.fits(json)
    }

    pub(super) fn takes_any_value(self) -> bool {
        self.as_register().is_some_and(|rules| rules.takes_any_value)
    }

    /// Describes the values that this kind accepts.
    pub fn expected(self) -> &'static str {
        self.rules().expected
    }

    /// True if the edits inside a [nested object](super::object) apply to a field that is declared with this kind.
    pub(crate) fn takes_object_edits(self) -> bool {
        match self.family() {
            Family::Register(_) => self.accepts(&Json::Object(Map::new())),
            Family::Map | Family::Quorum => true,
            Family::Existence | Family::Counter | Family::Set | Family::Collaborative(_) | Family::Object => false,
        }
    }

    /// True if `new` takes every value of this kind, and a late write of this kind still means the same. An increment
    /// or the edit of one element means nothing once a register has replaced the rest of the value.
    pub(crate) fn can_become(self, new: Self) -> bool {
        if self == new {
            return true;
        }
        if new.restricts_writes() {
            return false;
        }
        match self.family() {
            Family::Counter => new.is_counter(),
            Family::Set => new.is_set(),
            Family::Register(_) => new.takes_any_value(),
            Family::Existence | Family::Map | Family::Collaborative(_) | Family::Quorum | Family::Object => false,
        }
    }
}

/// Which value wins, and what counts as overruled.
impl FieldKind {
    /// True for a register that holds one value of any sort, and in which each write replaces that value.
    pub(crate) fn is_plain_register(self) -> bool {
        self.takes_any_value() && !self.restricts_writes() && !self.shows_all_values()
    }

    /// True if readers see all concurrent values, and not only the winner.
    pub(crate) fn shows_all_values(self) -> bool {
        self.as_register().is_some_and(|rules| rules.shows_all_values)
    }

    /// The rule by which one of several concurrent values wins. `None` if the values merge.
    pub(crate) fn winner(self) -> Option<Winner> {
        self.as_register()?.winner
    }

    /// False if concurrent writes of this type merge. Those of a text do so within one history.
    pub(crate) fn can_have_siblings(self) -> bool {
        match self.rules().overruling {
            Overruling::Nothing => false,
            Overruling::Value | Overruling::Changes | Overruling::Unreported => true,
        }
    }

    /// True if a concurrent write can overrule the value in a cell of this type.
    pub(crate) fn can_lose_value(self) -> bool {
        match self.rules().overruling {
            Overruling::Value => true,
            Overruling::Nothing | Overruling::Changes | Overruling::Unreported => false,
        }
    }

    /// True if readers see a merge of the concurrent versions, which may lack some of their changes.
    pub(crate) fn can_lose_changes(self) -> bool {
        match self.rules().overruling {
            Overruling::Changes => true,
            Overruling::Nothing | Overruling::Value | Overruling::Unreported => false,
        }
    }

    /// True if the report of a partition lists it as a conflict when two sides have written different values.
    #[doc(hidden)]
    pub fn has_write_conflicts(self) -> bool {
        self.as_register().is_some_and(|rules| rules.has_write_conflicts)
    }
}

/// How a value is restored.
impl FieldKind {
    /// True if this type refuses or ignores some values that fit it.
    pub(crate) fn restricts_writes(self) -> bool {
        match self.rules().restore {
            Restore::Exactly => false,
            Restore::Nearest(_) => true,
        }
    }

    /// The value closest to `past` that a write can give a field that now has the value `live`. `None` stands for a
    /// missing field.
    pub(crate) fn nearest(self, past: Option<Json>, live: &Json) -> Option<Json> {
        match self.rules().restore {
            Restore::Exactly => past,
            Restore::Nearest(nearest) => nearest(past, live),
        }
    }
}

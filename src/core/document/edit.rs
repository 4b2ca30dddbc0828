//! The types that describe a write of a document, and the errors for refused writes.

pub use folkmoot_base::edit::Edit;
use folkmoot_base::edit::TextUnit;
use serde_json::{Map, Value as Json};
use thiserror::Error;

use super::packed::Document;
use super::revision::Revision;
use super::schema::{FIELDS_MAX, FieldNameError, Schema};
use crate::clock::{Dot, HybridTime};
use crate::crdt::FieldKind;
use crate::crdt::cell::{EntryRef, apply_op};
use crate::crdt::counter::CountError;
use crate::crdt::plan::{CrdtRefusal, DEPTH_MAX};
use crate::crdt::text_positions::TextStep;

pub use crate::crdt::cell::PlannedOp;
pub use crate::crdt::object::PathSet;

/// The objects that a write stores as one value, because their members make sense only together. Each path begins with
/// the name of a field. A type that the schema declares takes precedence.
pub type Indivisible = PathSet;

/// A request to change one document: to replace it, to edit some of its fields, or to delete it. The planner turns it
/// into ops.
#[derive(Clone, Debug, PartialEq)]
pub enum Write {
    /// Sets the whole document, and writes each value even if it is unchanged. Creates the document if it does not
    /// exist.
    Put(Map<String, Json>),
    /// Applies the edits in order. The document must exist.
    Edits(Vec<Edit>),
    /// Applies the edits in order. Creates the document if it does not exist.
    Upsert(Vec<Edit>),
    /// Like the inner write, but skips each value that a field already has, unless the field has siblings or a time to
    /// live. If another node deletes the document at the same time, the document stays deleted.
    Diff(Box<Write>),
    /// Like the inner write, but stores each of these objects as one value.
    Indivisible(Indivisible, Box<Write>),
    /// Writes the result of a patch.
    Revision(Revision),
    /// Removes the document.
    Delete,
}

impl Write {
    /// Returns this write as a [`Write::Diff`].
    pub fn diff(self) -> Self {
        Self::Diff(Box::new(self))
    }

    /// Returns this write as a [`Write::Indivisible`], unless there are no such objects.
    pub fn with_indivisible(self, objects: Indivisible) -> Self {
        if objects.is_empty() { self } else { Self::Indivisible(objects, Box::new(self)) }
    }

    /// Makes edits write only differences. Workflows repeat their edits, and must stay silent if nothing has changed.
    pub fn skip_unchanged_edits(self) -> Self {
        if matches!(self, Self::Edits(_) | Self::Upsert(_)) { self.diff() } else { self }
    }
}

impl PlannedOp {
    /// Gives the op this `dot`, and applies the op to a copy of a document. The timestamp is a placeholder, because
    /// callers only need the dots of the copy.
    pub fn apply_to_copy(&self, document: &mut Document, dot: Dot) {
        let mut packed = Vec::new();
        let entry = EntryRef { dot, at: HybridTime(u64::MAX), value: self.value.as_deref() };
        apply_op(document.entries_of(&self.key), &self.supersedes, entry, &mut packed);
        document.put(&self.key, &packed);
    }
}

/// The write was refused while it was planned. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum PlanError {
    /// The document does not exist.
    #[error("the document does not exist: create it with `folkmoot put`, or let the write create it (upsert)")]
    Missing,
    /// The type of the field does not take this value.
    #[error(
        "field `{field}` is of type {kind} and takes {wanted}, not {got}: send such a value, or declare another type \
         in the collection's schema",
        wanted = kind.expected()
    )]
    Type {
        /// The name of the field.
        field: String,
        /// Its type.
        kind: FieldKind,
        /// Describes the refused value.
        got: String,
    },
    /// JSON cannot hold the value of an edit. For example, it has a number that is NaN.
    #[error("field `{field}` cannot take this value: {cause}")]
    NotJson {
        /// The name of the field.
        field: String,
        /// What is wrong with the value.
        cause: String,
    },
    /// The type of the field does not have this operation.
    #[error(
        "field `{field}` is of type {kind}, which `{edit}` does not edit: use `{edit}` on {wanted}, or declare another type in the collection's schema"
    )]
    Edit {
        /// The name of the field.
        field: String,
        /// Its type.
        kind: FieldKind,
        /// The refused operation.
        edit: &'static str,
        /// What the operation needs.
        wanted: &'static str,
    },
    /// The name of a field is not valid.
    #[error(transparent)]
    FieldName(#[from] FieldNameError),
    /// A counter cannot make this change.
    #[error("field `{field}`: {cause}")]
    Count {
        /// The name of the field.
        field: String,
        /// What is wrong.
        cause: CountError,
    },
    /// An `update` has changed a counter. The two values cannot tell whether it meant to add or to assign.
    #[error(
        "field `{field}` is a counter, which `update` does not change, because concurrent changes would be lost: add \
         to it with `incr`, or assign it with `patch`"
    )]
    CounterInUpdate {
        /// The name of the field.
        field: String,
    },
    /// The stored value does not fit the type of the field.
    #[error(
        "field `{field}` is of type {kind}, but still contains {got} from before its type changed: write the whole \
         field first"
    )]
    Misfit {
        /// The name of the field.
        field: String,
        /// Its type.
        kind: FieldKind,
        /// Describes the stored value.
        got: String,
    },
    /// A field that can be written only once already has a value.
    #[error("field `{field}` can be written only once (fww) and already holds a value: keep it, or unset it first")]
    AlreadyWritten {
        /// The name of the field.
        field: String,
    },
    /// Only a quorum can change the field.
    #[error(
        "field `{field}` is of type quorum: a majority of the voters decides it. Write it with `folkmoot patch \
         --durability quorum`, and write other fields separately"
    )]
    ByBallot {
        /// The name of the field.
        field: String,
    },
    /// Nothing can be removed from a field that only grows.
    #[error(
        "field `{field}` is a gset, whose elements cannot be removed: include all of them, or change only other fields \
         (`folkmoot patch`)"
    )]
    GrowOnly {
        /// The name of the field.
        field: String,
    },
    /// The write has two names of one renamed field, with different values.
    #[error("field `{field}` was renamed, and the write has different values under two of its names: send only one")]
    TwoNames {
        /// The current name of the field.
        field: String,
    },
    /// A size limit is exceeded.
    #[error(
        "field `{field}`: {what} has {len} bytes, but at most {max} are allowed: split it, or keep it elsewhere and \
         store its name"
    )]
    TooLong {
        /// The name of the field.
        field: String,
        /// The part that is too long.
        what: &'static str,
        /// Its size.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// A value is nested too deeply.
    #[error("field `{field}` is nested deeper than {max} levels: flatten it, or store it as a string")]
    TooDeep {
        /// The name of the field.
        field: String,
        /// The number of allowed levels.
        max: usize,
    },
    /// The write has this many fields, which is above the limit.
    #[error("{0} fields in one write: at most {FIELDS_MAX} are allowed; use a map field for open-ended keys")]
    TooManyFields(usize),
    /// An edit of a collaborative value failed.
    #[error("field `{field}`: {cause}")]
    Text {
        /// The name of the field.
        field: String,
        /// What is wrong.
        cause: String,
    },
    /// An edit must be computed before the write is planned: see [`draft`](super::draft).
    #[error("other writes keep changing a text or JSON field before this edit is ready (try again)")]
    Undrafted,
}

impl PlanError {
    pub(super) fn refused(field: String, refusal: CrdtRefusal) -> Self {
        match refusal {
            CrdtRefusal::Count(cause) => Self::Count { field, cause },
            CrdtRefusal::GrowOnly => Self::GrowOnly { field },
            CrdtRefusal::AlreadyWritten => Self::AlreadyWritten { field },
            CrdtRefusal::TooLong { what, len, max } => Self::TooLong { field, what, len, max },
            CrdtRefusal::TooDeep => Self::TooDeep { field, max: DEPTH_MAX },
        }
    }

    pub(super) fn text(field: &str, cause: &impl std::error::Error) -> Self {
        Self::Text { field: field.to_owned(), cause: cause.to_string() }
    }
}

/// Returns true if the edit changes a part of the value and keeps the rest.
pub(super) fn is_partial(edit: &Edit) -> bool {
    !matches!(edit, Edit::Set { .. } | Edit::Unset { .. } | Edit::Siblings { key: None, .. })
}

/// True if the edit works only on a key that has a cell of its own.
pub(super) fn needs_map(edit: &Edit) -> bool {
    matches!(edit, Edit::IncrKey { .. } | Edit::Siblings { key: Some(_), .. })
}

pub(super) fn is_set(edit: &Edit) -> bool {
    matches!(edit, Edit::Set { .. })
}

/// The key that the edit sets or removes, and its new value.
pub(super) fn as_member_edit(edit: &Edit) -> Option<(&str, Option<&Json>)> {
    match edit {
        Edit::SetKey { key, value, .. } => Some((key, Some(value))),
        Edit::UnsetKey { key, .. } => Some((key, None)),
        _ => None,
    }
}

/// Converts the edit to a [`TextStep`], if possible.
pub(super) fn as_text_edit(edit: &Edit) -> Option<TextStep<'_>> {
    match edit {
        Edit::Splice { at, delete, insert, .. } => Some(TextStep::splice(TextUnit::CodePoints, *at, *delete, insert)),
        Edit::SpliceIn { unit, at, delete, insert, .. } => Some(TextStep::splice(*unit, *at, *delete, insert)),
        Edit::Set { value: Json::String(text), .. } => Some(TextStep::set(text)),
        _ => None,
    }
}

impl Schema {
    /// Returns the edits that force a field, or one key of a map, to `value`. A `max`, `min`, `fww` or `gcounter`
    /// field could keep its old value, so such a field is unset first.
    pub fn overrule(&self, field: String, key: Option<String>, value: Json) -> Vec<Edit> {
        let declared = self.field(&field);
        let kind = declared.and_then(|declared| if key.is_some() { declared.inner } else { Some(declared.kind) });
        // A `gset` refuses to be unset, too.
        let keeps_its_own = kind.is_some_and(|kind| kind.restricts_writes() && !kind.is_set());
        let (unset, set) = match key {
            None => (Edit::Unset { field: field.clone() }, Edit::Set { field, value }),
            Some(key) => {
                (Edit::UnsetKey { field: field.clone(), key: key.clone() }, Edit::SetKey { field, key, value })
            }
        };
        keeps_its_own.then_some(unset).into_iter().chain([set]).collect()
    }
}

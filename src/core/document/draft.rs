//! Computes edits of `text` and `json` fields before the write is planned.
//!
//! Such an edit can take a second: it loads a history and compares texts. The node must not hold its lock for that
//! long, so it plans a write in up to three steps. First it plans with [`EditDrafts::quick`]. If an edit would take
//! long, the plan ends with [`PlanError::Undrafted`]. In that case, the node releases the lock and plans the write on a
//! copy of the documents. This second step uses [`EditDrafts::recording`]. Finally, the node plans on the real
//! documents again, with the recorded drafts.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::hash::Hash;

use serde_json::Value as Json;
use xxhash_rust::xxh3::Xxh3;

use super::plan::PlanError;
use crate::clock::ReplicaId;
use crate::crdt::collaborative::{AutomergeCells, EditDraft, EditError, SuffixedCellOp, WHOLE_BYTES_MAX};
use crate::crdt::json::JsonWrite;
use crate::crdt::text_positions::{TextStep, in_code_points};
use crate::crdt::{json, text};

/// The maximum number of small edits that one write can make without drafts.
const QUICK_EDITS_MAX: usize = 16;

/// What a write asks of a `text` or `json` field: edits of the text, a whole new JSON value, or the operations of a
/// JSON Patch. [`EditDrafts`] computes the Automerge change for it.
#[derive(Clone, Copy, Debug, Hash)]
pub enum EditRequest<'a> {
    Text(&'a [TextStep<'a>]),
    Json(&'a Json),
    JsonEdits(JsonWrite<'a>),
}

/// Supplies the plan of a write with its edits of `text` and `json` fields, which can be slow to compute. It either
/// computes an edit on the spot, or hands out one that an earlier plan has computed without the replica's lock (a
/// *draft*). The drafts are kept in the order in which a plan asks for them.
#[derive(Debug)]
pub struct EditDrafts {
    mode: DraftMode,
    made: RefCell<VecDeque<(u128, Result<EditDraft, PlanError>)>>,
    quick: Cell<usize>,
}

/// Says what happens if a write needs an edit of a `text` or `json` field that has not been computed in advance. Such
/// an edit can be too slow to compute while the replica's lock is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DraftMode {
    /// Computes missing drafts, however long that takes.
    Inline,
    /// Computes missing drafts, and records them.
    Recording,
    /// Computes only edits that are fast.
    Quick,
}

impl EditDrafts {
    fn new(mode: DraftMode) -> Self {
        Self { mode, made: RefCell::default(), quick: Cell::new(0) }
    }

    /// Computes every edit when it is planned.
    pub fn inline() -> Self {
        Self::new(DraftMode::Inline)
    }

    /// Computes every edit, and records it for a second plan.
    pub fn recording() -> Self {
        Self::new(DraftMode::Recording)
    }

    /// Computes only edits that are fast.
    pub fn quick() -> Self {
        Self::new(DraftMode::Quick)
    }

    /// Computes no edit.
    pub fn none() -> Self {
        Self { quick: Cell::new(QUICK_EDITS_MAX), ..Self::quick() }
    }

    /// Prepares the second plan: it uses the recorded drafts, and computes a missing draft only if that is fast.
    pub fn into_replay(self) -> Self {
        Self { mode: DraftMode::Quick, ..self }
    }

    /// Returns the ops that change the field `name` to `new_value`.
    pub(super) fn edit(
        &self,
        name: &str,
        cells: &AutomergeCells<'_>,
        me: ReplicaId,
        new_value: EditRequest<'_>,
    ) -> Result<Vec<SuffixedCellOp>, PlanError> {
        let refused = |cause: EditError| PlanError::text(name, &cause);
        if self.mode == DraftMode::Quick {
            let drafted = self.made.borrow_mut().pop_front();
            if let Some((_, draft)) = drafted.filter(|(made_for, _)| *made_for == new_value.fingerprint(name, cells)) {
                return draft?.to_ops(cells, me).ok_or(PlanError::Undrafted);
            }
            self.quick.set(self.quick.get() + 1);
            if cells.bytes() + cells.start.as_ref().map_or(0, size) + new_value.size() > WHOLE_BYTES_MAX
                || self.quick.get() > QUICK_EDITS_MAX
            {
                return Err(PlanError::Undrafted);
            }
        }
        let draft = match new_value {
            EditRequest::Text(steps) => match in_code_points(cells, steps) {
                Ok(edits) => text::edit(cells, me, &edits).map_err(refused),
                Err(cause) => Err(PlanError::text(name, &cause)),
            },
            EditRequest::Json(new) => json::set(cells, me, new).map_err(refused),
            EditRequest::JsonEdits(write) => json::edit(cells, me, write).map_err(refused),
        };
        if self.mode == DraftMode::Recording {
            self.made.borrow_mut().push_back((new_value.fingerprint(name, cells), draft.clone()));
        }
        draft?.to_ops(cells, me).ok_or(PlanError::Undrafted)
    }
}

impl EditRequest<'_> {
    /// The approximate size in bytes.
    fn size(self) -> usize {
        match self {
            Self::Text(steps) => steps.iter().map(|step| 64 + step.edit.text().len()).sum(),
            Self::Json(new) => size(new),
            Self::JsonEdits(JsonWrite { value, edits, .. }) => {
                edits.iter().map(|edit| 64 + edit.value.as_ref().map_or(0, size)).chain(value.map(size)).sum()
            }
        }
    }

    /// A hash that identifies the field and its new value.
    fn fingerprint(self, name: &str, cells: &AutomergeCells<'_>) -> u128 {
        let mut hasher = Xxh3::new();
        (name, self, &cells.start, cells.is_rewritten).hash(&mut hasher);
        hasher.digest128()
    }
}

fn size(json: &Json) -> usize {
    16 + match json {
        Json::String(text) => text.len(),
        Json::Array(items) => items.iter().map(size).sum(),
        Json::Object(map) => map.iter().map(|(key, value)| key.len() + size(value)).sum(),
        _ => 0,
    }
}

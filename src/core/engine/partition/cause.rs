//! Tells the conflicts that a network partition caused from those that only concern the same documents.
//!
//! A conflict between values belongs to the partition if each side wrote one of them, and the other side got it only
//! when they met again. A broken rule has no values. It belongs to the partition if both sides changed its documents,
//! and neither side had broken it alone.

use super::observation::{ConflictRef, NAMES_MAX};
use super::tracker::{ChangesBySide, ReturnedMember, SideNames};
use crate::clock::{Clock, Dot, ReplicaTable};
use crate::conflict::{Class, Conflict};
use crate::document::Sibling;

/// The writes that the two sides lacked when they met again.
#[derive(Debug, Default)]
pub(super) struct ExchangedWrites {
    /// The writes of this side that the other one had. It covers all writes of the other side.
    pub known_there: Clock,
    /// The writes of the other side that this one had. It covers all writes of this side.
    pub known_here: Clock,
    /// This node's clock when the writes of the other side had arrived. `None` until then.
    pub merged: Option<Clock>,
}

impl ExchangedWrites {
    /// Adds the writes of an earlier absence, which counts as a part of the same partition.
    pub fn include(&mut self, earlier: &Self) {
        self.known_there.meet(&earlier.known_there);
        self.known_here.meet(&earlier.known_here);
    }

    fn is_new_to(&self, known: &Clock, dot: Dot) -> bool {
        !known.covers(dot) && self.merged.as_ref().is_none_or(|merged| merged.covers(dot))
    }
}

/// A conflict that this node found after a partition healed. It is remembered for the report of the partition, because
/// the conflict may be resolved before the report is written.
#[derive(Debug)]
pub(super) struct ConflictAfterHeal {
    pub reference: ConflictRef,
    /// The documents of the conflict, at most [`NAMES_MAX`].
    documents: Vec<String>,
    /// The writes of its values. Empty for a broken rule, and for statements of knowledge.
    dots: Vec<Dot>,
    is_deletion: bool,
    /// True if this node had not listed the conflict before the sides met.
    is_new: bool,
}

/// What caused a conflict in documents that both sides changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Partition,
    /// The conflict has no values, and this side had it before the sides met. The other side cannot know that.
    ThisSide,
    Other,
}

impl ConflictAfterHeal {
    pub fn of(conflict: &Conflict, is_new: bool, replica_table: &ReplicaTable) -> Self {
        let dot = |sibling: &Sibling| {
            let (replica, seq) = sibling.dot.rsplit_once(':')?;
            Some(Dot::new(replica_table.slot(&replica.parse().ok()?)?, seq.parse().ok()?))
        };
        let has_values = conflict.others.is_empty();
        let documents = std::iter::once(&conflict.document).chain(&conflict.others);
        Self {
            documents: documents.take(NAMES_MAX).cloned().collect(),
            dots: conflict.siblings.iter().filter(|_| has_values).filter_map(dot).collect(),
            is_deletion: conflict.class == Class::Deletion,
            is_new,
            reference: ConflictRef {
                id: conflict.id.clone(),
                document: conflict.document.clone(),
                field: conflict.field.clone(),
            },
        }
    }

    /// Compares the conflict with the changes that this node exchanged with the members that came back.
    pub fn cause<'a>(&self, returned: impl Iterator<Item = &'a ReturnedMember> + Clone) -> Cause {
        let has_document = |side: fn(&ChangesBySide) -> &SideNames| {
            returned.clone().any(|back| self.documents.iter().any(|name| side(&back.changed).contains(name.as_str())))
        };
        if !has_document(|changed| &changed.here) || !has_document(|changed| &changed.there) {
            return Cause::Other;
        }
        if self.dots.is_empty() {
            return match self.is_new {
                true => Cause::Partition,
                // If the link survived, the other side's writes may have broken the rule before its first heartbeat.
                false if returned.clone().any(|back| back.kept_link) => Cause::Other,
                false => Cause::ThisSide,
            };
        }
        let has_value_new_to = |known: fn(&ExchangedWrites) -> &Clock| {
            let mut exchanges = returned.clone().map(|back| &back.exchanged);
            exchanges.any(|writes| self.dots.iter().any(|dot| writes.is_new_to(known(writes), *dot)))
        };
        let is_from_here = has_value_new_to(|writes| &writes.known_there);
        let is_from_there = has_value_new_to(|writes| &writes.known_here);
        // The deletion itself is not among the values.
        let is_between = if self.is_deletion { is_from_here || is_from_there } else { is_from_here && is_from_there };
        if is_between { Cause::Partition } else { Cause::Other }
    }
}

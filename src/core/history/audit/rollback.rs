//! Rollback points in the audit. If a change can be undone, its audit record contains a *mark*: the timestamp and the
//! version vector of the state just before the change.

use std::collections::BTreeMap;

pub use folkmoot_base::audit::Summary;
use serde_json::{Value, json};

use super::Kind;
use super::detail::BEFORE;
use super::record::Record;
use crate::clock::{HybridTime, ReplicaId};

/// The maximum number of replicas in a mark. Each replica takes 100 bytes, and the mark must fit into a record's
/// detail. If the clock has more replicas, the mark contains only the time.
pub const MARK_REPLICAS_MAX: usize = 512;

/// Identifies the state just before a recorded change, by its timestamp and its version vector, so that the change can
/// be rolled back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RollbackMark {
    /// The stamp of the marked moment.
    pub at: HybridTime,
    /// The highest seq of each replica. `None` if there were too many replicas or if the clock is unknown. Without a
    /// clock, only the time `at` identifies the state.
    pub clock: Option<BTreeMap<ReplicaId, u64>>,
}

impl RollbackMark {
    /// Marks a moment. A clock with too many replicas is left out.
    pub fn new(at: HybridTime, clock: BTreeMap<ReplicaId, u64>) -> Self {
        Self { at, clock: Some(clock).filter(|clock| clock.len() <= MARK_REPLICAS_MAX) }
    }

    /// Returns the mark as JSON. A detail stores it under the key [`BEFORE`].
    pub fn to_value(&self) -> Value {
        let mut value = json!({ "at": self.at.0 });
        if let Some(clock) = &self.clock {
            value["clock"] = clock.iter().map(|(replica, seq)| (replica.to_string(), Value::from(*seq))).collect();
        }
        value
    }

    /// Reads the mark in a detail. Returns `None` if there is none, or if it is invalid.
    pub fn from_detail(detail: &Value) -> Option<Self> {
        let value = detail.get(BEFORE)?;
        let at = HybridTime(value.get("at")?.as_u64()?);
        let Some(clock) = value.get("clock") else { return Some(Self { at, clock: None }) };
        let entry = |(replica, seq): (&String, &Value)| Some((replica.parse().ok()?, seq.as_u64()?));
        let clock = clock.as_object()?.iter().map(entry).collect::<Option<_>>()?;
        Some(Self { at, clock: Some(clock) })
    }
}

/// An audit record of a change that can be undone, together with the mark of the state before that change.
#[derive(Clone, Debug, PartialEq)]
pub struct RollbackPoint {
    /// The change that the point precedes.
    pub record: Record,
    /// The moment to go back to.
    pub mark: RollbackMark,
}

impl RollbackPoint {
    /// Leaves out the details of the record.
    pub fn summary(&self) -> Summary {
        let Record { index, at_ms, kind, document, actor, .. } = self.record.clone();
        Summary { index, at_ms, before: kind.name().to_owned(), document, actor, exact: self.mark.clock.is_some() }
    }
}

/// Records of these kinds describe a change of documents or rules, so they have a mark. Use this list as
/// [`Query::kinds`](super::Query::kinds).
pub const ROLLBACK_KINDS: [Kind; 6] =
    [Kind::Resolved, Kind::Overruled, Kind::RolledBack, Kind::PolicyChanged, Kind::Reopened, Kind::Undone];

/// The rollback points among these records. Get the records page by page, with a [`Query`](super::Query) for
/// [`ROLLBACK_KINDS`].
pub fn rollback_points(records: impl IntoIterator<Item = Record>) -> impl Iterator<Item = RollbackPoint> {
    records.into_iter().filter_map(|record| {
        let mark =
            ROLLBACK_KINDS.contains(&record.kind).then(|| RollbackMark::from_detail(&record.detail)).flatten()?;
        Some(RollbackPoint { record, mark })
    })
}

#[cfg(test)]
mod tests {
    use super::super::record::AuditEntry;
    use super::*;
    use crate::clock::{Incarnation, NodeId};

    fn mark(replicas: u16) -> RollbackMark {
        let replica = |n: u16| {
            let mut node = [7; 32];
            node[..2].copy_from_slice(&n.to_be_bytes());
            ReplicaId { node: NodeId(node), incarnation: Incarnation([n as u8; 16]) }
        };
        RollbackMark::new(
            HybridTime::from_ms(1_700_000_000_000),
            (0..replicas).map(|n| (replica(n), (1 << 40) - 1)).collect(),
        )
    }

    fn record(kind: Kind, detail: Value) -> Record {
        Record::decode(&AuditEntry::new(kind, "alice", 5).document("vms/a").detail(detail).encode(3, &[0; 32]).0)
            .unwrap()
    }

    #[test]
    fn a_mark_of_the_largest_clock_survives_in_a_record() {
        let largest = mark(MARK_REPLICAS_MAX as u16);
        let stored = record(Kind::Undone, json!({ BEFORE: largest.to_value() }));
        assert_eq!(RollbackMark::from_detail(&stored.detail), Some(largest));
        let beyond = mark(MARK_REPLICAS_MAX as u16 + 1);
        assert_eq!(beyond.clock, None);
        assert_eq!(RollbackMark::from_detail(&json!({ BEFORE: beyond.to_value() })), Some(beyond));
    }

    #[test]
    fn a_rollback_point_needs_an_undoable_kind_and_a_valid_mark() {
        let before = json!({ BEFORE: mark(2).to_value() });
        let torn = json!({ BEFORE: { "at": 1, "clock": { "no replica": 1 } } });
        let records = [
            record(Kind::Resolved, before.clone()),
            record(Kind::Detected, before),
            record(Kind::PolicyChanged, json!({})),
            record(Kind::Undone, torn),
        ];
        let points: Vec<_> = rollback_points(records).collect();
        assert_eq!(points.len(), 1);
        assert_eq!((points[0].mark.clone(), points[0].summary().exact), (mark(2), true));
        assert_eq!(points[0].summary().before, "resolved");
    }
}

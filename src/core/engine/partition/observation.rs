//! An *observation* is one node's report of a network partition that has ended. It is stored in the replicated document
//! `partitions/<begin>-<short id of the node>`, which has one value that is written once.

pub use folkmoot_base::partitions::{ConflictRef, Lost, Moved};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use super::{COLLECTION, FIELD};
use crate::clock::NodeId;

/// The maximum length of each list of names in a report. Further names are only counted. A name takes about 60 bytes,
/// so three full lists take 12 KB.
pub const NAMES_MAX: usize = 64;
/// The maximum number of members in one report. A voter has links to all members, so this is as many as the default
/// of [`Limits::peers`](crate::engine::Limits::peers), near which a node raises an alert. If all of them were lost,
/// they take 600 KB, which still fits into one value.
pub const MEMBERS_MAX: usize = 4_096;

/// One node's report of a network partition that has ended: which members it lost and for how long, what each side
/// changed, and which conflicts arose. The size of every field is bounded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// The node that reports. All members are named by their node ids.
    pub observer: String,
    /// The start of the partition: the last heartbeat from the member that was lost first. Members that restarted count
    /// only if all did. Times are in ms since the Unix epoch, by the observer's clock.
    pub from_ms: u64,
    /// The end of the partition: the time at which the last member came back.
    pub until_ms: u64,
    /// The members that were unreachable and then came back.
    pub lost: Vec<Lost>,
    /// The members with which the observer was in contact in the middle of the partition.
    pub reached: Vec<String>,
    /// The members that were still away at the time of the report.
    pub away: Vec<String>,
    /// True if the observer and the members that it could reach were a quorum.
    pub quorum: bool,
    /// The number of documents that the observer's side changed during the partition.
    pub here: u64,
    /// The number of documents that the other side changed.
    pub there: u64,
    /// The number of documents that both sides changed.
    pub both: u64,
    /// Some names of documents that both sides had changed.
    pub diverged: Vec<String>,
    /// The number of changed work documents, such as tasks and jobs. A work document has fields that a quorum decides.
    pub work: u64,
    /// The names of these documents, up to a limit.
    pub work_names: Vec<String>,
    /// The locks that got a new holder during the partition. Only a voter knows about them.
    pub locks: Vec<Moved>,
    /// The number of conflicts between the writes of the two sides.
    pub conflicts: u64,
    /// The conflicts between the sides, up to a limit.
    pub examples: Vec<ConflictRef>,
    /// The ids of rules that the observer's side had broken by itself, in documents that both sides changed. To the
    /// other side, they look like a result of the merge.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unrelated: Vec<String>,
    /// The number of documents in which the type `lww` has overruled a value of one side.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub overruled: u64,
    /// The names of these documents, up to a limit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overruled_names: Vec<String>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl Observation {
    /// The fields of its document.
    pub fn fields(&self) -> Map<String, Json> {
        let observed = serde_json::to_value(self).unwrap_or_default();
        Map::from_iter([(FIELD.to_owned(), observed)])
    }

    /// Reads an observation from its document. The values are checked, because anybody may write such a document.
    pub fn of(fields: &Map<String, Json>) -> Option<Self> {
        let report = Self::deserialize(fields.get(FIELD)?).ok()?;
        let node = |id: &String| id.parse::<NodeId>().is_ok();
        let members = || report.lost.iter().map(|lost| &lost.node).chain(&report.reached).chain(&report.away);
        let ordered = |from_ms: u64, until_ms: u64| from_ms <= until_ms;
        let short = |names: usize| names <= NAMES_MAX;
        let fits = node(&report.observer)
            && members().all(node)
            && members().count() <= MEMBERS_MAX
            && ordered(report.from_ms, report.until_ms)
            && report.lost.iter().all(|lost| ordered(lost.from_ms, lost.until_ms) && lost.node != report.observer)
            && !report.lost.is_empty()
            && short(report.diverged.len())
            && short(report.work_names.len())
            && short(report.locks.len())
            && short(report.examples.len())
            && short(report.unrelated.len())
            && short(report.overruled_names.len());
        fits.then_some(report)
    }
}

/// The id of a report: the time when the partition began, and the short id of the observer. So ids are in order of
/// time.
pub fn id(from_ms: u64, observer: &NodeId) -> String {
    format!("{from_ms:013}-{}", observer.short())
}

/// True if the document's name ends with the short id of `observer`.
pub fn is_of(name: &str, observer: &NodeId) -> bool {
    let id = name.strip_prefix(COLLECTION).and_then(|rest| rest.strip_prefix('/'));
    id.and_then(|id| id.split_once('-')).is_some_and(|(_, by)| by == observer.short())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observation() -> Observation {
        let node = |n: u8| NodeId([n; 32]).to_string();
        let lost = Lost { node: node(2), from_ms: 10, until_ms: 20, restarted: false };
        Observation {
            observer: node(1),
            from_ms: 10,
            until_ms: 20,
            lost: vec![lost],
            reached: vec![node(3)],
            away: Vec::new(),
            quorum: true,
            here: 1,
            there: 2,
            both: 1,
            diverged: vec!["vms/1".into()],
            work: 1,
            work_names: vec!["vms/1".into()],
            locks: vec![Moved { name: "vms/1".into(), token: 4 }],
            conflicts: 1,
            examples: vec![ConflictRef { id: "c".into(), document: "vms/1".into(), field: None }],
            unrelated: Vec::new(),
            overruled: 0,
            overruled_names: Vec::new(),
        }
    }

    #[test]
    fn a_valid_observation_round_trips_and_an_invalid_one_is_rejected() {
        let report = observation();
        assert_eq!(Observation::of(&report.fields()), Some(report.clone()));
        let wrong = [
            Observation { observer: "somebody".into(), ..report.clone() },
            Observation { until_ms: 9, ..report.clone() },
            Observation { lost: Vec::new(), ..report.clone() },
            Observation { diverged: vec![String::new(); NAMES_MAX + 1], ..report.clone() },
        ];
        assert!(wrong.iter().all(|wrong| Observation::of(&wrong.fields()).is_none()));
        assert_eq!(Observation::of(&Map::new()), None);
    }

    #[test]
    fn ids_are_in_order_of_time_and_name_their_writer() {
        let one = NodeId([1; 32]);
        let other = NodeId([2; 32]);
        assert!(id(999, &one) < id(1_700_000_000_000, &other));
        let name = format!("{COLLECTION}/{}", id(5, &one));
        assert!(is_of(&name, &one) && !is_of(&name, &other));
    }
}

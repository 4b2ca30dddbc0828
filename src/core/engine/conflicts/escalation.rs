//! Escalates the conflicts that have waited for a decision longer than their policy allows.
//!
//! An escalation is recorded in a replicated document, `conflicts/<id>`. So all nodes show the same escalations, and a
//! read does not depend on the time. Among the nodes that reach each other, only one writes the document.
//!
//! If the policy ends the wait with a timeout, the escalation writes nothing but this document, the conflict's *note*.
//! So it cannot compete with a decision on the other side of a partition: that decision replaces the siblings.

use serde_json::{Value as Json, json};

use super::{Conflicts, DocumentReader};
use crate::clock::{Dot, HybridTime, NodeId};
use crate::conflict::detector::Escalations;
use crate::conflict::policy::To;
use crate::conflict::{Conflict, knowledge};
use crate::document::{Address, Sibling, Write};
use crate::engine::Now;
use crate::engine::arrivals::ArrivalTimes;
use crate::engine::members::MembershipView;
use crate::engine::work::count_visits;

/// The collection of notes about conflicts.
pub const COLLECTION: &str = "conflicts";
/// The interval between two checks for overdue conflicts, in ms.
const CHECK_INTERVAL_MS: u64 = 1_000;
/// The maximum number of conflicts to escalate in one check. The next check escalates the rest.
const AT_ONCE: usize = 64;
/// The maximum number of conflicts that one check looks at. The next check goes on from there.
const VISITED_AT_ONCE: usize = 1_024;
/// The status in the note about an escalated conflict.
pub const ESCALATED: &str = "escalated";

impl Conflicts {
    /// Records the time of the check for overdue conflicts.
    pub(in crate::engine) fn advance_escalation_scan(&mut self, now: Now) {
        if now.mono_ms() >= self.escalated_ms + CHECK_INTERVAL_MS {
            self.escalated_ms = now.mono_ms();
            let last = self.escalating().nth(VISITED_AT_ONCE - 1).map(|conflict| conflict.id().into());
            self.escalated_until = last;
        }
    }
}

impl<'a> DocumentReader<'a> {
    /// The overdue conflicts that this node must escalate now. See [`MembershipView::is_leader`].
    pub(in crate::engine) fn escalations_due(
        &self,
        membership: MembershipView<'_>,
        arrivals: &ArrivalTimes,
        now: Now,
    ) -> Vec<Conflict> {
        if now.mono_ms() < self.conflicts.escalated_ms + CHECK_INTERVAL_MS {
            return Vec::new();
        }
        // A resolution may be on its way to this node.
        let Some(now) = membership.synced_until(now) else { return Vec::new() };
        let mut due = Vec::new();
        for listed in self.conflicts.escalating().take(VISITED_AT_ONCE) {
            let conflict = listed.unpack();
            count_visits(1);
            if !self.is_overdue(&conflict, arrivals, now) {
                continue;
            }
            // Finding the leader can visit all members, so do it only once, and only if there is something to write.
            if due.is_empty() && !membership.is_leader() {
                break;
            }
            due.push(conflict);
            if due.len() == AT_ONCE {
                break;
            }
        }
        due
    }

    fn is_overdue(&self, conflict: &Conflict, arrivals: &ArrivalTimes, now: Now) -> bool {
        let Some(waited_ms) = self.waited_ms(conflict, arrivals, now) else { return false };
        conflict.escalate.is_some_and(|escalate| waited_ms >= escalate.after_ms)
    }

    /// The time since this node received the newest value of a conflict, in ms.
    fn waited_ms(&self, conflict: &Conflict, arrivals: &ArrivalTimes, now: Now) -> Option<u64> {
        if knowledge::is_knowledge_conflict(&conflict.document) {
            return arrivals.age_ms(self.state.document(&conflict.document)?, knowledge::PAIR, now);
        }
        let age_ms = |sibling: &Sibling| {
            let (replica, seq) = sibling.dot.rsplit_once(':')?;
            let dot = Dot::new(self.state.replica_table().slot(&replica.parse().ok()?)?, seq.parse().ok()?);
            Some(arrivals.op_age_ms(dot, HybridTime::from_ms(sibling.at), now))
        };
        conflict.siblings.iter().filter_map(age_ms).min()
    }
}

/// The write with which the node `by` escalates a conflict.
pub(in crate::engine) fn escalation_write(conflict: &Conflict, by: NodeId, now: Now) -> Option<(Address, Write)> {
    let fields = json!({
        "status": ESCALATED, "to": conflict.escalate?.to.name(), "document": conflict.document,
        "field": conflict.field, "policy": conflict.policy, "at_ms": now.wall_ms, "by": by.to_string(),
    });
    let Json::Object(fields) = fields else { return None };
    Some((Address::new(COLLECTION, &conflict.id).ok()?, Write::Put(fields)))
}

impl Escalations for DocumentReader<'_> {
    fn escalation(&self, conflict: &str) -> Option<To> {
        let name = format!("{COLLECTION}/{conflict}");
        let view = self.merged(&name, self.state.document(&name)?)?;
        let text = |field: &str| view.fields.get(field).and_then(Json::as_str);
        To::named(text("to")?).filter(|_| text("status") == Some(ESCALATED))
    }
}

//! Escalates conflicts that wait for too long.
//!
//! An escalation is recorded in a replicated document, `conflicts/<id>`. So all nodes show the same escalations, and a
//! read does not depend on the time. Among the nodes that reach each other, only one writes the document.
//!
//! A timeout writes nothing but this note. So it cannot compete with a decision on the other side of a partition: that
//! decision replaces the siblings.

use std::sync::Arc;

use serde_json::{Value as Json, json};

use crate::clock::{Dot, HybridTime};
use crate::conflict::detector::Escalations;
use crate::conflict::policy::To;
use crate::conflict::{Conflict, dispute};
use crate::document::{Address, Sibling, Write};
use crate::engine::{Awaited, Event, Now, Replica};

/// The collection of notes about conflicts.
pub const COLLECTION: &str = "conflicts";
/// The interval between two checks for overdue conflicts, in ms.
const LOOK_MS: u64 = 1_000;
/// The maximum number of conflicts to escalate in one check. The next check escalates the rest.
const AT_ONCE: usize = 64;
/// The status in the note about an escalated conflict.
pub const ESCALATED: &str = "escalated";

impl Replica {
    /// Escalates overdue conflicts, if this node is the leader.
    pub(in crate::engine) fn escalate_if_due(&mut self, now: Now) {
        let due = self.escalations_due(now);
        self.note_escalations(now);
        let doing = |conflict: &Conflict| {
            let fields = json!({
                "status": ESCALATED, "to": conflict.escalate?.to.name(), "document": conflict.document,
                "field": conflict.field, "policy": conflict.policy, "at_ms": now.wall_ms, "by": self.id.node.to_string(),
            });
            let Json::Object(fields) = fields else { return None };
            Some((Address::new(COLLECTION, &conflict.id).ok()?, Write::Put(fields)))
        };
        let writes: Vec<(Address, Write)> = due.iter().filter_map(doing).collect();
        // The write fails if this node is fenced. The next check tries again.
        if !writes.is_empty() && self.write(&writes, Awaited::Here, now).is_ok() {
            due.into_iter().for_each(|conflict| self.emit(Event::ConflictOverdue(Arc::new(conflict))));
        }
    }

    /// Records the time of the check for overdue conflicts.
    pub(in crate::engine) fn note_escalations(&mut self, now: Now) {
        if now.mono_ms() >= self.conflicts.escalated_ms + LOOK_MS {
            self.conflicts.escalated_ms = now.mono_ms();
        }
    }

    /// The overdue conflicts that this node must escalate now. See [`Replica::leads`].
    pub(in crate::engine) fn escalations_due(&self, now: Now) -> Vec<Conflict> {
        // Only policies escalate. Without a policy, do not search all conflicts every second.
        if now.mono_ms() < self.conflicts.escalated_ms + LOOK_MS || self.schemas.policies.is_empty() {
            return Vec::new();
        }
        // A resolution may be on its way to this node.
        let Some(now) = self.synced(now) else { return Vec::new() };
        let late = |conflict: &&Conflict| {
            let escalate = conflict.escalate.filter(|_| conflict.escalated.is_none());
            escalate.is_some_and(|escalate| self.waited_ms(conflict, now).is_some_and(|ms| ms >= escalate.after_ms))
        };
        let mut due = self.conflicts.within().filter(late).take(AT_ONCE).peekable();
        if due.peek().is_none() || !self.leads() { Vec::new() } else { due.cloned().collect() }
    }

    /// The time since this node received the newest value of a conflict, in ms.
    fn waited_ms(&self, conflict: &Conflict, now: Now) -> Option<u64> {
        if dispute::is_dispute(&conflict.document) {
            return self.age_ms(self.state.document(&conflict.document)?, dispute::PAIR, now);
        }
        let age_ms = |sibling: &Sibling| {
            let (replica, seq) = sibling.dot.rsplit_once(':')?;
            let dot = Dot::new(self.state.replica_table.slot(&replica.parse().ok()?)?, seq.parse().ok()?);
            Some(self.op_age_ms(dot, HybridTime::from_ms(sibling.at), now))
        };
        conflict.siblings.iter().filter_map(age_ms).min()
    }

    /// True if this node has the lowest id of all reachable members. Each side of a partition has such a node.
    pub(in crate::engine) fn leads(&self) -> bool {
        self.members.leads(&self.id.node, |node| self.liveness(node))
    }
}

impl Escalations for Replica {
    fn escalation(&self, conflict: &str) -> Option<To> {
        let name = format!("{COLLECTION}/{conflict}");
        let view = self.merged(&name, self.state.document(&name)?)?;
        let text = |field: &str| view.fields.get(field).and_then(Json::as_str);
        To::named(text("to")?).filter(|_| text("status") == Some(ESCALATED))
    }
}

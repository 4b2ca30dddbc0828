//! Finds the events for the timeline in the audit log that no write of a document records: a member becomes unreachable
//! or returns, the voters change, or an alert fires or ends.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_core::history::audit::{AuditEntry, HOSTS, Kind};
use folkmoot_fleet::alerts::{Alert, Condition, State};
use serde_json::{Value as Json, json};

use crate::cluster::lag::silent_since_ms;
use crate::runtime::names::{member_name, sorted_member_names};

/// A member counts as lost after it was unreachable for this long, in ms. A link that is dialled again takes less.
const LOST_MS: u64 = 1_500;
/// After its start, a node gets this time to reach the members, in ms.
const START_MS: u64 = 10_000;
/// The members that are lost together share a record, up to this number.
const HOSTS_MAX: usize = 256;
const TEXT_BYTES_MAX: usize = 200;

/// Compares the members and the voters with their last known state, and collects their changes and those of the alerts
/// as entries for the audit log.
#[derive(Debug, Default)]
pub(super) struct TimelineRecorder {
    /// The unreachable members that are not recorded yet, each with the monotonic time of its first absence.
    missed: BTreeMap<NodeId, u64>,
    /// The members that are recorded as lost, each with the beginning of its silence.
    lost: BTreeMap<NodeId, Option<u64>>,
    voters: Option<BTreeSet<NodeId>>,
    events: Vec<AuditEntry>,
}

impl TimelineRecorder {
    /// Call it before the alerts are evaluated, so that a cause comes before its alerts.
    pub fn record_changes(&mut self, replica: &Replica, now: Now) {
        self.record_member_changes(replica, now);
        self.record_voter_changes(replica, now);
    }

    /// Notes that an alert has begun to fire, or has ended.
    pub fn on_alert(&mut self, alert: &Alert, node: NodeId, now: Now) {
        let Condition { kind, subject, text, details, .. } = &alert.condition;
        let hosts = details.get(HOSTS).cloned().or_else(|| details.get("host").map(|host| json!([host])));
        let mut detail = json!({ "change": "ended", "alert": kind, "subject": subject, HOSTS: hosts });
        if alert.state == State::Firing {
            // The further sentences are advice.
            let first = text.split_once(". ").map_or(text.as_str(), |(first, _)| first);
            detail["text"] = first[..first.floor_char_boundary(TEXT_BYTES_MAX)].into();
            detail["change"] = "fired".into();
            detail["severity"] = alert.severity.name().into();
        }
        self.events.push(AuditEntry::new(Kind::Alert, node.to_string(), now.wall_ms).detail(detail));
    }

    /// The events since the last call.
    pub fn take_events(&mut self) -> Vec<AuditEntry> {
        std::mem::take(&mut self.events)
    }

    fn record_member_changes(&mut self, replica: &Replica, now: Now) {
        let members = replica.members();
        let unreachable = replica.membership().unreachable();
        // An ephemeral host usually ends without a word. Its expiry is recorded anyway.
        let runs_vms = |node: &NodeId| replica.vms().vms_on(&member_name(replica, node)).next().is_some();
        let new = unreachable.iter().filter(|node| !self.lost.contains_key(*node));
        let new = new.filter(|node| !members.is_ephemeral(node) || runs_vms(node));
        self.missed = new.map(|node| (*node, self.missed.get(node).copied().unwrap_or(now.mono_ms()))).collect();
        let was_met = |node: &NodeId| replica.peers().get(node).is_some_and(|peer| peer.replica.is_some());
        let lost = self.missed.extract_if(.., |node, since_ms| {
            now.mono_ms() >= *since_ms + LOST_MS && (now.mono_ms() >= START_MS || was_met(node))
        });
        let lost = Vec::from_iter(lost.map(|(node, _)| (node, silent_since_ms(replica, &node, now))));
        let ended = self.lost.extract_if(.., |node, _| !unreachable.contains(node));
        let back = Vec::from_iter(ended.filter(|(node, _)| members.is_present(node)));
        self.lost.extend(lost.iter().copied());
        for (change, all) in [("unreachable", lost), ("reachable", back)] {
            for some in all.chunks(HOSTS_MAX) {
                let hosts = sorted_member_names(replica, some.iter().map(|(node, _)| *node));
                let since_ms = some.iter().filter_map(|(_, since_ms)| *since_ms).max();
                let detail = json!({ "change": change, HOSTS: hosts, "silent_since_ms": since_ms });
                let document = (some.len() == 1).then(|| format!("members/{}", some[0].0));
                self.events.push(AuditEntry { document, ..of_members(replica, detail, now) });
            }
        }
    }

    fn record_voter_changes(&mut self, replica: &Replica, now: Now) {
        let Some(voters) = replica.consensus().voters().filter(|voters| voters.next.is_none()) else { return };
        let new = voters.nodes();
        // The names of new members can arrive after the voters.
        if !new.iter().all(|node| replica.members().get(node).is_some()) {
            return;
        }
        let Some(old) = self.voters.replace(new.clone()).filter(|old| *old != new) else { return };
        let [added, removed] = [&new - &old, &old - &new].map(|nodes| sorted_member_names(replica, nodes.into_iter()));
        let hosts = [&added[..], &removed].concat();
        let detail = json!({ "change": "voters", "added": added, "removed": removed, HOSTS: hosts });
        self.events.push(of_members(replica, detail, now));
    }
}

fn of_members(replica: &Replica, detail: Json, now: Now) -> AuditEntry {
    AuditEntry::new(Kind::MemberChanged, replica.id().node.to_string(), now.wall_ms).detail(detail)
}

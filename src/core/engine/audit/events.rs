//! Turns the events at this node, such as a new conflict or a change of the members, into audit records. *Grouped*
//! events share one summary record, so that a burst cannot fill the audit.
//!
//! | event | record |
//! |---|---|
//! | a conflict that waits for a decision, or is critical | `detected`, never grouped |
//! | a broken rule, or a policy that reopens a conflict, while hundreds of conflicts wait | grouped if there are many |
//! | a resolver resolves a conflict | `detected` and `resolved`, grouped if there are many |
//! | a resolver restores the value from before a conflict | `detected` and `rolled_back` |
//! | a conflict across documents | `detected` at its start and `resolved` at its end, grouped if there are many |
//! | a write ends a conflict that waited for a decision | `resolved`, with the writer as the actor |
//! | any node writes a decision to `conflicts/<id>` | `resolved`, `reopened` or `undone`, with the decision's author |
//! | a note in `conflicts/<id>` says that a conflict waited too long | `escalated`, with the node that wrote the note |
//! | a decision changes the value that a resolver chose | `overruled` |
//! | a change of `policies/…` or `schemas/…` | `policy_changed` |
//! | a change of `members/…` | `member_changed`: joined, left, expired, evicted, back. Grouped if many are ephemeral |
//! | a change of `tokens/…` | `token_changed`: created, revoked, edited, deleted |
//! | an incident, or a store that was rebuilt | `damage` |

use serde_json::{Map, Value as Json, json};

use super::decisions::{decision_name, decision_of, mark_before, stamps_of_siblings, write_that_ended, writer_of};
use super::log::abbreviated;
use super::{Audit, AuditContext};
use crate::clock::NodeId;
use crate::conflict::Conflict;
use crate::conflict::difference::excerpt;
use crate::conflict::policy::To;
use crate::document::address::collection_of;
use crate::document::collections::TOKENS;
use crate::document::patch::text_bytes;
use crate::document::rule::Severity;
use crate::document::{DocumentView, Sibling, path};
use crate::engine::Now;
use crate::engine::checkpoint::CheckpointHeader;
use crate::engine::disk::salvage::{SalvagedRowCounts, StoreLoss};
use crate::engine::members::member::Member;
use crate::engine::paxos::Voters;
use crate::history::audit::detail::{BEFORE, NODES, STAMPS, STRATEGY, VALUE};
use crate::history::audit::{AuditEntry, Finding, Kind};

/// The strategy name for a decision by a person.
pub(super) const MANUAL: &str = "manual";
/// The strategy name for a decision by the voters.
const VOTE: &str = "vote";
/// The strategy name for a write that replaced the siblings.
const WRITE: &str = "write";
/// Resolvers that may restore the value that the field had before the concurrent writes.
const GOING_BACK: [&str; 2] = ["rollback", "discard"];
/// The maximum number of nodes that one record lists.
pub(super) const NODES_MAX: usize = 16;
/// A record has the values of a conflict if they are at most this many, and an excerpt of each value above
/// this size.
const WRITES_MAX: usize = 4;
const WRITE_BYTES_MAX: usize = 80;

/// What the record about a rebuilt store tells its reader.
const STORE_REBUILT: &str = "the store was damaged, and this node set it aside. It gets the documents from its peers, \
                             and sends them its own writes that it could still read. The ledger is lost, and so are \
                             all other writes that only this node had";

impl Audit {
    pub(super) fn entry(&self, kind: Kind, now: Now) -> AuditEntry {
        AuditEntry::new(kind, self.actor.clone(), now.wall_ms)
    }

    pub(super) fn record_detected(&mut self, conflict: &Conflict, cx: &mut AuditContext<'_>) {
        self.record_found(conflict, conflict.status.waits() || conflict.severity == Severity::Critical, cx);
    }

    /// Records a conflict that may be one of thousands, such as a conflict across documents. The record may be grouped.
    pub(super) fn record_detected_or_group(&mut self, conflict: &Conflict, cx: &mut AuditContext<'_>) {
        self.record_found(conflict, false, cx);
    }

    /// If `always` is true, the conflict gets its own record even if the rate limit is exceeded.
    fn record_found(&mut self, conflict: &Conflict, always: bool, cx: &mut AuditContext<'_>) {
        if !self.is_recording {
            return;
        }
        self.counts.count_detection(conflict);
        let settled = !conflict.status.waits();
        let strategy = conflict.resolver.unwrap_or("none");
        self.counts.count_resolution(strategy, if settled { "settled" } else { "waits" });
        if settled {
            self.counts.record_resolution_time(strategy, conflict, cx.now);
        }
        let mono_ms = cx.now.mono_ms();
        if !always && !self.conflict_limiter.try_acquire(1 + u64::from(settled), mono_ms) {
            return self.conflict_limiter.add_to_summary(Kind::Detected, conflict, strategy, mono_ms);
        }
        let detail = json!({
            NODES: nodes_of(conflict), "class": conflict.class, "severity": conflict.severity, "status": conflict.status,
            "resolver": conflict.resolver, "policy": conflict.policy, "rule": conflict.rule, "cause": conflict.cause,
            "others": conflict.others.iter().take(NODES_MAX).collect::<Vec<_>>(), "writes": writes_of(conflict),
            STAMPS: stamps_of_siblings(conflict, cx),
        });
        self.record(
            with_conflict(self.entry(Kind::Detected, cx.now), conflict).detail(without_empty_fields(detail)),
            cx,
        );
        if settled {
            self.record_settled(conflict, cx);
        }
    }

    fn record_settled(&mut self, conflict: &Conflict, cx: &mut AuditContext<'_>) {
        let value = conflict.value.as_ref().map(abbreviated);
        let excerpt = excerpt_among_siblings(conflict.value.as_ref(), conflict);
        let detail =
            json!({ STRATEGY: conflict.resolver, VALUE: value, "excerpt": excerpt, "policy": conflict.policy });
        let kind = if was_rolled_back(conflict) { Kind::RolledBack } else { Kind::Resolved };
        let mut entry = with_conflict(self.entry(kind, cx.now), conflict).detail(without_empty_fields(detail));
        if let Some(policy) = &conflict.policy {
            entry.actor = format!("policy/{policy}");
        }
        self.record(entry, cx);
    }

    /// Records a change of a known conflict. Either a resolver chose a value, or the conflict needs a decision again.
    pub(super) fn record_conflict_change(&mut self, before: &Conflict, conflict: &Conflict, cx: &mut AuditContext<'_>) {
        match (before.status.waits(), conflict.status.waits()) {
            (_, false) if before.has_changed(conflict) => {
                let strategy = conflict.resolver.unwrap_or("none");
                let mono_ms = cx.now.mono_ms();
                self.counts.count_resolution(strategy, "settled");
                self.counts.count_policy_use(conflict);
                if before.status.waits() {
                    self.counts.record_resolution_time(strategy, conflict, cx.now);
                }
                // A change of a policy can resolve thousands of conflicts in one step.
                match self.conflict_limiter.try_acquire(1, mono_ms) {
                    true => self.record_settled(conflict, cx),
                    false => self.conflict_limiter.add_to_summary(Kind::Resolved, conflict, strategy, mono_ms),
                }
            }
            (false, true)
                if self.recorded_conflicts.are_many() && !self.conflict_limiter.try_acquire(1, cx.now.mono_ms()) =>
            {
                self.conflict_limiter.add_to_summary(
                    Kind::Reopened,
                    conflict,
                    conflict.resolver.unwrap_or("none"),
                    cx.now.mono_ms(),
                );
            }
            (false, true) => {
                let detail =
                    json!({ "status": conflict.status, "resolver": conflict.resolver, "cause": conflict.cause });
                self.record(
                    with_conflict(self.entry(Kind::Reopened, cx.now), conflict).detail(without_empty_fields(detail)),
                    cx,
                );
            }
            _ => {}
        }
    }

    /// `view` shows the conflict's register as it is now.
    pub(super) fn record_ended(&mut self, conflict: &Conflict, view: Option<&DocumentView>, cx: &mut AuditContext<'_>) {
        if !self.is_recording {
            return;
        }
        // If the wait timed out after a decision on the other side of a partition, the note has the status and the
        // author of the timeout.
        let is_late = |note: &Map<String, Json>| conflict.escalated == Some(To::Fallback) && note.contains_key("how");
        let decision = decision_of(&conflict.id, cx)
            .filter(|note| is_explicit_decision(note) || !conflict.status.waits() && is_late(note));
        if conflict.status.waits() {
            let is_vote = |decision: &Map<String, Json>| decision.get("how").is_some_and(|how| how == VOTE);
            let strategy = decision.as_ref().map_or(WRITE, |decision| if is_vote(decision) { VOTE } else { MANUAL });
            self.counts.record_resolution_time(strategy, conflict, cx.now);
        }
        match (conflict.status.waits(), decision) {
            // The decision has its own record.
            (true, Some(_)) => {}
            (true, None) => {
                self.counts.count_resolution(WRITE, "settled");
                let mut entry = with_conflict(self.entry(Kind::Resolved, cx.now), conflict);
                let (writer, stamps) = write_that_ended(conflict, cx);
                entry.actor = writer.map_or(entry.actor, |node| node.to_string());
                let field = conflict.field.as_deref().unwrap_or_default();
                let value = view.and_then(|view| path::get(&view.fields, field));
                let excerpt = excerpt_among_siblings(value, conflict);
                let detail =
                    json!({ STRATEGY: WRITE, VALUE: value.map(abbreviated), "excerpt": excerpt, STAMPS: stamps });
                self.record(entry.detail(without_empty_fields(detail)), cx);
            }
            (false, Some(decision)) if conflict.value.as_ref() != decision.get("value") => {
                let mut entry = with_conflict(self.entry(Kind::Overruled, cx.now), conflict);
                let (writer, stamps) = write_that_ended(conflict, cx);
                let by = text_field(&decision, "by").filter(|_| is_explicit_decision(&decision));
                entry.actor = by.or_else(|| writer.map(|node| node.to_string())).unwrap_or(entry.actor);
                let shown = conflict.value.as_ref().map(abbreviated);
                let value = decision.get("value").map(abbreviated);
                let before = mark_before(&[&decision_name(&conflict.id), &conflict.document], cx);
                let before = before.map(|mark| mark.to_value());
                self.counts.count_resolution(MANUAL, "overruled");
                let detail = json!({
                    "shown": shown, "shown_excerpt": excerpt_among_siblings(conflict.value.as_ref(), conflict),
                    VALUE: value, "excerpt": excerpt_among_siblings(decision.get("value"), conflict),
                    BEFORE: before, STAMPS: stamps,
                });
                self.record(entry.detail(without_empty_fields(detail)), cx);
            }
            (false, _) => {}
        }
    }

    /// Records the end of a conflict. The record may be grouped. `missed` is true if an earlier process stopped before
    /// it recorded the end. In that case, the writer that ended the conflict is unknown.
    pub(super) fn record_ended_or_group(&mut self, conflict: &Conflict, missed: bool, cx: &mut AuditContext<'_>) {
        // The decision has its own record.
        if missed && decision_of(&conflict.id, cx).is_some_and(|decision| is_explicit_decision(&decision)) {
            return;
        }
        let mono_ms = cx.now.mono_ms();
        if !self.conflict_limiter.try_acquire(1, mono_ms) {
            self.counts.count_resolution(WRITE, "settled");
            return self.conflict_limiter.add_to_summary(Kind::Resolved, conflict, WRITE, mono_ms);
        }
        if !missed {
            return self.record_ended(conflict, None, cx);
        }
        self.counts.count_resolution(WRITE, "settled");
        let detail = json!({ STRATEGY: WRITE, "rule": conflict.rule, "missed": true });
        self.record(
            with_conflict(self.entry(Kind::Resolved, cx.now), conflict).detail(without_empty_fields(detail)),
            cx,
        );
    }

    /// Records that a member has joined, left or returned. Every member records this change. If each of them published
    /// a signed head for its record, one join would cause a write at every member. So only the voters do that, the
    /// member itself, and the node that made the change.
    pub(in crate::engine) fn record_member(
        &mut self,
        node: &NodeId,
        before: Option<&Member>,
        after: Option<&Member>,
        is_voter: bool,
        cx: &mut AuditContext<'_>,
    ) {
        if !self.is_recording || before == after {
            return;
        }
        let is_in = |member: Option<&Member>| member.is_some_and(|member| !member.left);
        let name = format!("members/{node}");
        let by = writer_of(&name, cx);
        let change = match (before, is_in(before), is_in(after)) {
            (None, _, true) => "joined",
            (Some(_), false, true) => "back",
            (_, true, false) if by == Some(*node) => "left",
            (_, true, false) if after.is_some_and(Member::has_expired) => "expired",
            (_, true, false) => "evicted",
            _ => return,
        };
        let routine = after.filter(|member| member.expiry.is_ephemeral);
        if routine
            .is_some_and(|member| self.turnover_limiter.summarize_if_over_limit(change, &member.name, cx.now.mono_ms()))
        {
            return;
        }
        let called = after.or(before).map(|member| member.name.clone());
        let mut entry = self.entry(Kind::MemberChanged, cx.now).document(name);
        entry.actor = by.map_or(entry.actor, |node| node.to_string());
        let entry = entry.detail(without_empty_fields(json!({ "change": change, "name": called })));
        let own = self.chain.node();
        if is_voter || *node == own || by == Some(own) {
            self.record(entry, cx)
        } else {
            self.record_without_signing(entry, cx)
        }
    }

    /// Records that an operator used this node to replace lost voters.
    pub(in crate::engine) fn record_recovery(&mut self, voters: &Voters, cx: &mut AuditContext<'_>) {
        let entry = self.entry(Kind::MemberChanged, cx.now);
        self.record(entry.detail(json!({ "change": "voters_recovered", "version": voters.version })), cx);
    }

    /// Records that this node created its cluster from a checkpoint.
    pub(in crate::engine) fn record_restore(
        &mut self,
        checkpoint: &CheckpointHeader,
        voters: &Voters,
        cx: &mut AuditContext<'_>,
    ) {
        let entry = self.entry(Kind::MemberChanged, cx.now);
        let detail = json!({ "change": "cluster_restored", "checkpoint": checkpoint.id, "version": voters.version });
        self.record(entry.detail(detail), cx);
    }

    pub(super) fn record_due_summaries(&mut self, cx: &mut AuditContext<'_>) {
        if let Some(detail) = self.turnover_limiter.take_due_summary(cx.now.mono_ms()) {
            let entry = self.entry(Kind::MemberChanged, cx.now);
            self.record_without_signing(entry.detail(detail), cx);
        }
        while let Some((kind, detail)) = self.conflict_limiter.take_due_summary(cx.now.mono_ms()) {
            let entry = self.entry(kind, cx.now);
            self.record(entry.detail(detail), cx);
        }
    }

    /// Records the incidents that were raised since the last call.
    pub(in crate::engine) fn record_incidents(&mut self, cx: &mut AuditContext<'_>) {
        for (at_ms, incident) in cx.out.take_unaudited_incidents() {
            let entry = AuditEntry::new(Kind::Damage, self.chain.node().to_string(), at_ms);
            self.record(entry.detail(json!({ "alarm": incident.kind(), "text": incident.to_string() })), cx);
        }
    }

    /// Records that a damaged store was replaced, and describes the data that was lost.
    pub(super) fn record_loss(&mut self, loss: StoreLoss, own_batches: usize, cx: &mut AuditContext<'_>) {
        let entry =
            |it: &SalvagedRowCounts| (it.tree.to_owned(), json!({ "rows": it.rows, "bad": it.bad, "whole": it.whole }));
        let trees: Map<String, Json> = loss.trees.iter().map(entry).collect();
        let missing = self.at_start.findings.iter().map(|finding| match finding {
            Finding::Deleted { first, last } => last - first + 1,
            _ => 0,
        });
        let detail = json!({
            "alarm": "store_rebuilt", "text": STORE_REBUILT, "reason": loss.reason, "set_aside": loss.set_aside,
            "read_back": trees, "own_batches": own_batches,
            "audit": {
                "records": self.at_start.records, "missing": missing.sum::<u64>(),
                "findings": self.at_start.findings.len() as u64 + self.at_start.more_findings,
            },
        });
        self.record(AuditEntry::new(Kind::Damage, self.chain.node().to_string(), cx.now.wall_ms).detail(detail), cx);
    }
}

/// True if the resolver restored the value from before the concurrent writes, instead of choosing a sibling.
fn was_rolled_back(conflict: &Conflict) -> bool {
    let is_shown = |sibling: &Sibling| Some(&sibling.value) == conflict.value.as_ref();
    let back = conflict.resolver.is_some_and(|resolver| GOING_BACK.contains(&resolver));
    back && !conflict.siblings.is_empty() && !conflict.siblings.iter().any(is_shown)
}

/// Returns true if the note says that a person or a node ended the conflict.
fn is_explicit_decision(decision: &Map<String, Json>) -> bool {
    decision.get("status").is_some_and(|status| status == "resolved" || status == "undone")
}

fn with_conflict(entry: AuditEntry, conflict: &Conflict) -> AuditEntry {
    let entry = entry.conflict(conflict.id.as_str()).document(conflict.document.as_str());
    match &conflict.field {
        Some(field) => entry.field(field.as_str()),
        None => entry,
    }
}

/// The nodes that wrote the siblings.
fn nodes_of(conflict: &Conflict) -> Vec<String> {
    nodes_of_replicas(conflict.siblings.iter().map(|sibling| sibling.replica.as_str()))
}

/// Who wrote which value, the oldest first. Empty if the values would make the record large, or may be secret.
fn writes_of(conflict: &Conflict) -> Vec<Json> {
    if conflict.siblings.len() > WRITES_MAX || conflict.field.is_none() || collection_of(&conflict.document) == TOKENS {
        return Vec::new();
    }
    let values = Vec::from_iter(conflict.siblings.iter().map(Sibling::own_value));
    let write = |sibling: &Sibling| {
        let node = sibling.replica.split('/').next();
        match excerpt_if_long(sibling.own_value(), &values) {
            Some(excerpt) => json!({ "node": node, "excerpt": excerpt }),
            None => json!({ "node": node, VALUE: sibling.own_value() }),
        }
    };
    conflict.siblings.iter().rev().map(write).collect()
}

/// Shows where a long value differs from the first of its rivals.
pub(super) fn excerpt_if_long(value: &Json, rivals: &[&Json]) -> Option<String> {
    let rivals = &rivals[..rivals.len().min(WRITES_MAX)];
    (text_bytes(value) > WRITE_BYTES_MAX).then(|| excerpt(value, rivals, WRITE_BYTES_MAX))
}

/// Shows which of the siblings has become this value, if it is long.
fn excerpt_among_siblings(value: Option<&Json>, conflict: &Conflict) -> Option<String> {
    excerpt_if_long(value?, &Vec::from_iter(conflict.siblings.iter().map(|sibling| &sibling.value)))
}

pub(super) fn nodes_of_replicas<'a>(replicas: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut nodes: Vec<String> = replicas.filter_map(|id| Some(id.split('/').next()?.to_owned())).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes.truncate(NODES_MAX);
    nodes
}

pub(super) fn text_field(fields: &Map<String, Json>, name: &str) -> Option<String> {
    fields.get(name).and_then(Json::as_str).filter(|text| !text.is_empty()).map(str::to_owned)
}

/// Removes null values and empty arrays from the details of a record.
pub(super) fn without_empty_fields(mut detail: Json) -> Json {
    if let Json::Object(members) = &mut detail {
        members.retain(|_, value| !value.is_null() && value.as_array().is_none_or(|items| !items.is_empty()));
    }
    detail
}

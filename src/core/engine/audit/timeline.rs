//! Records the routine events of a fleet in the audit: lost members, new voters, moved VMs and alerts.
//!
//! The audit removes its oldest records first, so these events must not fill it. They have a budget, and beyond it they
//! are only counted. In a year they take at most 28,328 records. Even together with the [turnover](super::turnover),
//! that leaves 19,000 records for tokens, policies and conflicts.
//!
//! The noisier the source of an event is, the more of the budget it must leave to others. So neither a VM that keeps
//! moving nor all VMs of one team can hide what happens to the rest of the fleet.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value as Json, json};

use super::{Audit, AuditContext};
use crate::document::address::split_name;
use crate::engine::vms::VmMove;
use crate::history::audit::detail::HOSTS;
use crate::history::audit::{AuditEntry, Kind};

const HOUR_MS: u64 = 3_600_000;
/// The budget gains one unit in this time. A record takes a unit for each `UNIT_BYTES` of its detail.
const UNIT_MS: u64 = HOUR_MS / 2;
const UNIT_BYTES: u64 = 320;
/// The units that are available after a quiet time.
const BURST: u64 = 2_048;
/// Only the records of members can take the last units, so that a storm of alerts does not hide a lost host.
const RESERVE: u64 = 512;
/// The events of a busy [family](family_of) leave this many units, so that 256 remain for the other families.
const RESERVE_OF_BUSY_FAMILY: u64 = RESERVE + 256;
/// A family is busy while it has spent this many units more than the budget has gained meanwhile.
const BUSY_FAMILY_UNITS: u64 = 64;
/// An event that keeps happening leaves this many units, so that 256 remain for the other VMs of its own family.
const RESERVE_OF_REPEATS: u64 = RESERVE_OF_BUSY_FAMILY + 256;
/// An event counts as one that keeps happening after this many recent records. A failover and its return take two.
const USUAL_REPEATS: u64 = 2;
/// The same event can happen this often, and then once in `REPEAT_MS`. So a flapping alert leaves the budget to others.
const REPEATS: u64 = 16;
const REPEAT_MS: u64 = 6 * HOUR_MS;
/// The counts are recorded this long after the first event that was left out, but at most once an hour.
const REPORT_MS: u64 = 60_000;
/// The record with the counts names this many hosts.
const HOSTS_MAX: usize = 8;

/// The rate limit for audit records of routine events, such as lost members, moved VMs and alerts. It keeps them from
/// pushing other records out of the audit. Events beyond the limit are only counted. All times are monotonic, in ms.
#[derive(Debug, Default)]
pub struct RoutineEventLimiter {
    /// The time at which the budget is full again. Each record moves it ahead.
    spent_until_ms: u64,
    /// The same time for the repeats of each recent event. Only an event that gets a record is added, so the budget
    /// bounds this map.
    repeats: BTreeMap<String, u64>,
    /// The same time for the units that each recent family has spent.
    families: BTreeMap<String, u64>,
    left_out: Option<SuppressedEvents>,
    next_report_ms: u64,
}

/// Counts the routine events, such as lost members or alerts, that got no audit record of their own because of the rate
/// limit. One summary record reports them later.
#[derive(Debug)]
struct SuppressedEvents {
    kind: Kind,
    due_ms: u64,
    counts: BTreeMap<&'static str, u64>,
    hosts: BTreeSet<String>,
}

impl Audit {
    /// Records a routine event. It makes no signed head due, because every member sees the same event.
    pub(in crate::engine) fn record_routine_event(&mut self, entry: AuditEntry, cx: &mut AuditContext<'_>) {
        if self.is_recording && self.event_limiter.admits(&entry, cx.now.mono_ms()) {
            self.record_without_signing(entry, cx);
        }
    }

    pub(in crate::engine) fn record_vm_move(&mut self, vm: &str, moved: &VmMove, cx: &mut AuditContext<'_>) {
        let host_of = |worker: &str| {
            let view = cx.documents.view(&format!("workers/{worker}"))?;
            view.fields.get("automatic")?["host"].as_str().map(str::to_owned)
        };
        let from = &*moved.from;
        let to = &*moved.to;
        let hosts = [from, to].into_iter().flat_map(|worker| host_of(worker).into_iter().chain([worker.to_owned()]));
        let cells = cx.documents.state.document(vm).into_iter().flat_map(|document| document.cells_of("host"));
        let moved_ms = cells.flat_map(|cell| cell.live_entries()).map(|entry| entry.at.ms()).max();
        let detail = json!({
            "from": from, "to": to, "stop_confirmed": moved.is_stop_confirmed, "moved_ms": moved_ms,
            HOSTS: BTreeSet::from_iter(hosts),
        });
        self.record_routine_event(self.entry(Kind::VmMoved, cx.now).document(vm).detail(detail), cx);
    }

    pub(super) fn record_suppressed_events(&mut self, cx: &mut AuditContext<'_>) {
        if let Some((kind, detail)) = self.event_limiter.report(cx.now.mono_ms()) {
            self.record_without_signing(self.entry(kind, cx.now).detail(detail), cx);
        }
    }
}

impl RoutineEventLimiter {
    /// Returns true if the event gets a record. Otherwise it is counted.
    fn admits(&mut self, AuditEntry { kind, document, detail, .. }: &AuditEntry, now_ms: u64) -> bool {
        let event = json!([document, detail["change"], detail["alert"], detail["subject"]]).to_string();
        let units = (detail.to_string().len() as u64).div_ceil(UNIT_BYTES);
        let family = family_of(document.as_deref(), detail);
        let until_ms = |known: Option<&u64>| known.map_or(now_ms, |until_ms| now_ms.max(*until_ms));
        let spent_until_ms = self.spent_until_ms.max(now_ms) + units * UNIT_MS;
        let repeated_until_ms = until_ms(self.repeats.get(&event)) + REPEAT_MS;
        let family_until_ms = until_ms(self.families.get(&family)) + units * UNIT_MS;
        let reserve = match kind {
            Kind::MemberChanged => 0,
            _ if repeated_until_ms > now_ms + USUAL_REPEATS * REPEAT_MS => RESERVE_OF_REPEATS,
            _ if family_until_ms > now_ms + BUSY_FAMILY_UNITS * UNIT_MS => RESERVE_OF_BUSY_FAMILY,
            _ => RESERVE,
        };
        let fits = spent_until_ms <= now_ms + (BURST - reserve) * UNIT_MS;
        if fits && repeated_until_ms <= now_ms + REPEATS * REPEAT_MS {
            self.spent_until_ms = spent_until_ms;
            self.repeats.retain(|_, until_ms| *until_ms > now_ms);
            self.repeats.insert(event, repeated_until_ms);
            self.families.retain(|_, until_ms| *until_ms > now_ms);
            self.families.insert(family, family_until_ms);
            return true;
        }
        let kind = *kind;
        let due_ms = self.next_report_ms.max(now_ms + REPORT_MS);
        let left_out =
            self.left_out.get_or_insert(SuppressedEvents { kind, due_ms, counts: [].into(), hosts: [].into() });
        *left_out.counts.entry(kind.name()).or_default() += 1;
        let hosts = detail[HOSTS].as_array().into_iter().flatten().filter_map(Json::as_str);
        let room = HOSTS_MAX - left_out.hosts.len();
        left_out.hosts.extend(hosts.take(room).map(str::to_owned));
        false
    }

    /// The kind and the detail of the record that counts the events that were left out, once it is due.
    fn report(&mut self, now_ms: u64) -> Option<(Kind, Json)> {
        let SuppressedEvents { kind, counts, hosts, .. } =
            self.left_out.take_if(|left_out| now_ms >= left_out.due_ms)?;
        self.next_report_ms = now_ms + HOUR_MS;
        Some((kind, json!({ "change": "left_out", "counts": counts, HOSTS: hosts })))
    }
}

/// The first word in the name of what an event is about: `web` for the VMs `web-1` and `web17`, and for their alerts.
/// A node does not know which token moved a VM, but a token is usually limited to names that begin alike.
fn family_of(document: Option<&str>, detail: &Json) -> String {
    let name = document.and_then(split_name).map(|(_, id)| id).or(detail["subject"].as_str()).unwrap_or_default();
    match name.split_once(|c: char| !c.is_alphanumeric()) {
        Some((first, _)) => first.to_owned(),
        None => name.trim_end_matches(|c: char| c.is_ascii_digit()).to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Limits;

    fn alert(subject: u64) -> AuditEntry {
        AuditEntry::new(Kind::Alert, "n", 0)
            .detail(json!({ "change": "fired", "alert": "vm_down", "subject": subject }))
    }

    #[test]
    fn a_year_of_alerts_is_counted_and_leaves_most_of_the_audit_to_other_records() {
        const EVERY_MS: u64 = 600_000;
        let mut budget = RoutineEventLimiter::default();
        let mut single = 0;
        let mut reports = Vec::new();
        let events = 365 * 24 * HOUR_MS / EVERY_MS;
        for n in 0..events {
            single += u64::from(budget.admits(&alert(n), n * EVERY_MS));
            reports.extend(budget.report(n * EVERY_MS));
        }
        let lost = AuditEntry::new(Kind::MemberChanged, "n", 0).detail(json!({ "change": "unreachable" }));
        assert!(budget.admits(&lost, events * EVERY_MS), "the alerts have left a reserve");
        reports.extend(budget.report(u64::MAX / 2));
        assert_eq!(single + reports.iter().map(|it| it.1["counts"]["alert"].as_u64().unwrap()).sum::<u64>(), events);
        assert!(single as usize + reports.len() < Limits::default().audit_records / 2);
    }

    fn moved(vm: &str) -> AuditEntry {
        AuditEntry::new(Kind::VmMoved, "n", 0).document(format!("vms/{vm}")).detail(json!({ "to": "ash" }))
    }

    #[test]
    fn vms_that_keep_moving_hide_no_move_of_a_vm_with_a_similar_name() {
        let mut budget = RoutineEventLimiter::default();
        assert!(budget.admits(&moved("vm-before"), 0));
        let storm = (0..150 * REPEATS).filter(|n| budget.admits(&moved(&format!("vm-{}", n / REPEATS)), 0));
        assert!(storm.count() > 1_000, "a large failover is recorded");
        assert!(budget.admits(&moved("vm-before"), 0) && budget.admits(&moved("vm-later"), 0));
    }

    #[test]
    fn many_vms_of_one_team_hide_no_event_of_another_team() {
        for prefix in ["team1-", "vm"] {
            let mut budget = RoutineEventLimiter::default();
            for now_ms in (0..5_000).map(|n| n * 60_000) {
                budget.admits(&moved(&format!("{prefix}{now_ms}")), now_ms);
            }
            let now_ms = 5_000 * 60_000;
            assert!((0..50).all(|n| budget.admits(&moved(&format!("team2-{n}")), now_ms)), "{prefix}");
            assert!(budget.admits(&alert(1), now_ms), "{prefix}");
        }
    }

    #[test]
    fn a_flapping_alert_is_counted_after_a_minute_and_hides_no_other_one() {
        let mut budget = RoutineEventLimiter::default();
        assert_eq!((0..10_000).filter(|_| budget.admits(&alert(1), 0)).count() as u64, REPEATS);
        assert!((2..1_000).all(|subject| budget.admits(&alert(subject), 0)));
        assert_eq!(budget.report(REPORT_MS).unwrap().1["counts"]["alert"], 10_000 - REPEATS);
    }
}

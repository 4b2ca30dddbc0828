//! Decides for one service whether this node runs its health check, and which failures count. The service's *owner*
//! normally checks it, and a *standby* takes over when the owner's reports stop.
//!
//! A node cannot tell a dead service from a service behind a network partition. Two rules keep the node from opening
//! the breaker of a healthy service:
//!
//! - The failures of a standby count only after one of its checks has passed. The service may be on the same side of a
//!   partition as its owner, or behind a firewall that admits only the owner.
//! - A check without an answer counts only if the node reaches a quorum, or if the node is the owner and the check is
//!   local (a command or a loopback target).
//!
//! All times in this file come from the node's monotonic clock.

use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::{Now, Replica};

use super::CheckOutcome;
use super::breaker::{Breaker, BreakerState};
use super::events::{EventKind, ServiceEvent};
use super::scheduler::CheckResult;
use super::spec::{precedence, subject_hash};
use super::status::{Health, HealthReport, ServiceRecord};

/// Decides whether this node runs the health check of one service. It has the service's document, the timer for taking
/// over when the reports of the checking node stop, and the state of the check while this node runs it.
#[derive(Debug)]
pub(super) struct ServiceWatcher {
    pub record: ServiceRecord,
    /// The last time at which a report of another node arrived, or still stood.
    peer_report_ms: u64,
    /// The time at which this standby takes over. It is computed when the last report becomes stale.
    takeover_ms: Option<u64>,
    /// Set while this node checks the service.
    pub duty: Option<CheckDuty>,
}

/// The state that this node keeps while it is responsible for checking a service, as its owner or as a standby that has
/// taken over: the breaker, the last report, and the work that the monitor must still start.
#[derive(Debug)]
pub(super) struct CheckDuty {
    /// The scheduler does not know this duty yet. A check that ends meanwhile belongs to an earlier duty.
    pub is_new: bool,
    /// The next check must run at once, and the scheduler does not know it yet.
    pub is_urgent: bool,
    /// The recovery command must run, and has not started yet.
    pub wants_recovery: bool,
    /// The events for the next report.
    pub events: Vec<ServiceEvent>,
    /// The last report of this duty that needed a write.
    published: Option<HealthReport>,
    /// The time of the last check that had a report.
    reported_ms: u64,
    /// The earliest time at which this node may check early, to replace a report that a client has overwritten.
    repair_ms: u64,
    breaker: Breaker,
    health: Health,
    has_passed: bool,
    /// The first report of this duty announces a takeover.
    takes_over: bool,
}

impl ServiceWatcher {
    pub fn new(record: ServiceRecord, now: Now) -> Self {
        Self { record, peer_report_ms: now.mono_ms(), takeover_ms: None, duty: None }
    }

    /// Reads the changed document. A standby stops checking when a node with a better rank reports.
    pub fn update(&mut self, record: ServiceRecord, me: &str, now: Now) {
        if record.spec != self.record.spec {
            return *self = Self::new(record, now);
        }
        let own_rank = self.duty.as_ref().filter(|_| !record.spec.is_owner(me)).map(|it| record.rank(me, it.health));
        for (node, (report, _)) in &record.reports {
            if node == me || self.record.reports.get(node).is_some_and(|(known, _)| known == report) {
                continue;
            }
            self.peer_report_ms = now.mono_ms();
            self.takeover_ms = None;
            if own_rank.is_some_and(|own| record.rank(node, report.health) < own) {
                self.duty = None;
            }
        }
        self.record = record;
        self.repair_report(me, now);
    }

    /// Begins to check the service if this node is its owner, or if this standby's takeover is due.
    pub fn begin_if_due(&mut self, replica: &Replica, now: Now) {
        let config = replica.config();
        self.follow_standing(replica, now);
        let is_owner = self.record.spec.is_owner(&config.name);
        if self.duty.is_some() || !is_owner && !self.is_takeover_due(replica, now) {
            return;
        }
        let shown = self.record.effective_report();
        let mut breaker = shown.map(|(_, report, _)| report.breaker).unwrap_or_default();
        if !config.hooks.planted(Mutant::FailuresAddedUp) {
            breaker.reset_counts();
        }
        self.duty = Some(CheckDuty {
            is_new: true,
            is_urgent: false,
            wants_recovery: false,
            events: Vec::new(),
            published: None,
            reported_ms: now.mono_ms(),
            repair_ms: 0,
            breaker,
            health: shown.map_or(Health::Unknown, |(_, report, _)| report.health),
            has_passed: config.hooks.planted(Mutant::StandbyTrusted),
            takes_over: shown.map_or(!is_owner, |(node, _, _)| node != config.name),
        });
    }

    /// Treats each standing report of another node like a heartbeat that keeps arriving while its writer is live.
    fn follow_standing(&mut self, replica: &Replica, now: Now) {
        let record = &self.record;
        let me = &replica.config().name;
        let own_rank = self.duty.as_ref().filter(|_| !record.spec.is_owner(me)).map(|it| record.rank(me, it.health));
        for (node, (writer, _)) in record.standing.iter().filter(|(node, _)| *node != me) {
            let Some(off_work_ms) = replica.membership().not_live_for_ms(writer, now) else { continue };
            if now.mono_ms().saturating_sub(off_work_ms) > self.peer_report_ms {
                self.peer_report_ms = now.mono_ms() - off_work_ms;
                self.takeover_ms = None;
            }
            let rank = record.reports.get(node).map(|(report, _)| record.rank(node, report.health));
            if off_work_ms == 0 && own_rank.zip(rank).is_some_and(|(own, other)| other < own) {
                self.duty = None;
            }
        }
    }

    /// True if the report of this node stands, although no check has confirmed it lately.
    pub fn must_retract(&self, replica: &Replica, now: Now) -> bool {
        let is_confirmed = |duty: &CheckDuty| now.mono_ms() < duty.reported_ms + self.record.spec.stale_after_ms();
        !self.duty.as_ref().is_some_and(is_confirmed) && self.record.own_standing_report(replica).is_some()
    }

    /// The next time at which this node may have to take over, or to retract its report.
    pub fn due_ms(&self) -> u64 {
        let since_ms = self.duty.as_ref().map_or(self.peer_report_ms, |duty| duty.reported_ms);
        self.takeover_ms.filter(|_| self.duty.is_none()).unwrap_or(since_ms + self.record.spec.stale_after_ms())
    }

    /// Applies the result of a check. Returns the report to publish, and the events.
    pub fn on_checked(
        &mut self,
        checked: CheckResult,
        replica: &Replica,
        now: Now,
    ) -> Option<(HealthReport, Vec<ServiceEvent>)> {
        let duty = self.duty.as_mut()?;
        let spec = &self.record.spec;
        let me = &replica.config().name;
        let CheckResult { answer, took_ms, was_recovering } = checked;
        let is_owner = spec.is_owner(me);
        let is_connected = || is_owner && spec.check.is_local() || replica.membership().has_quorum();
        let health = match answer.outcome {
            CheckOutcome::Passed => Health::Healthy,
            outcome if outcome.is_blocked() => Health::Blocked,
            _ if !is_owner && !duty.has_passed => Health::Unconfirmed,
            outcome if outcome.is_silence() && !is_connected() => Health::Unconfirmed,
            _ => Health::Failing,
        };
        let old_health = std::mem::replace(&mut duty.health, health);
        let old_state = duty.breaker.state;
        duty.has_passed |= health == Health::Healthy;
        match health {
            Health::Healthy => duty.breaker.on_pass(spec),
            Health::Failing => duty.breaker.on_failure(spec, was_recovering),
            _ => duty.breaker.reset_counts(),
        }
        let breaker = duty.breaker;
        let half_opens = old_state == BreakerState::Open && breaker.state == BreakerState::HalfOpen;
        duty.wants_recovery |= half_opens && spec.recovery_at(me).is_some();
        duty.wants_recovery &= health == Health::Failing;
        // This standby cannot check the service. It stays silent, so that the next standby takes over.
        if health == Health::Blocked && !is_owner {
            duty.takes_over = true;
            return None;
        }
        let event =
            |kind, answer, backoff_ms| ServiceEvent { kind, node: me.clone(), at_ms: now.wall_ms, answer, backoff_ms };
        if std::mem::take(&mut duty.takes_over) {
            duty.events.push(event(EventKind::TookOver, None, None));
        }
        duty.events.extend(health_event(old_health, health).map(|kind| event(kind, Some(answer), None)));
        let backoff_ms = (breaker.state == BreakerState::Open).then_some(breaker.wait_ms);
        duty.events.extend(breaker_event(old_state, breaker.state).map(|kind| event(kind, None, backoff_ms)));
        let report = HealthReport {
            n: 0,
            subject: subject_hash(spec),
            at_ms: now.wall_ms,
            took_ms,
            answer,
            health,
            breaker,
            is_new: !duty.has_passed && self.record.reports.values().all(|(report, _)| report.is_new),
            lacks_recovery: false,
            stands: false,
            streak_ms: 0,
        };
        duty.published = Some(report);
        duty.reported_ms = now.mono_ms();
        Some((report, std::mem::take(&mut duty.events)))
    }

    /// Call this after [`ServiceWatcher::on_checked`], with the report of this node that stands now.
    pub fn on_published(&mut self, standing: Option<HealthReport>) {
        self.duty.iter_mut().for_each(|duty| duty.published = standing.or(duty.published));
    }

    /// Checks at once if a write, an import or a restore has replaced the report of this node. This happens at most
    /// once per interval, so that two nodes with the same name do not trigger each other's checks endlessly.
    fn repair_report(&mut self, me: &str, now: Now) {
        let Some(duty) = self.duty.as_mut().filter(|duty| now.mono_ms() >= duty.repair_ms) else { return };
        let content = |it: &HealthReport| (it.at_ms, it.answer, it.health, it.breaker.state, it.breaker.failures);
        let stored = self.record.reports.get(me).map(|(report, _)| content(report));
        if duty.published.as_ref().is_some_and(|published| Some(content(published)) != stored) {
            duty.is_urgent = true;
            duty.repair_ms = now.mono_ms() + self.record.spec.interval_ms;
        }
    }

    fn is_takeover_due(&mut self, replica: &Replica, now: Now) -> bool {
        let spec = &self.record.spec;
        let service = self.record.address.id();
        let is_stale = now.mono_ms() >= self.peer_report_ms + spec.stale_after_ms();
        if !is_stale || replica.config().hooks.planted(Mutant::NeverTakenOver) {
            return false;
        }
        let takeover_ms = *self.takeover_ms.get_or_insert_with(|| {
            let Some(own) = precedence(spec, service, &replica.config().name) else { return u64::MAX };
            let members = replica.members().present_entries().map(|(_, member)| member);
            let places = members.filter_map(|member| precedence(spec, service, &member.name));
            self.peer_report_ms + spec.takeover_ms(places.filter(|place| (1..own).contains(place)).count())
        });
        // The reports of the owner may be on their way to this node.
        now.mono_ms() >= takeover_ms && replica.membership().is_up_to_date(now)
    }
}

pub(super) fn health_event(old: Health, new: Health) -> Option<EventKind> {
    match new {
        _ if new == old => None,
        Health::Healthy => Some(EventKind::Healthy),
        Health::Failing => Some(EventKind::Failing),
        Health::Unconfirmed => Some(EventKind::Unconfirmed),
        Health::Blocked => Some(EventKind::Blocked),
        Health::Unknown => None,
    }
}

pub(super) fn breaker_event(old: BreakerState, new: BreakerState) -> Option<EventKind> {
    match new {
        _ if new == old => None,
        BreakerState::Open if old == BreakerState::Closed => Some(EventKind::Opened),
        BreakerState::Open => Some(EventKind::Reopened),
        BreakerState::HalfOpen => Some(EventKind::HalfOpened),
        BreakerState::Closed => Some(EventKind::Closed),
    }
}

//! Removes a member from the cluster automatically once no voter has reached it for a long time. The member has then
//! *expired*, and nobody waits for it any more.
//!
//! Each voter counts the time during which it has a quorum while no voter reaches the member. Now and then, it records
//! the count in the member's document, so that a restart loses little of it. A side without a quorum counts nothing,
//! and so expires nobody.
//!
//! The member keeps its key. If it returns, it catches up, finds that it has expired, and announces itself again.
//! Meanwhile the stable clock (the ops that every member has on its disk) has advanced without it, which needs two
//! precautions:
//!
//! - A write does not depend on the creation of its document once that creation is stable, but the member may lack the
//!   creation. So the member gets no live batches until it has caught up.
//! - A session token leaves out stable writes, which the member may lack too. So each token names the write that
//!   recorded the latest expiry, and the member must catch up before it can satisfy the token.

use std::collections::{BTreeMap, BTreeSet};

use super::member::{self, ABSENT_MS, DepartureKind, Member};
use super::membership::MembershipContext;
use super::{Membership, MembershipView};
use crate::clock::NodeId;
use crate::document::{Address, Edit, Write};
use crate::engine::paxos::Voters;
use crate::engine::schemas::Schemas;
use crate::engine::vms::VmIndex;
use crate::engine::{Mutant, Now};

/// A voter records its count at this interval, or four times until the expiry if that is more often.
const RECORD_MS_MAX: u64 = 3_600_000;
/// Each voter waits this much longer than the one before it. So usually only one writes.
const STAGGER_MS: u64 = 1_000;
/// A longer pause between two counts means that this process was frozen.
const STEP_MS_MAX: u64 = 2_000;
/// The pause after a member could not expire, because each attempt reads all workers with VMs.
const AGAIN_MS: u64 = 10_000;
/// The number of documents in one write.
pub(super) const WRITTEN_AT_ONCE: usize = 64;

/// A voter's timers for the members that no voter can reach. A member expires when its timer reaches the member's own
/// timeout.
#[derive(Debug, Default)]
pub(super) struct AbsenceTimers {
    /// For how long each lost member has been absent, in ms. Empty unless this node is a voter with a quorum.
    counted: BTreeMap<NodeId, u64>,
    counted_at_ms: u64,
    not_before_ms: u64,
    /// The present members whose documents have a count.
    pub recorded: BTreeSet<NodeId>,
}

/// An update that a voter writes into the document of a member that is or was unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbsenceUpdate {
    /// The member has been unreachable for this long, in ms.
    Lasts(u64),
    /// The member is reachable again, so its recorded absence is removed.
    Ended,
    /// The member has been unreachable for too long, and expires.
    Expired,
}

impl Membership {
    /// Call this with each round of heartbeats.
    pub fn count_absences(&mut self, cx: &MembershipContext<'_>) {
        let view = self.view(cx);
        let now_ms = cx.now.mono_ms();
        let mut counted = BTreeMap::new();
        if !(self.unreachable.is_empty() && self.forget_timers.is_empty()) && judges_absences(view) {
            let step_ms = now_ms.saturating_sub(self.absences.counted_at_ms).min(STEP_MS_MAX);
            let step_ms = if view.is_up_to_date(cx.now) { step_ms } else { 0 };
            for node in self.unreachable.iter().filter(|node| view.voters_reach(node) == Some(false)) {
                let recorded_ms = self.members.get(node).map_or(0, |member| member.absent_ms);
                counted.insert(*node, self.absences.counted.get(node).map_or(0, |ms| ms + step_ms).max(recorded_ms));
            }
            self.forget_timers.counted_ms += step_ms;
        }
        self.absences.counted = counted;
        self.absences.counted_at_ms = now_ms;
    }

    /// Call this if some of the due updates could not be written. It delays the next attempt.
    pub fn delay_absences(&mut self, now: Now) {
        self.absences.not_before_ms = now.mono_ms() + AGAIN_MS;
    }
}

/// The absences that this node must record now.
pub(in crate::engine) fn updates_due(view: MembershipView<'_>, now: Now) -> Vec<(NodeId, AbsenceUpdate)> {
    let AbsenceTimers { counted, recorded, not_before_ms, .. } = &view.membership.absences;
    if counted.is_empty() && recorded.is_empty() {
        return Vec::new();
    }
    if now.mono_ms() < *not_before_ms || !may_record_absences(view, now) {
        return Vec::new();
    }
    let mut due = Vec::new();
    for node in recorded {
        if view.voters_reach(node) == Some(true) {
            due.push((*node, AbsenceUpdate::Ended));
        }
    }
    let voters = view.electorate.voters.map(Voters::nodes).unwrap_or_default();
    let turn_ms = turn_ms(&voters, view.own.id.node);
    for (node, counted_ms) in counted {
        let Some(member) = view.members().get(node) else { continue };
        if member.left || view.voters_reach(node) == Some(true) {
            continue;
        }
        let waited_ms = counted_ms.saturating_sub(turn_ms);
        // A voter does not expire until it has lost its vote.
        if waited_ms >= member.expiry.after_ms && !voters.contains(node) {
            due.push((*node, AbsenceUpdate::Expired));
        } else if is_record_due(member, waited_ms) {
            due.push((*node, AbsenceUpdate::Lasts(*counted_ms)));
        }
    }
    due
}

/// True if the count in the document of a member that has been absent for `waited_ms` must be raised.
fn is_record_due(member: &Member, waited_ms: u64) -> bool {
    let after_ms = member.expiry.after_ms;
    let interval_ms = (after_ms / 4).min(RECORD_MS_MAX);
    // The record that reaches the timeout is the last one, so a member that cannot expire causes no further writes.
    let next_ms = member.absent_ms.saturating_add(interval_ms).min(after_ms);
    member.absent_ms < next_ms && waited_ms >= next_ms
}

/// How much longer than the first voter this one waits before it writes. See [`STAGGER_MS`].
pub(super) fn turn_ms(voters: &BTreeSet<NodeId>, own: NodeId) -> u64 {
    STAGGER_MS * voters.range(..own).count() as u64
}

pub(super) fn may_record_absences(view: MembershipView<'_>, now: Now) -> bool {
    judges_absences(view) && view.is_up_to_date(now)
}

fn judges_absences(view: MembershipView<'_>) -> bool {
    let has_quorum = || view.has_quorum() || view.config.planted(Mutant::ExpiredByMinority);
    view.electorate.is_local_voter() && view.is_member() && has_quorum()
}

/// The writes for some of these absences. Also returns true if a member stays because a VM may still run on it.
pub(in crate::engine) fn plan(
    due: &[(NodeId, AbsenceUpdate)],
    membership: MembershipView<'_>,
    schemas: &Schemas,
    vms: &VmIndex,
) -> (Vec<(Address, Write)>, bool) {
    let any_expires = due.iter().any(|(_, absence)| *absence == AbsenceUpdate::Expired);
    let hosts = if any_expires { vms.hosts(membership.state, schemas) } else { BTreeSet::new() };
    let (stays, written): (Vec<_>, Vec<_>) = due.iter().partition(|(node, absence)| {
        *absence == AbsenceUpdate::Expired && membership.members().get(node).is_some_and(|it| hosts.contains(&it.name))
    });
    let write = |(node, absence): (NodeId, AbsenceUpdate)| {
        let edits = match absence {
            AbsenceUpdate::Lasts(ms) => vec![Edit::Set { field: ABSENT_MS.into(), value: ms.into() }],
            AbsenceUpdate::Ended => vec![Edit::Unset { field: ABSENT_MS.into() }],
            AbsenceUpdate::Expired => DepartureKind::Expired.edits(),
        };
        Some((member::address(node).ok()?, Write::Edits(edits)))
    };
    (written.into_iter().take(WRITTEN_AT_ONCE).filter_map(write).collect(), !stays.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::session::SessionToken;
    use crate::engine::test_cluster::TestCluster;

    const AFTER_MS: u64 = 40_000;

    /// Three voters, and the member 3, which is cut off.
    fn with_lost_member() -> TestCluster {
        let mut world = TestCluster::new(3);
        world.run(20_000);
        let lost = world.join_as("lost");
        world.nodes[lost].replica.config.expiry.after_ms = AFTER_MS;
        world.announce(lost);
        world.settle();
        world.partition(&[3], &[0, 1, 2]);
        world
    }

    fn has_expired(world: &TestCluster) -> bool {
        world.replica(0).members().has_expired(&world.id(3))
    }

    #[test]
    fn only_time_with_a_quorum_counts_and_a_restart_keeps_most_of_it() {
        let mut world = with_lost_member();
        world.run(AFTER_MS * 2 / 3);
        world.partition(&[0], &[1, 2]);
        world.partition(&[1], &[2]);
        world.run(2 * AFTER_MS);
        assert!(!has_expired(&world));
        world.heal();
        world.partition(&[3], &[0, 1, 2]);
        (0..3).for_each(|node| world.restart(node, None));
        world.run(AFTER_MS / 4);
        assert!(!has_expired(&world));
        world.run(AFTER_MS / 2);
        assert!(has_expired(&world) && world.replica(0).membership().unreachable().is_empty());
        assert_eq!(world.replica(3).members().present_len(), 4);
    }

    #[test]
    fn a_return_starts_the_count_again() {
        let mut world = with_lost_member();
        world.run(AFTER_MS * 3 / 4);
        world.heal();
        world.run(5_000);
        world.partition(&[3], &[0, 1, 2]);
        world.run(AFTER_MS * 3 / 4);
        assert!(!has_expired(&world));
    }

    #[test]
    fn a_member_stays_while_a_vm_may_run_on_it() {
        let mut world = with_lost_member();
        world.edit(0, "vms/web", Edit::Add { field: "running_on".into(), value: json!("lost") });
        world.run(2 * AFTER_MS);
        assert!(!has_expired(&world));
        world.edit(0, "vms/web", Edit::Remove { field: "running_on".into(), value: json!("lost") });
        world.run(2 * AGAIN_MS);
        assert!(has_expired(&world));
    }

    #[test]
    fn an_expired_member_does_not_satisfy_a_token_of_stable_writes() {
        let mut world = with_lost_member();
        world.run(2 * AFTER_MS);
        world.edit(0, "notes/a", Edit::Set { field: "n".into(), value: json!(1) });
        world.run(60_000);
        let writer = world.replica(0);
        let stable = world.replica(0).membership().stable_clock();
        assert_eq!(stable.get(writer.state().replica_table().slot(&writer.id()).unwrap()), writer.own_seq());
        let mut shortened = SessionToken::of_write(writer.id().key(), writer.own_seq());
        writer.sessions().shorten_token(&mut shortened, &stable);
        for token in [shortened, writer.sessions().token_of_all(&stable)] {
            assert_eq!([1, 3].map(|node| world.replica(node).sessions().satisfies(&token)), [true, false]);
        }
    }
}

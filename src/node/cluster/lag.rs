//! Measures replication lag: finds out which writes each member lacks, from the vector clocks that the members have
//! reported to this node.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use folkmoot_contract::{CatchUpView, Lag, MemberLag, OwnLag};
use folkmoot_core::clock::{Clock, NodeId, ReplicaTable};
use folkmoot_core::engine::members::forgetting::ForgottenNodes;
use folkmoot_core::engine::{Now, Replica};

#[cfg(doc)]
use crate::Cluster;
use crate::cluster::handle::MembershipHandle;
use crate::cluster::membership::{is_unlinked, member_state_name};

/// A member that lacks a write of this age is behind, in ms. Until then, the write may be on its way to the disk.
const BEHIND_MS: u64 = 3_000;

/// The number of writes that a vector clock covers, in total and for each node that wrote them. The report on
/// replication lag keeps these sums between calls, so an update visits only the replicas that have changed.
#[derive(Debug, Default)]
pub(crate) struct WriteTotals {
    clock: Clock,
    all: u64,
    by_node: BTreeMap<NodeId, u64>,
    last_mark: u64,
}

impl WriteTotals {
    fn update(&mut self, clock: &Clock, table: &ReplicaTable, marks: &ForgottenNodes) {
        for (slot, new, old) in clock.differences(&self.clock) {
            let node = table.id(slot).node;
            let of_node = marks.mark_of(&node).is_none().then(|| self.by_node.entry(node).or_default());
            for total in of_node.into_iter().chain([&mut self.all]) {
                *total = *total - old + new;
            }
        }
        if std::mem::replace(&mut self.last_mark, marks.last_mark()) != marks.last_mark() {
            self.by_node.retain(|node, _| marks.mark_of(node).is_none());
        }
        self.clock.clone_from(clock);
    }
}

impl MembershipHandle {
    /// See [`Cluster::lag`].
    pub fn lag(&self) -> Lag {
        let not_ready = self.readiness();
        let replica = self.node.inner.replica.read();
        let members: Vec<_> = replica.members().present_entries().collect();
        let newest = joined_clock(&replica, self.node.id());
        // Each start of a node creates a replica. So several replicas can share the column of one member.
        let table = replica.state().replica_table();
        let column_of = |slot| members.binary_search_by_key(&table.id(slot).node, |&(id, _)| *id).ok();
        let is_away = |id: &NodeId| matches!(member_state_name(&replica, id), "suspect" | "down");
        let is_cut_off = Vec::from_iter(members.iter().map(|(id, _)| is_away(id)));
        // Returns the writes after a member's clock: for each member, and for all former members together. An old
        // report says nothing about the writes that came later.
        let after = |id: &NodeId, clock: &Clock, reported_ms: Option<u64>| {
            let is_member_away = is_away(id);
            let mut counts = vec![0_u64; members.len()];
            let mut of_former = 0;
            for (slot, seq) in newest.above(clock) {
                // Two members that this node cannot reach may well reach each other.
                if is_member_away && column_of(slot).is_none_or(|column| is_cut_off[column]) {
                    continue;
                }
                let seq = reported_ms.map_or(seq, |at_ms| replica.arrival_times().seq_at(slot, at_ms));
                let count = column_of(slot).map_or(&mut of_former, |column| &mut counts[column]);
                *count = u64::saturating_add(*count, seq.saturating_sub(clock.get(slot)));
            }
            (counts, of_former)
        };
        let mut totals = self.state.lag_totals.lock();
        totals.update(&newest, table, replica.members().forgotten());
        let written = members.iter().map(|(id, _)| totals.by_node.get(*id).copied().unwrap_or(0));
        let voters = replica.consensus().voters();
        let now = self.node.now();
        let rows = members.iter().zip(written).map(|(&(id, member), written)| {
            let mut clock = clock_of(&replica, self.node.id(), id).cloned();
            // A member's writes can arrive before its next report. But it has everything that its process wrote.
            let own = replica.peers().get(id).and_then(|peer| table.slot(peer.replica.as_ref()?));
            if let (Some(clock), Some(own)) = (&mut clock, own) {
                clock.raise(own, newest.get(own));
            }
            let clock = clock.as_ref();
            let at_ms = replica.peers().get(id).map_or(now.mono_ms(), |peer| peer.durable_at_ms(now));
            let (lacks, of_former) =
                clock.map(|it| after(id, it, Some(at_ms).filter(|ms| *ms < now.mono_ms()))).unzip();
            let lacks_of_former = of_former.unwrap_or(0);
            let old = |slot| at_ms.checked_sub(BEHIND_MS).map_or(0, |ms| replica.arrival_times().seq_at(slot, ms));
            let is_behind = |clock: &Clock| match *id == self.node.id() {
                true => lacks_old_writes(&replica, now),
                false => newest.above(clock).any(|(slot, _)| clock.get(slot) < old(slot)),
            };
            MemberLag {
                node: id.to_string(),
                name: member.name.clone(),
                state: member_state_name(&replica, id).to_owned(),
                is_self: *id == self.node.id(),
                addresses: member.addresses.clone(),
                region: member.region.clone(),
                version: member.software.trim_start_matches("folkmoot/").to_owned(),
                voter: voters.is_some_and(|voters| voters.set.iter().any(|voter| voter.node == *id)),
                last_contact_ms: if *id == self.node.id() { Some(0) } else { last_contact_ms(&replica, id, now) },
                written,
                missing: lacks.as_ref().map(|lacks| lacks.iter().copied().fold(lacks_of_former, u64::saturating_add)),
                behind: clock.is_some_and(is_behind),
                lacks,
                lacks_of_former,
            }
        });
        let catch_up = catch_up_view(&replica, now);
        Lag { writes: totals.all, writers: (0..members.len()).collect(), members: rows.collect(), not_ready, catch_up }
    }

    /// See [`Cluster::own_lag`].
    pub fn own_lag(&self) -> OwnLag {
        let replica = self.node.inner.replica.read();
        let clock = replica.state().clock();
        let newest = joined_clock(&replica, self.node.id());
        OwnLag {
            behind_ms: replica.membership().lag_ms(self.node.now()),
            missing_writes: newest.above(clock).map(|(slot, seq)| seq - clock.get(slot)).fold(0, u64::saturating_add),
            unreachable_members: replica.membership().unreachable().len() as u64,
        }
    }

    /// See [`Cluster::lag_of_writers`].
    pub fn lag_of_writers(&self, writers_max: usize) -> Lag {
        let mut lag = self.lag();
        // The choice ignores writes in transit. Otherwise the columns would change all the time.
        let troubled = || lag.members.iter().filter(|member| member.behind || member.state != "alive");
        let missed = |column: usize| {
            troubled().filter_map(|member| Some(member.lacks.as_ref()?[column])).fold(0, u64::saturating_add)
        };
        let mut writers = lag.writers.clone();
        writers.sort_by_cached_key(|&column| (Reverse(missed(column)), lag.members[column].name.clone()));
        writers.truncate(writers_max);
        for lacks in lag.members.iter_mut().filter_map(|member| member.lacks.as_mut()) {
            *lacks = writers.iter().map(|&column| lacks[column]).collect();
        }
        Lag { writers, ..lag }
    }
}

/// The progress of this node's running catch-up.
pub(crate) fn catch_up_view(replica: &Replica, now: Now) -> Option<CatchUpView> {
    let progress = replica.sync().puller().progress(now)?;
    let percent = |(joined, all): (u64, u64)| (100 * joined).checked_div(all).unwrap_or(100) as u8;
    Some(CatchUpView {
        from: progress.peer.and_then(|peer| replica.peers().get(&peer)).map(|peer| peer.name.clone()),
        received_bytes: progress.received_bytes,
        left_bytes: progress.left_bytes,
        left_ms: progress.left_ms,
        applied_percent: progress.joined_cells.map(percent),
    })
}

/// True if this node lacks writes that a member has reported long ago.
fn lacks_old_writes(replica: &Replica, now: Now) -> bool {
    replica.peers().iter().filter(|(id, _)| replica.members().is_present(id)).any(|(_, peer)| {
        let awaited = peer.established().and_then(|link| link.syncing.as_ref());
        let (since_ms, clock) = awaited.map_or((peer.reported_ms, &peer.durable), |(at_ms, clock)| (*at_ms, clock));
        now.mono_ms() >= since_ms + BEHIND_MS && !replica.state().clock().covers_all(clock)
    })
}

/// The time since a member was last heard from, directly or according to the voters. The report of the voters counts
/// only without a link, because it depends on the clocks of two hosts.
fn last_contact_ms(replica: &Replica, id: &NodeId, now: Now) -> Option<u64> {
    let direct = replica.peers().get(id).map(|peer| now.mono_ms().saturating_sub(peer.last_message_ms));
    let reported_at = Some(replica.clock_reports().reported_until(id).ms()).filter(|ms| *ms > 0);
    let reported = reported_at.map(|ms| now.wall_ms.saturating_sub(ms));
    if replica.membership().wants_link(id) { direct.or(reported) } else { direct.into_iter().chain(reported).min() }
}

/// The time of the last word from a member, in ms since 1970. `None` if this process knows of none.
pub(crate) fn silent_since_ms(replica: &Replica, id: &NodeId, now: Now) -> Option<u64> {
    let peer = replica.peers().get(id).filter(|peer| peer.replica.is_some());
    let direct = peer.map(|peer| now.wall_ms.saturating_sub(now.mono_ms().saturating_sub(peer.last_message_ms)));
    let reported = replica.clock_reports().reported_until(id).ms();
    direct.max(Some(reported).filter(|ms| *ms > 0 && replica.members().is_present(id)))
}

/// The writes that a member has, as far as the node `own` knows.
fn clock_of<'r>(replica: &'r Replica, own: NodeId, id: &NodeId) -> Option<&'r Clock> {
    if *id == own {
        return Some(replica.state().clock());
    }
    replica.peers().get(id).map(|peer| &peer.durable).filter(|clock| !clock.is_empty() && !is_unlinked(replica, id))
}

/// The writes that at least one member has.
fn joined_clock(replica: &Replica, own: NodeId) -> Clock {
    let mut newest = replica.state().clock().clone();
    replica.members().present().filter_map(|id| clock_of(replica, own, &id)).for_each(|clock| newest.join(clock));
    newest
}

//! Tells whether the work of this node is *delivered*, so that its host may be switched off or wiped.
//!
//! A write is delivered when a majority of the voters has it on disk, and at least one other permanent member has. This
//! node counts toward the majority if it votes. Then a voter that is off holds nothing up, and any majority that goes on
//! without this node still includes a copy.
//!
//! Nothing is stored for this. The clock has a row for each start of the node, and each peer reports its durable clock.

use std::time::{Duration, Instant};

use folkmoot_contract::base::error::Error;
use folkmoot_contract::base::session::{Entry, SessionToken};
use folkmoot_contract::{Delivery, DeliveryObstacle};
use folkmoot_core::clock::{Clock, NodeId, ReplicaId, Slot};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::Voters;
use folkmoot_fleet::tasks::{ATTEMPTS, COLLECTION, Tasks};

use super::handle::MembershipHandle;
use super::leave::{is_alive, lasting_members};
use crate::runtime::names::sorted_member_names;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Peers report their disks only with a heartbeat, or when they are asked. So even a question without a wait allows
/// them this long, or a healthy node would deny the write of a moment ago.
const REPORT_TIME: Duration = Duration::from_secs(2);

/// The kind of an obstacle, and its explanation.
type Obstacle = (DeliveryObstacle, String);

/// What is missing at one moment.
struct Missing {
    /// The last write of each replica that has undelivered ones.
    rest: SessionToken,
    writes: u64,
}

impl MembershipHandle {
    /// See [`Cluster::delivery`](crate::Cluster::delivery).
    pub async fn delivery(
        &self,
        session: &SessionToken,
        rest: Option<SessionToken>,
        wait: Duration,
    ) -> Result<Delivery, Error> {
        let inner = &self.node.inner;
        let start = Instant::now();
        // The writes are chosen only once, because other programs may never stop writing.
        let mut awaited = rest.filter(|rest| rest.dropped().is_none());
        loop {
            let outside_state = self.writes_outside_state();
            if awaited.is_none() && outside_state.is_none() {
                awaited = Some(self.acknowledged_writes(session)?);
            }
            let missing = find_missing(&*inner.replica.read_intact()?, awaited.iter().flat_map(SessionToken::writes));
            awaited = awaited.map(|_| missing.rest.clone());
            let obstacle = match outside_state {
                Some(cause) => Some((DeliveryObstacle::Blocked, cause)),
                None if missing.writes == 0 && self.unsettled_reports(session) == 0 => None,
                None => Some(self.explain(&missing)),
            };
            let limit = match obstacle {
                None | Some((DeliveryObstacle::Alone, _)) => Duration::ZERO,
                Some((DeliveryObstacle::CutOff, _)) => wait,
                Some(_) => wait.max(REPORT_TIME),
            };
            if start.elapsed() >= limit || inner.is_stopping() {
                let reports = if obstacle.is_some() { self.unsettled_reports(session) } else { 0 };
                return Ok(Delivery {
                    delivered: obstacle.is_none(),
                    node: inner.name.clone(),
                    writes: missing.writes,
                    reports,
                    detail: describe(&inner.name, missing.writes, reports, obstacle.as_ref()),
                    rest: awaited.filter(|_| obstacle.is_some()).map(|rest| rest.to_string()),
                    obstacle: obstacle.map(|(kind, _)| kind),
                });
            }
            inner.with_replica(|replica, now| {
                let clock = clock_of(replica, &missing.rest);
                replica.request_durable_reports(&clock, now);
            })?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Says why this host may have acknowledged writes that the node's clock does not show.
    fn writes_outside_state(&self) -> Option<String> {
        if self.node.lacks_data().is_some() {
            return Some("the node does not have the data of its cluster yet".to_owned());
        }
        if self.node.inner.replica.read().has_waiting_salvage() {
            return Some("writes from its damaged store wait for those of another member".to_owned());
        }
        let advice =
            "this host may have writes from before the cluster forgot it: see `folkmoot members resend --help`";
        self.may_have_unsent().then(|| advice.to_owned())
    }

    /// The writes of all starts of this node, and those that the session has made at any node.
    fn acknowledged_writes(&self, session: &SessionToken) -> Result<SessionToken, Error> {
        let replica = self.node.inner.replica.read_intact()?;
        let table = replica.state().replica_table();
        // An op depends on all that its node had. So the values on which a write has relied count only until the next.
        let (own_seq, relied_on) = self.node.inner.relied_on.lock().clone();
        let mut clock = if own_seq == replica.own_seq() { relied_on } else { Clock::new() };
        for (slot, _) in table.iter().filter(|(_, id)| id.node == replica.id().node) {
            clock.raise(slot, replica.state().clock().get(slot));
        }
        let mut writes = SessionToken::default();
        writes.add(clock.iter().map(|(slot, seq)| Entry { key: table.id(slot).key(), seq, is_own: true }));
        writes.add(session.writes().filter(|entry| entry.is_own).copied());
        Ok(writes)
    }

    /// Counts the tasks with an unsettled report that this node has taken, or another node at which the session has
    /// written. The `host` of an attempt cannot tell that, because a worker may report at another node.
    fn unsettled_reports(&self, session: &SessionToken) -> u64 {
        let ids = Tasks::on(self.node.clone()).with_index(|index| index.awaiting_settlement());
        let has_report = |id: &&String| {
            let replica = self.node.inner.replica.read();
            let table = replica.state().replica_table();
            let is_ours = |writer: &ReplicaId| {
                let has_written = |entry: &Entry| entry.is_own && entry.key == writer.key();
                writer.node == replica.id().node || session.writes().any(has_written)
            };
            let Some(task) = replica.state().document(&format!("{COLLECTION}/{id}")) else { return false };
            let mut entries = task.cells_of(ATTEMPTS).flat_map(|cell| cell.live_entries());
            entries.any(|entry| is_ours(table.id(entry.dot.slot())))
        };
        ids.iter().filter(has_report).count() as u64
    }

    fn explain(&self, missing: &Missing) -> Obstacle {
        let troubles = self.readiness();
        let replica = self.node.inner.replica.read();
        let lasting = lasting_members(&replica);
        if lasting.is_empty() {
            return (DeliveryObstacle::Alone, "the cluster has no other permanent member with a disk".to_owned());
        }
        if !troubles.is_empty() {
            return (DeliveryObstacle::Blocked, troubles.join(", and "));
        }
        let clock = clock_of(&replica, &missing.rest);
        if clock.iter().any(|(slot, seq)| replica.fences().barring_state(slot, seq).is_some()) {
            let cause = "a fence keeps the writes out: see `folkmoot members replica ls`";
            return (DeliveryObstacle::Blocked, cause.to_owned());
        }
        if replica.sessions().missing_replica_count(&missing.rest) > 0 {
            let cause = "this node lacks writes that were made at another node, or that a crash has lost";
            return (DeliveryObstacle::Elsewhere, cause.to_owned());
        }
        if !replica.membership().has_quorum() {
            let (reached, voters) = replica.membership().voters_reached();
            let mut cause = format!("the node reaches only {reached} of {voters} voters");
            if replica.peers().iter().all(|(_, peer)| peer.durable.is_empty()) {
                cause += ". It has heard no member since its start, so they may have most of these writes";
            }
            return (DeliveryObstacle::CutOff, cause);
        }
        if !lasting.iter().any(|member| is_alive(&replica, member)) {
            return (DeliveryObstacle::CutOff, "the node reaches no other permanent member".to_owned());
        }
        let voters = replica.consensus().voters().map(Voters::nodes).unwrap_or_default();
        let lacks = |voter: &NodeId| !durable_at(&replica, voter).is_some_and(|durable| durable.covers_all(&clock));
        let cause = match sorted_member_names(&replica, voters.into_iter().filter(lacks)).join(", ") {
            _ if missing.writes == 0 => "the voters have the reports, and are settling them".to_owned(),
            names if names.is_empty() => "the writes are on their way".to_owned(),
            names => format!("the writes are on their way to {names}"),
        };
        (DeliveryObstacle::InProgress, cause)
    }
}

fn find_missing<'a>(replica: &Replica, awaited: impl Iterator<Item = &'a Entry>) -> Missing {
    let lasting = Vec::from_iter(lasting_members(replica).iter().filter_map(|member| durable_at(replica, member)));
    let mut missing = Missing { rest: SessionToken::default(), writes: 0 };
    for entry in awaited {
        let slot = replica.state().replica_table().slot_of_key(entry.key);
        let delivered = slot.map_or(0, |slot| delivered_seq(replica, &lasting, slot));
        if delivered < entry.seq {
            missing.rest.entries.push(*entry);
            missing.writes = missing.writes.saturating_add(entry.seq - delivered);
        }
    }
    missing
}

/// The last op of a replica that a majority of the voters has saved, and also one of the `lasting` disks.
fn delivered_seq(replica: &Replica, lasting: &[&Clock], slot: Slot) -> u64 {
    let Some(voters) = replica.consensus().voters() else { return 0 };
    let seq_at = |node: &NodeId| durable_at(replica, node).map_or(0, |durable| durable.get(slot));
    let candidates = voters.set.iter().chain(voters.next.iter().flatten()).map(|voter| seq_at(&voter.node));
    let at_majority = candidates.filter(|seq| voters.is_quorum(|voter| seq_at(&voter.node) >= *seq)).max();
    let at_other = lasting.iter().map(|durable| durable.get(slot)).max();
    at_majority.min(at_other).unwrap_or(0)
}

/// The ops that a member has on its disk, as far as this node knows. The disk of a former member may be gone.
fn durable_at<'a>(replica: &'a Replica, node: &NodeId) -> Option<&'a Clock> {
    if *node == replica.id().node {
        return Some(replica.disk().durable());
    }
    replica.peers().get(node).filter(|_| !replica.members().has_left(node)).map(|peer| &peer.durable)
}

/// Leaves out the replicas that this node does not know.
fn clock_of(replica: &Replica, writes: &SessionToken) -> Clock {
    let table = replica.state().replica_table();
    writes.writes().filter_map(|entry| Some((table.slot_of_key(entry.key)?, entry.seq))).collect()
}

fn describe(node: &str, writes: u64, reports: u64, obstacle: Option<&Obstacle>) -> String {
    let Some((_, cause)) = obstacle else { return format!("the work of {node} is delivered") };
    let mut counts = Vec::new();
    for (count, noun) in [(writes, "unconfirmed write"), (reports, "unsettled report")] {
        match count {
            0 => {}
            1 => counts.push(format!("1 {noun}")),
            _ => counts.push(format!("{count} {noun}s")),
        }
    }
    let counts = if counts.is_empty() { String::new() } else { format!(" ({})", counts.join(", ")) };
    format!("the work of {node} is not delivered{counts}: {cause}")
}

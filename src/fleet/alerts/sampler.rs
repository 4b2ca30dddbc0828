//! Inspects the replica for the problems that the built-in alerts report, such as a lost quorum, replication lag or
//! clock skew. One inspection is a *sample*, and it reads no document.

use std::collections::BTreeMap;

use folkmoot_core::clock::{NodeId, ReplicaId};
use folkmoot_core::engine::incident::{Incident, NodeIdText, ReplicaIdText};
use folkmoot_core::engine::members::gate::FEATURE_LEVEL;
use folkmoot_core::engine::members::peer::Peer;
use folkmoot_core::engine::paxos::QuorumError;
use folkmoot_core::engine::{Liveness, Now, Replica};
use serde_json::{Value as Json, json};

use super::evaluator::Condition;
use super::lag::LagTracker;

/// The lag of a member still counts for this long after its link has ended, in ms. A slow member loses its link again
/// and again, and that must not hide its lag. After a longer gap, `partition` fires.
const LINK_GAP_MS: u64 = 10_000;
/// The maximum number of members that a text names.
const NAMES_MAX: usize = 8;
const REPLACE: &str =
    "If the host is lost for good, add a new host with the same name and the join string that `folkmoot invite` prints";
const RECOVER: &str = "If a majority of the voters is lost for good, read `folkmoot members recover --help`";

/// What the [`Sampler`] needs to know about a node but cannot read from the replica: the state of its disk, its
/// checkpoints and its cluster key.
#[derive(Clone, Debug, Default)]
pub struct HostFacts {
    /// The reason why the disk takes no writes.
    pub storage_trouble: Option<String>,
    /// `None` if the node writes no checkpoints on a schedule.
    pub checkpoint: Option<CheckpointAge>,
    /// True if this node has an old cluster key.
    pub is_locked_out: bool,
    /// The members that have an old cluster key.
    pub missed_rotation: Vec<NodeId>,
}

/// The age of the node's last checkpoint, and the interval at which checkpoints are due. An alert uses them to tell
/// whether the next one is overdue.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointAge {
    /// The time since the last verified checkpoint had the current state. Without one, the time since the start.
    pub age_ms: u64,
    /// The configured interval, in milliseconds.
    pub every_ms: u64,
}

/// The result of one inspection of a node by the [`Sampler`]: the problems that it has now, and the worst replication
/// lag and clock skew among its peers.
#[derive(Clone, Debug, Default)]
pub struct AlertSample {
    /// What is wrong at this moment.
    pub conditions: Vec<Condition>,
    /// The highest lag of a connected member.
    pub lag_ms: u64,
    /// The highest time by which the clock of a connected member is ahead.
    pub clock_ahead_ms: u64,
}

/// Inspects a replica about once a second, and returns the problems ([`Condition`]s) that the built-in alerts report.
/// It remembers enough between two samples to measure replication lag, and to tell new incidents from old ones.
#[derive(Debug, Default)]
pub struct Sampler {
    lag_tracker: LagTracker,
    /// The times of the first and the last sample in which each member was connected, in ms.
    connected_ms: BTreeMap<NodeId, (u64, u64)>,
    /// The time of the first sample since which the node has been catching up after a start or a freeze, in ms.
    waking_since_ms: Option<u64>,
    /// The replica's incidents at the last sample.
    seen: Vec<(u64, Incident)>,
}

impl Sampler {
    /// Call it about once a second, and pass all conditions to the evaluator. An event is in only one sample.
    pub fn sample(&mut self, replica: &Replica, host: &HostFacts, now: Now) -> AlertSample {
        let mut sample = AlertSample { conditions: self.incidents(replica), ..AlertSample::default() };
        // A node with an old key reaches nobody. The advice for lost voters would make it split the cluster.
        if !host.is_locked_out {
            let conditions = [partition(replica), quorum(replica), not_joined(replica)].into_iter().flatten();
            sample.conditions.extend(conditions.chain(lost_voters(replica, host)));
        }
        sample.conditions.extend(outdated_members(replica));
        self.measure_lag(replica, &mut sample, now);
        sample.conditions.extend(self.own_lag(replica, now));
        measure_clocks(replica, &mut sample, now);
        let backlog = backlog(replica);
        let stale = host.checkpoint.map(stale_checkpoint);
        sample.conditions.extend([storage(replica, host), salvage(replica), backlog, stale].into_iter().flatten());
        sample
    }

    /// The replica keeps most incidents until it stops. Only a new or lasting incident is a condition.
    fn incidents(&mut self, replica: &Replica) -> Vec<Condition> {
        let seen = std::mem::replace(&mut self.seen, replica.incidents().cloned().collect());
        let id = |text: &ReplicaIdText| text.0.parse::<ReplicaId>().ok();
        let runs =
            |id: &ReplicaId| *id == replica.id() || connected(replica).any(|(_, peer)| peer.replica == Some(*id));
        let host = |peer: &NodeIdText| peer.0.parse().map_or_else(|_| peer.0.clone(), |node| name_of(replica, &node));
        let condition = |raised: &(u64, Incident)| {
            let incident = &raised.1;
            let is_new = !seen.contains(raised);
            let (subject, holds) = match incident {
                // `measure_clocks` reports these. It also works while nobody writes.
                Incident::Skewed { .. } | Incident::ClockBehind { .. } => return None,
                Incident::RolledBack { replica: of, .. }
                | Incident::SetBack { replica: of, .. }
                | Incident::Cloned { replica: of } => (of.0.clone(), is_new),
                Incident::Forked { replica: of, .. } | Incident::Forged { replica: of, .. } => (
                    of.0.clone(),
                    is_new
                        || id(of).is_some_and(|id| {
                            replica
                                .state()
                                .replica_table()
                                .slot(&id)
                                .is_some_and(|slot| replica.fences().is_frozen(slot))
                                && runs(&id)
                        }),
                ),
                Incident::Fenced { replica: of, .. } => (of.0.clone(), true),
                Incident::Discarded { replica: of, .. } => (of.0.clone(), id(of).is_some_and(|id| runs(&id))),
                Incident::Diverged { peer } | Incident::Mended { peer, by_majority: true, .. } => (host(peer), is_new),
                // A later, harmless repair must not hide this one.
                Incident::Mended { peer, .. } => (format!("{} (no majority)", host(peer)), is_new),
            };
            let mut condition = holds.then(|| of_incident(incident, subject))?;
            // People know a member by its name. The details keep the id.
            if let Incident::Diverged { peer } | Incident::Mended { peer, .. } = incident {
                condition.text = condition.text.replace(&peer.0, &host(peer));
            }
            Some(condition)
        };
        replica.incidents().filter_map(condition).collect()
    }

    /// A node that lags shows no later write that depends on the missing ones, so its own users must be told.
    fn own_lag(&mut self, replica: &Replica, now: Now) -> Option<Condition> {
        let synced_ms = replica.membership().synced_until(now).map(Now::mono_ms);
        self.waking_since_ms = self.waking_since_ms.or(Some(now.mono_ms())).filter(|_| synced_ms.is_none());
        let lag_ms = now.mono_ms().saturating_sub(synced_ms.or(self.waking_since_ms)?);
        // Peers that answer rarely make the time old too.
        let lacks_writes = connected(replica).any(|(_, peer)| !replica.state().clock().covers_all(&peer.durable));
        if lag_ms < 1_000 || !lacks_writes || !replica.membership().has_data() {
            return None;
        }
        let host = replica.config().name.clone();
        let seconds = lag_ms / 1_000;
        let text = format!(
            "this node lacks writes that other members had {seconds} s ago. Until they arrive, it shows no later write \
             that depends on them, such as the revocation of a token"
        );
        let condition = with(Condition::new("lag", text), json!({ "host": host }));
        Some(Condition { subject: host, value: Some(lag_ms as f64 / 1e3), ..condition })
    }

    fn measure_lag(&mut self, replica: &Replica, sample: &mut AlertSample, now: Now) {
        for (node, _) in connected(replica) {
            self.connected_ms.entry(*node).or_insert((now.mono_ms(), 0)).1 = now.mono_ms();
        }
        self.connected_ms.retain(|_, (_, at_ms)| now.mono_ms().saturating_sub(*at_ms) < LINK_GAP_MS);
        let members: Vec<_> =
            self.connected_ms.keys().filter_map(|node| Some((node, replica.peers().get(node)?))).collect();
        self.lag_tracker.advance(
            replica.disk().durable(),
            members.iter().map(|(_, peer)| &peer.durable),
            now.mono_ms(),
        );
        for (node, peer) in members {
            let lag_ms = self.lag_tracker.lag_ms(&peer.durable, peer.durable_at_ms(now));
            sample.lag_ms = sample.lag_ms.max(lag_ms);
            // A member that has just connected does not count as slow. On a quiet link, which has only occasional
            // probes, the clock that the member reported during its catch-up stays unchanged for a long time.
            let lag_ms = lag_ms.min(peer.durable_at_ms(now).saturating_sub(self.connected_ms[node].0));
            if lag_ms >= 1_000 {
                let host = name_of(replica, node);
                let seconds = lag_ms / 1_000;
                let text = format!("the disk of {host} lacks writes that this node had {seconds} s ago");
                let condition = with(Condition::new("lag", text), json!({ "host": host }));
                sample.conditions.push(Condition { subject: host, value: Some(lag_ms as f64 / 1e3), ..condition });
            }
        }
    }
}

/// The members that have sent a heartbeat on their current link, and are not down.
fn connected(replica: &Replica) -> impl Iterator<Item = (&NodeId, &Peer)> {
    let peers = replica.peers().iter().filter(|(node, _)| replica.members().is_present(node));
    peers.filter(|(_, peer)| peer.liveness != Liveness::Down && peer.established().is_some_and(|link| link.contacted))
}

fn partition(replica: &Replica) -> Option<Condition> {
    let lost = replica.membership().unreachable().iter().filter(|node| !replica.members().is_ephemeral(node));
    let mut hosts: Vec<String> = lost.map(|node| name_of(replica, node)).collect();
    let count = Some(hosts.len()).filter(|count| *count > 0)?;
    hosts.sort();
    hosts.truncate(NAMES_MAX);
    let more = if count > NAMES_MAX { format!(" and {} more", count - NAMES_MAX) } else { String::new() };
    let text = format!(
        "this node cannot reach {}{more}. The network is split, or these members are down. See \
         `folkmoot members peers`",
        hosts.join(", ")
    );
    Some(Condition { value: Some(count as f64), ..with(Condition::new("partition", text), json!({ "hosts": hosts })) })
}

fn quorum(replica: &Replica) -> Option<Condition> {
    match replica.membership().check_quorum() {
        Err(QuorumError::NoQuorum { reached, voters }) => {
            let text = format!(
                "this node reaches {reached} of {voters} voters, so it grants no locks or VMs, and only offline \
                 tasks. Start the other voters, or repair the network. {RECOVER}"
            );
            Some(with(Condition::new("no_quorum", text), json!({ "reached": reached, "voters": voters })))
        }
        Err(QuorumError::LostVote) => Some(Condition::new(
            "not_voting",
            "this node is no longer a voter, because its disk was restored, copied or replaced. It reaches no other \
             voter. If none comes back, read `folkmoot members recover --help`",
        )),
        _ => None,
    }
}

fn not_joined(replica: &Replica) -> Option<Condition> {
    let text = "this node has not received the data of its cluster yet. `folkmoot status` shows what it waits for";
    (replica.cluster().is_none() || !replica.membership().has_data()).then(|| Condition::new("not_joined", text))
}

fn lost_voters(replica: &Replica, facts: &HostFacts) -> impl Iterator<Item = Condition> {
    let (reached, voters) = replica.membership().voters_reached();
    replica.consensus().down_voters().keys().filter(|node| replica.membership().liveness(node) == Liveness::Down).map(
        move |node| {
            let host = name_of(replica, node);
            let needed = voters / 2 + 1;
            let advice = if replica.membership().has_quorum() { REPLACE } else { RECOVER };
            let old_key = match facts.missed_rotation.contains(node) {
                true => "It has missed a rotation of the key, so it needs a new join string. ",
                false => "",
            };
            let text = format!(
                "voter {host} is unreachable. This node reaches {reached} of {voters} voters. \
                 A decision needs {needed}. {old_key}{advice}"
            );
            let details = json!({ "host": host, "reached": reached, "voters": voters });
            Condition { subject: host, ..with(Condition::new("voter_lost", text), details) }
        },
    )
}

/// One condition for each member with an outdated version. A member that seems to be down counts too, because a refused
/// one looks the same.
fn outdated_members(replica: &Replica) -> impl Iterator<Item = Condition> {
    let is_open = replica.members().is_gate_open(FEATURE_LEVEL);
    replica.members().outdated().filter(move |_| is_open).map(|node| {
        let host = name_of(replica, &node);
        let text = format!(
            "{host} has an older version, which the cluster refuses because the gate is open for a newer one. Upgrade \
             Folkmoot on {host}, and it returns with its writes"
        );
        let details = json!({ "host": host });
        Condition { subject: host, ..with(Condition::new("outdated_member", text), details) }
    })
}

fn measure_clocks(replica: &Replica, sample: &mut AlertSample, now: Now) {
    for (node, peer) in connected(replica) {
        let ahead_ms = replica.clock_reports().clock_ahead_ms(node);
        sample.clock_ahead_ms = sample.clock_ahead_ms.max(ahead_ms);
        if let Some(id) = peer.replica.filter(|_| ahead_ms > replica.config().max_clock_skew_ms) {
            let host = name_of(replica, node);
            let incident = Incident::Skewed { host: host.clone(), replica: (&id).into(), ahead_ms };
            sample.conditions.push(of_incident(&incident, host));
        }
    }
    if let Some(behind_ms) = replica.clock_behind_ms(now) {
        let incident = Incident::ClockBehind { host: replica.config().name.clone(), behind_ms };
        sample.conditions.push(of_incident(&incident, String::new()));
    }
}

fn backlog(replica: &Replica) -> Option<Condition> {
    let count = replica.conflicts().undecided_len();
    let text = match count {
        0 => return None,
        1 => "1 conflict waits for a decision. See `folkmoot conflicts ls`".to_owned(),
        _ => format!("{count} conflicts wait for a decision. See `folkmoot conflicts ls`"),
    };
    Some(Condition { value: Some(count as f64), ..Condition::new("conflict_backlog", text) })
}

fn storage(replica: &Replica, host: &HostFacts) -> Option<Condition> {
    let failed = replica.disk().has_storage_failed().then_some("a write to the disk failed");
    let cause = host.storage_trouble.as_deref().or(failed)?;
    Some(Condition::new("storage_failed", format!("this node cannot store writes: {cause}")))
}

fn salvage(replica: &Replica) -> Option<Condition> {
    let text = "some writes of this node are only in its directory store.damaged-<time>, so keep that directory. They \
                depend on writes that this node lacks. Start the members that are away. If the alert stays, see \"The \
                store is damaged\" in docs/cluster/operate.md";
    replica.has_waiting_salvage().then(|| Condition::new("writes_waiting", text))
}

fn stale_checkpoint(CheckpointAge { age_ms, every_ms }: CheckpointAge) -> Condition {
    let text = format!(
        "this node has written no checkpoint for {} s, but should write one every {} s. Run `folkmoot checkpoint \
         create` to see the cause",
        age_ms / 1_000,
        every_ms as f64 / 1e3
    );
    Condition { value: Some(age_ms as f64 / every_ms.max(1) as f64), ..Condition::new("checkpoint_stale", text) }
}

fn of_incident(incident: &Incident, subject: String) -> Condition {
    Condition { subject, ..with(Condition::new(incident.kind(), incident.to_string()), json!(incident)) }
}

fn with(mut condition: Condition, details: Json) -> Condition {
    if let Json::Object(details) = details {
        condition.details = details.into_iter().filter(|(key, _)| key != "kind").collect();
    }
    condition
}

fn name_of(replica: &Replica, node: &NodeId) -> String {
    replica.members().get(node).map_or_else(|| node.to_string(), |member| member.name.clone())
}

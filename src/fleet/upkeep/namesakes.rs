//! The background task that evicts an unreachable member with the same name as this node, so that a replacement host
//! can take the place of a lost one without an operator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::{Liveness, Now, Replica};

use super::waiting::{tick, until_members};
use super::{StateFile, UpkeepHost};
use crate::members::evict;

const EVERY: Duration = Duration::from_secs(2);
const CHECKS_BEFORE_EVICTION: u32 = 5;
/// A voter takes a few seconds to notice that a host is lost. So without a link to the other member, this node believes
/// only after so many checks in a row that both are alive.
const CHECKS_BEFORE_BELIEF: u32 = 6;

/// Evicts a dead member with the same name as this node. This node takes its place. The member must be unreachable for
/// about ten seconds, so that a restart or a short partition evicts nobody. A member that this node has met alive is
/// another host with the same name, so only an operator may evict it.
pub(super) async fn replace_namesakes<H: UpkeepHost>(host: H) {
    let name = host.read_replica(|replica| replica.config().name.clone());
    let stored = host.load(StateFile::Namesakes).unwrap_or_default();
    let mut seen_alive: BTreeSet<NodeId> =
        String::from_utf8_lossy(&stored).lines().filter_map(|id| id.parse().ok()).collect();
    // For each namesake, the number of checks in a row that have found it alive, or unreachable.
    let mut alive_for = BTreeMap::<NodeId, u32>::new();
    let mut dead_for = BTreeMap::<NodeId, u32>::new();
    let has_namesake = |replica: &Replica| namesakes(replica).next().is_some();
    loop {
        if !host.read_replica(has_namesake) {
            alive_for.clear();
            dead_for.clear();
            until_members(&host, has_namesake).await;
        }
        let alive = host.read_replica(live_namesakes);
        alive_for.retain(|member, _| alive.contains(member));
        for other in alive {
            let looks = alive_for.entry(other).or_default();
            *looks = looks.saturating_add(1);
            let is_linked = host.read_replica(|replica| replica.membership().link_liveness(&other) == Liveness::Alive);
            let is_certain = is_linked || *looks >= CHECKS_BEFORE_BELIEF;
            if !is_certain || !seen_alive.insert(other) {
                continue;
            }
            tracing::warn!(%other, "another live member has the name of this node: give one of them another name");
            let text: String = seen_alive.iter().map(|id| id.to_string() + "\n").collect();
            if let Err(error) = host.save(StateFile::Namesakes, text.into_bytes()).await {
                tracing::error!(error, "cannot write `namesakes`: after a restart, this node may replace that member");
            }
        }
        let dead = host.read_replica(|replica| unreachable_namesakes(replica, host.now()));
        dead_for.retain(|member, _| dead.contains(member));
        for old in dead {
            let looks = dead_for.entry(old).or_default();
            *looks += 1;
            if *looks == CHECKS_BEFORE_EVICTION && seen_alive.contains(&old) {
                tracing::warn!(%old, "the other member with this name is unreachable; this node does not replace it");
            }
            // Nobody waits for an ephemeral member, and this node must not pass for it.
            let is_early =
                *looks < CHECKS_BEFORE_EVICTION && !host.read_replica(|replica| replica.members().is_ephemeral(&old));
            if is_early || seen_alive.contains(&old) {
                continue;
            }
            match evict(&host, old, &name).await {
                Ok(()) => tracing::warn!(%old, "this node replaces a lost member of the same name"),
                Err(error) => tracing::debug!(%old, %error, "cannot evict the lost member of the same name yet"),
            }
        }
        tick(&host, EVERY).await;
    }
}

fn namesakes(replica: &Replica) -> impl Iterator<Item = NodeId> {
    let same = replica.members().present_entries().filter(|(_, member)| member.name == replica.config().name);
    same.map(|(id, _)| *id).filter(|id| *id != replica.id().node)
}

fn live_namesakes(replica: &Replica) -> Vec<NodeId> {
    let is_member = replica.members().is_present(&replica.id().node);
    namesakes(replica).filter(|id| is_member && replica.membership().liveness(id) == Liveness::Alive).collect()
}

fn unreachable_namesakes(replica: &Replica, now: Now) -> Vec<NodeId> {
    let membership = replica.membership();
    namesakes(replica).filter(|id| membership.unreachable().contains(id) && membership.is_up_to_date(now)).collect()
}

//! Lets a new host take the place of a lost member with the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::Replica;

use super::membership::shared_names;
use crate::cluster::handle::Members;
use crate::store::durable;

/// A file in the data directory. It lists the ids of other members that this node has seen alive under its own name.
const SEEN_FILE: &str = "namesakes";

/// Evicts a dead member with the same name as this node. This node takes its place. The member must be unreachable for
/// about ten seconds, so that a restart or a short partition evicts nobody. A member that this node has met alive is
/// another host with the same name, so only an operator may evict it.
pub(crate) async fn replace_namesakes(members: Members, data_dir: Option<PathBuf>) {
    const EVERY: Duration = Duration::from_secs(2);
    const LOOKS: u32 = 5;
    let node = &members.node;
    let mut due = tokio::time::interval(EVERY);
    let mut seen: BTreeMap<NodeId, u32> = BTreeMap::new();
    let path = data_dir.map(|dir| dir.join(SEEN_FILE));
    let stored = path.as_ref().and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default();
    let mut seen_alive: BTreeSet<NodeId> = stored.lines().filter_map(|line| line.parse().ok()).collect();
    while node.tick(&mut due).await {
        if !has_namesake(&node.inner.replica.read()) {
            seen.clear();
            if !node.inner.until_members(has_namesake).await {
                return;
            }
            due.reset();
        }
        for other in members.live_namesakes() {
            if !seen_alive.insert(other) {
                continue;
            }
            if let Some(path) = &path {
                save(path, &seen_alive).await;
            }
            tracing::warn!(%other, "another live member has the name of this node: give one of them another name");
        }
        let dead = members.unreachable_namesakes();
        seen.retain(|member, _| dead.contains(member));
        for old in dead {
            let looks = seen.entry(old).or_default();
            *looks += 1;
            if *looks == LOOKS && seen_alive.contains(&old) {
                tracing::warn!(%old, "the other member with this name is unreachable; this node does not replace it");
            }
            // Nobody waits for an ephemeral member, and this node must not pass for it.
            let is_early = *looks < LOOKS && !node.inner.replica.read().members().is_ephemeral(&old);
            if is_early || seen_alive.contains(&old) {
                continue;
            }
            match members.evict(old, &node.inner.name).await {
                Ok(()) => tracing::warn!(%old, "this node replaces a lost member of the same name"),
                Err(error) => tracing::debug!(%old, %error, "cannot evict the lost member of the same name yet"),
            }
        }
    }
}

fn has_namesake(replica: &Replica) -> bool {
    replica.members().current().any(|(id, member)| member.name == replica.config().name && *id != replica.id().node)
}

async fn save(path: &Path, seen_alive: &BTreeSet<NodeId>) {
    let (path, text) = (path.to_owned(), seen_alive.iter().map(|id| id.to_string() + "\n").collect::<String>());
    let saved = tokio::task::spawn_blocking(move || durable::write_file(&path, text.as_bytes(), 0o600)).await;
    if let Ok(Err(error)) = saved {
        tracing::error!(%error, "cannot write `{SEEN_FILE}`: after a restart, this node may replace that member");
    }
}

impl Members {
    fn live_namesakes(&self) -> Vec<NodeId> {
        let replica = self.node.inner.replica.read();
        let mut all = shared_names(&replica).remove(self.node.inner.name.as_str()).unwrap_or_default();
        all.retain(|id| *id != self.node.id());
        all
    }

    fn unreachable_namesakes(&self) -> Vec<NodeId> {
        let replica = self.node.inner.replica.read();
        if !replica.membership().is_up_to_date(self.node.now()) {
            return Vec::new();
        }
        let is_namesake =
            |id: &&NodeId| replica.members().get(id).is_some_and(|member| *member.name == *self.node.inner.name);
        replica.membership().unreachable().iter().filter(is_namesake).copied().collect()
    }
}

//! Detects a second cluster that was created by accident: a member lost its data directory, had no address to join, and
//! so created a new cluster beside its old one.
//!
//! Such a host cannot know that it was a member, but the other members do. They send an [`AddressClaim`] to the
//! addresses of the members that they cannot reach, which says "our cluster has a member with this name". Anybody can
//! forge a claim. So a claim stops only a node that has just created its cluster and has the name of that member. At an
//! older cluster of one node, it only raises an alert.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::alerts::Condition;
use futures::future::join_all;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::sync::watch;

use crate::cluster::handle::MembershipHandle;
use crate::data::DataNode;
use crate::net::{self, AddressClaim};
use crate::runtime::startup::RunError;
use crate::runtime::supervisor::TaskLifetime;
use crate::store::durable;

/// The interval between two claims for one address. It is also the time limit for sending a claim.
const CLAIM_EVERY: Duration = Duration::from_millis(500);
/// The maximum number of claims for one member in one interval. Each needs a file descriptor.
const ADDRESSES_MAX: usize = 16;
/// A new cluster that other hosts can reach decides nothing for this long. Each member sends two claims in this time.
const DECISION_DELAY: Duration = CLAIM_EVERY.saturating_mul(2);
/// A claim stops a node only if its cluster is younger than this. After a boot, the network may need this long to
/// start. With a longer time, a stranger could stop a node that is in use.
const NEW_CLUSTER_AGE_MAX: Duration = Duration::from_secs(60);
/// The alert ends this long after the last claim.
const ALERT_MS: u64 = 10_000;
/// A file in the data directory of a node that a claim has stopped. It has the address of the host that sent the claim.
const MARKER: &str = "second-cluster";

/// This advice must never tell the user to delete data. The directory may have the only copy of some writes, and the
/// claim may be forged.
const ADVICE: &str = "If this host belongs to that cluster, check the setting data_dir, and that its disk is mounted. \
                      If the old data is lost, move the data directory away, and join again: run `folkmoot invite` in \
                      that cluster, write the output into a file, and name this file in the setting join_file";

/// The evidence that this node has created a second cluster by accident: the last [`AddressClaim`] with which another
/// cluster looked for one of its members at this address, and whether the node must exit because of a claim.
#[derive(Debug, Default)]
pub(crate) struct SecondClusterEvidence {
    /// The sender of the last claim, and its arrival in monotonic time.
    last: Mutex<Option<(IpAddr, u64)>>,
    /// Becomes true after a claim has stopped this node, and the marker is written.
    may_exit: watch::Sender<bool>,
}

impl MembershipHandle {
    /// Returns when a claim has stopped this node.
    pub(super) async fn stopped_by_claim(&self) -> RunError {
        let _ = self.state.second_cluster.may_exit.subscribe().wait_for(|may_exit| *may_exit).await;
        RunError::Denied(self.node.inner.quorum_requests.stop_reason.get().cloned().unwrap_or_default())
    }

    pub fn second_cluster_condition(&self, now: Now) -> Option<Condition> {
        let (host, _) =
            (*self.state.second_cluster.last.lock()).filter(|(_, at_ms)| now.mono_ms() < at_ms + ALERT_MS)?;
        let text = format!(
            "another cluster, with a node at {host}, looks for one of its members at the address of this node. \
             {ADVICE}. That cluster does not get the documents of this node, so first save them with `folkmoot \
             export`. If this host does not belong to that cluster, evict the member there, or stop that cluster"
        );
        Some(Condition::new("second_cluster", text))
    }
}

/// Fails if a claim has stopped the node of this directory. After a restart, its cluster would no longer count as new.
pub(crate) fn check_marker(data_dir: &Path) -> Result<(), RunError> {
    let marker = data_dir.join(MARKER);
    match std::fs::read_to_string(&marker) {
        Ok(host) => Err(RunError::Denied(reason(&host, Some(&marker)))),
        Err(_) => Ok(()),
    }
}

fn reason(host: &str, marker: Option<&Path>) -> String {
    let way_out = marker.map_or("give this node another name".to_owned(), |path| format!("delete {}", path.display()));
    format!(
        "this node has created a second cluster, so it stops. Another cluster, with a node at {host}, has a member \
         with the name and the address of this node. {ADVICE}. If you want a separate cluster, {way_out}"
    )
}

impl MembershipHandle {
    /// Starts to send and receive claims. `is_new` is true if this start has created an empty cluster. `store_dir` is
    /// the data directory, unless the store is in memory.
    pub(crate) fn watch_for_second_cluster(&self, is_new: bool, listen: &[String], store_dir: Option<PathBuf>) {
        let Some(net) = &self.node.inner.io.net else { return };
        // Ignore ports that the system chose. Such a port equals the port of a lost member only by chance.
        let fixed = || listen.iter().filter(|address| is_new && net::has_fixed_port(address));
        if fixed().any(|address| net::is_exposed(address)) {
            self.node.inner.quorum_requests.decides_from.get_or_init(|| Instant::now() + DECISION_DELAY);
        }
        let young_until = Instant::now() + if fixed().next().is_some() { NEW_CLUSTER_AGE_MAX } else { Duration::ZERO };
        let receive = receive_claims(self.clone(), net.subscribe_claims(), young_until, store_dir);
        self.node.supervisor().spawn("incoming claims", TaskLifetime::UntilDone, receive);
        self.node.supervisor().spawn("outgoing claims", TaskLifetime::UntilNodeStops, send_claims(self.node.clone()));
    }
}

async fn send_claims(node: DataNode) {
    let mut due = tokio::time::interval(CLAIM_EVERY);
    let has_lost = |replica: &Replica| lost_members(replica).next().is_some();
    while node.inner.wait_for_members(has_lost).await && node.tick(&mut due).await {
        let claims = claims(&node.inner.replica.read());
        // Most claims fail, because the host is down.
        let _ = tokio::time::timeout(CLAIM_EVERY, join_all(claims.into_iter().map(|(claim, to)| claim.send(to)))).await;
    }
}

/// The unreachable permanent members to which this node sends claims. These are only its neighbours, because in a large
/// cluster the claims of a member's neighbours are enough.
fn lost_members(replica: &Replica) -> impl Iterator<Item = &NodeId> {
    let is_sought = |id: &&NodeId| replica.membership().wants_link(id) && !replica.members().is_ephemeral(id);
    replica.membership().unreachable().iter().filter(is_sought)
}

/// The claims for the member that was lost last, and for one other. After a power cut, every node misses all its
/// neighbours. Claims for all of them would keep them from accepting their links.
fn claims(replica: &Replica) -> Vec<(AddressClaim, SocketAddr)> {
    let Some(cluster) = replica.cluster() else { return Vec::new() };
    let mut lost = Vec::from_iter(lost_members(replica));
    lost.shuffle(&mut rand::rng());
    let latest = (0..lost.len()).max_by_key(|at| replica.peers().get(lost[*at]).map(|peer| peer.last_message_ms));
    let latest = latest.map(|at| lost.swap_remove(at));
    let mut claims = Vec::new();
    for member in latest.into_iter().chain(lost.pop()).filter_map(|id| replica.members().get(id)) {
        let claim = AddressClaim::new(cluster, &member.name);
        claims.extend(
            AddressClaim::target_sockets(&member.addresses).into_iter().take(ADDRESSES_MAX).map(|to| (claim, to)),
        );
    }
    claims
}

async fn receive_claims(
    members: MembershipHandle,
    mut claims: watch::Receiver<net::LatestClaim>,
    young_until: Instant,
    store_dir: Option<PathBuf>,
) {
    let node = &members.node;
    let inner = &members.node.inner;
    loop {
        let is_foreign = |(claim, _): &(AddressClaim, IpAddr)| {
            let replica = inner.replica.read();
            inner.is_only_member(&replica) && replica.cluster().is_some_and(|own| !claim.is_from(own))
        };
        let newest = *claims.borrow_and_update();
        if let Some((claim, host)) = newest.filter(is_foreign) {
            *members.state.second_cluster.last.lock() = Some((host, inner.now().mono_ms()));
            if claim.is_for(&inner.name) && Instant::now() < young_until {
                return stop(&members, host.to_string(), store_dir.map(|dir| dir.join(MARKER))).await;
            }
        }
        tokio::select! {
            Ok(()) = claims.changed() => {}
            () = node.stopping() => return,
        }
    }
}

async fn stop(members: &MembershipHandle, host: String, marker: Option<PathBuf>) {
    let inner = &members.node.inner;
    inner.quorum_requests.stop_reason.get_or_init(|| reason(&host, marker.as_deref()));
    inner.notify_progress();
    if let Some(marker) = marker {
        let written = tokio::task::spawn_blocking(move || durable::write_file(&marker, host.as_bytes(), 0o600)).await;
        if let Ok(Err(error)) = written {
            tracing::error!(%error, "cannot write `{MARKER}`: after a restart, this node serves its second cluster");
        }
    }
    members.state.second_cluster.may_exit.send_replace(true);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;
    use crate::cluster::lock::RawLock;

    /// A new node that other hosts can reach, as if its port were fixed.
    async fn new_node() -> (Node, SocketAddr) {
        let node = Node::builder().name("ash").listen("/ip4/127.0.0.1/tcp/0").start().await.unwrap();
        node.monitor().members.watch_for_second_cluster(true, &["/ip4/0.0.0.0/tcp/7118".to_owned()], None);
        let socket = AddressClaim::target_sockets(&node.listen_addresses())[0];
        (node, socket)
    }

    #[tokio::test]
    async fn a_new_cluster_grants_no_lock_before_the_claims_had_time_to_arrive() {
        let lock = async |node: &Node| {
            RawLock::of(node.data(), "l").acquire("holder", NEW_CLUSTER_AGE_MAX, Duration::ZERO).await
        };
        let started = Instant::now();
        let (node, socket) = new_node().await;
        let own = node.data().inner.replica.read().cluster().unwrap();
        AddressClaim::new(own, "ash").send(socket).await.unwrap();
        lock(&node).await.unwrap();
        assert!(started.elapsed() >= DECISION_DELAY);
        node.shutdown().await.unwrap();

        let (node, socket) = new_node().await;
        AddressClaim::new(own, "ash").send(socket).await.unwrap();
        let error = tokio::time::timeout(NEW_CLUSTER_AGE_MAX, node.cluster().refused()).await.unwrap();
        assert_eq!(node.readiness(), [error.to_string()]);
        assert!(lock(&node).await.unwrap_err().to_string().contains("no quorum"));
        node.shutdown().await.unwrap();
    }
}

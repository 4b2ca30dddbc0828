//! Prepares a read of the past. It waits for the writes of the reachable members and for the local disk, and then opens
//! a view of the archive, which stores past ops. A node that keeps no history gets the view from a peer.

use std::time::Duration;

use folkmoot_core::clock::HybridTime;
use folkmoot_core::engine::{Liveness, Replica};
use folkmoot_core::history::archive::{ArchiveError, ArchiveView, Selection};
use folkmoot_fleet::Host;
use folkmoot_fleet::arrival::has_ops_of_reachable_members;
use tokio::sync::oneshot;

use super::History;
use crate::runtime::archive::{ArchiveHandle, HistoryThreadRequest};
use crate::runtime::names::sorted_member_names;
use crate::runtime::replica_lock::block_in_place;

/// The maximum time that a read waits for the disk, and then for missing ops.
const READ_WAIT: Duration = Duration::from_secs(2);
/// The maximum time that [`History::horizon`] waits for a node that has just started to catch up.
const START_WAIT: Duration = Duration::from_secs(5);

impl History {
    /// Asks the reachable members, and returns how far before this call the writes of all members are complete at this
    /// node. A program that deletes unused data must measure ages at that time, because a later use may still arrive.
    /// `None` if the node has not heard of some member since its start.
    pub async fn horizon(&self) -> Option<Duration> {
        let inner = &self.node.inner;
        let asked_ms = self.node.inner.now().wall_ms;
        inner.wait_until(START_WAIT, || inner.replica.read().membership().synced_until(inner.now()).is_some()).await;
        self.catch_up_with_members(HybridTime::end_of_ms(asked_ms), READ_WAIT).await;
        let replica = inner.replica.read_intact().ok()?;
        let others = replica.members().present().filter(|member| *member != inner.id.node);
        let heard_ms =
            others.map(|member| replica.clock_reports().reported_until(&member).ms()).fold(asked_ms, u64::min);
        (heard_ms > 0 && replica.membership().has_data()).then(|| Duration::from_millis(asked_ms - heard_ms))
    }

    /// Starts the history with the present state. After a restore, no peer has the ops that led to this state.
    pub(crate) async fn begin_from_current_state(&self) {
        let inner = &self.node.inner;
        let archive = &self.node.inner.io.history.archive;
        let Ok(snapshot) = inner.replica.read_intact().map(|replica| replica.base_snapshot()) else { return };
        let snapshot = block_in_place(|| snapshot.finish());
        // If the new cluster has written nothing yet, the latest stamp is that of the checkpoint. The history must not
        // begin there, because it lacks the writes between the checkpoint and the loss of the old cluster.
        let now_ms = inner.now().wall_ms;
        let at = snapshot.latest.clamp(HybridTime::end_of_ms(now_ms.saturating_sub(1)), HybridTime::end_of_ms(now_ms));
        let is_committed = || inner.replica.read().disk().durable().covers_all(&snapshot.live.clock);
        let _ = inner.wait_durable(is_committed, READ_WAIT).await;
        if archive.keeps_history() && is_committed() {
            let _ = block_in_place(|| archive.add_restored_base(snapshot, at))
                .inspect_err(|error| tracing::warn!(%error, "cannot begin the history; trying again later"));
        }
    }

    /// A view of the history that includes all writes so far. Read only the selected documents from it. A node without
    /// history looks for a peer whose history reaches back to `from`.
    pub(crate) async fn view(&self, selection: &Selection, from: HybridTime) -> Result<ArchiveView, ArchiveError> {
        let inner = &self.node.inner;
        let ArchiveHandle { archive, requests, .. } = &self.node.inner.io.history;
        let clock = inner.replica.read().state().clock().clone();
        let _ = inner.with_replica(Replica::commit_now);
        let _ = inner.wait_durable(|| inner.replica.read().disk().durable().covers_all(&clock), READ_WAIT).await;
        if !archive.keeps_history() {
            let (answer, answered) = oneshot::channel();
            let _ = requests.try_send(HistoryThreadRequest::Query(selection.clone(), from, answer));
            let view = answered.await.ok().and_then(Result::ok);
            return view.map(|view| *view).ok_or_else(|| unavailable(&inner.replica.read()));
        }
        // If the disk has not taken some writes, they count as missing.
        let mut live = inner.replica.read().live_state_info();
        live.clock.join(&clock);
        let view = block_in_place(|| archive.view(live.clone()))?;
        if view.complete_from().is_some_and(|from| from <= view.retained_from()) {
            return Ok(view);
        }
        let (reader, fetched) = oneshot::channel();
        let _ = requests.try_send(HistoryThreadRequest::Fetch(from, reader));
        let _ = tokio::time::timeout(READ_WAIT, fetched).await;
        block_in_place(|| archive.view(live))
    }

    /// What this node's own history has now. It waits for nothing.
    pub(super) fn local_view(&self) -> Option<ArchiveView> {
        let archive = &self.node.inner.io.history.archive;
        let live = archive.keeps_history().then(|| self.node.inner.replica.read().live_state_info())?;
        block_in_place(|| archive.view(live)).ok()
    }

    /// Waits up to `wait` until this node has all ops of the reachable members with stamps up to `at`. Returns the
    /// names of the members that may have more such ops. If there are none, the past up to `at` is final.
    pub(crate) async fn catch_up_with_members(&self, at: HybridTime, wait: Duration) -> Vec<String> {
        self.wait_for_reachable_members(at, wait).await;
        let replica = self.node.inner.replica.read();
        sorted_member_names(&replica, replica.members_with_unknown_ops(at))
    }

    /// Waits like [`History::catch_up_with_members`]. Returns false if a reachable member may have more ops.
    pub(crate) async fn wait_for_reachable_members(&self, at: HybridTime, wait: Duration) -> bool {
        let inner = &self.node.inner;
        let is_done = || has_ops_of_reachable_members(&inner.replica.read(), at);
        if wait.is_zero() || is_done() {
            return is_done();
        }
        self.node.request_clock_reports(at);
        inner.wait_until(wait, is_done).await
    }
}

/// The error of a node without history names a permanent member, if possible one that is alive.
fn unavailable(replica: &Replica) -> ArchiveError {
    let others =
        replica.members().present_entries().filter(|(id, it)| **id != replica.id().node && !it.expiry.is_ephemeral);
    let best = others.min_by_key(|(id, _)| replica.membership().liveness(id) != Liveness::Alive);
    best.map_or(ArchiveError::Unavailable, |(_, member)| ArchiveError::KeptElsewhere(member.name.clone()))
}

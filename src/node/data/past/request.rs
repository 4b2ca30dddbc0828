//! Checks a request to restore documents to a past state, and starts the restore. The node first catches up with the
//! members that it can reach, because a restore writes the difference to the live state.

use folkmoot_contract::{RestoreReport, RestoreRequest};
use folkmoot_core::clock::{HybridTime, NodeId};
use folkmoot_core::document::view::exists;
use folkmoot_core::engine::Liveness;
use folkmoot_core::engine::members::member;
use folkmoot_core::history::archive::Selection;

use super::restore::RestoreRun;
use super::state::{DocumentIter, MEMBERS_WAIT, StateAtMoment, live_documents, parse_selection};
use super::{Moment, PastError};
use crate::runtime::names::sorted_member_names;
use crate::runtime::replica_lock::block_in_place;
use crate::{Error, History, WriteError};

/// The members whose latest writes this node could not get before a restore. They may be on the other side of a
/// partition, and run the same restore there, which would apply changes of texts twice.
#[derive(Default)]
pub(super) struct UnreachedMembers {
    pub names: Vec<String>,
    /// True if at least half of the permanent members are unreached. So at most one side of a partition gets `false`.
    /// Ephemeral members do not count, because many of them can end at once.
    pub is_half_or_more: bool,
}

impl History {
    /// Writes the past values of documents again, and deletes documents that were created since. The writes are on this
    /// node's disk when the call returns. Once it writes, the restore continues even if the caller drops the future.
    pub async fn restore(&self, request: &RestoreRequest) -> Result<RestoreReport, Error> {
        let selection = Selection { after: request.after.clone(), ..parse_selection(&request.documents)? };
        let moment = request.at.parse().map_err(PastError::Moment)?;
        let unreached = self.catch_up_with_live_members().await;
        let past = self.state_at(&selection, &moment).await?;
        block_in_place(|| self.check_restore(request, &selection, &past))?;
        if !request.force && request.after.is_none() && self.is_before_cluster(&selection, &past).await? {
            return Err(PastError::BeforeCluster(past.coverage).into());
        }
        let node = self.node.clone();
        let dry_run = request.dry_run;
        let force = request.force;
        let work = move || {
            let restore = RestoreRun { node, selection, state: &past, past: past.reader(), unreached, force };
            if dry_run { restore.preview() } else { restore.run() }
        };
        match tokio::task::spawn_blocking(work).await {
            Ok(report) => Ok(report?),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => Err(WriteError::ShuttingDown.into()),
        }
    }

    fn check_restore(
        &self,
        request: &RestoreRequest,
        selection: &Selection,
        past: &StateAtMoment,
    ) -> Result<(), PastError> {
        if !request.force && (past.coverage.future || past.has_gap) {
            return Err(PastError::Unreliable(past.coverage.clone()));
        }
        if request.after.is_some() {
            return Ok(());
        }
        let reader = past.reader();
        let finds = |selection: &Selection| -> Result<bool, PastError> {
            let live: DocumentIter<'_> = Box::new(live_documents(&self.node, selection).map(Ok));
            let mut both = live.chain(reader.documents(selection));
            Ok(both.find(|found| found.as_ref().map_or(true, |(_, it)| exists(it))).transpose()?.is_some())
        };
        if !finds(selection)? {
            return Err(PastError::NoDocument { documents: request.documents.clone(), at: past.coverage.at });
        }
        if !request.force && !selection.exact && finds(&Selection::document(&request.documents))? {
            return Err(PastError::Ambiguous(request.documents.clone()));
        }
        Ok(())
    }

    /// True if no document at all existed in this state, not even that of the first member. The coverage does not tell,
    /// because the history of a cluster counts as complete for all times before its start.
    async fn is_before_cluster(&self, selection: &Selection, past: &StateAtMoment) -> Result<bool, PastError> {
        let is_empty = |state: &StateAtMoment, selection: &Selection| {
            block_in_place(|| state.reader().documents(selection).next().transpose().map(|first| first.is_none()))
        };
        if !is_empty(past, selection)? {
            return Ok(false);
        }
        // The members settle nearly every case. A node without history would fetch all other documents from a peer.
        for wider in [Selection::prefix(&format!("{}/", member::COLLECTION)), Selection::default()] {
            let then = self.state_at(&wider, &Moment::At(past.coverage.at.0)).await?;
            if !then.coverage.complete || !is_empty(&then, &wider)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A restore writes the difference to the live state. So it needs the members' writes up to now.
    async fn catch_up_with_live_members(&self) -> UnreachedMembers {
        let now = HybridTime::end_of_ms(self.node.wall_ms());
        self.catch_up_with_members(now, MEMBERS_WAIT).await;
        let replica = self.node.inner.replica.read();
        // In a large cluster, most members are not neighbours, so they were not asked.
        let is_silent = |node: &_| {
            replica.membership().liveness(node) != Liveness::Alive
                || replica.peers().established_ids().any(|n| n == *node)
        };
        let silent: Vec<NodeId> = replica.members_with_unknown_ops(now).filter(is_silent).collect();
        let is_permanent = |node: &NodeId| !replica.members().is_ephemeral(node);
        let permanent = replica.members().present().filter(is_permanent).count();
        let is_half_or_more =
            !silent.is_empty() && 2 * silent.iter().copied().filter(is_permanent).count() >= permanent;
        UnreachedMembers { is_half_or_more, names: sorted_member_names(&replica, silent.into_iter()) }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::TestCluster;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_permanent_member_can_take_the_majority_from_a_restore() {
        for is_ephemeral in [true, false] {
            let started =
                TestCluster::start_with(2, |index, node| node.vote(index == 0).ephemeral(is_ephemeral && index == 1));
            let cluster = started.await.unwrap();
            let _cut = cluster.partition(&[&[&cluster.nodes()[1]]]);
            for (node, other, are_many) in [(0, "node-2", !is_ephemeral), (1, "node-1", true)] {
                let unreached = cluster.nodes()[node].history().catch_up_with_live_members().await;
                assert_eq!((unreached.names, unreached.is_half_or_more), (vec![other.to_owned()], are_many));
            }
        }
    }
}

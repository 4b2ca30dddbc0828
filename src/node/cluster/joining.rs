//! Waits until a node that joins has the data of its cluster.

use std::time::Duration;

use crate::cluster::handle::MembershipHandle;
use crate::runtime::startup::RunError;

impl MembershipHandle {
    /// See [`Node::ready`](crate::Node::ready).
    pub async fn ready(&self) -> Result<(), RunError> {
        let node = &self.node;
        let mut progress = node.inner.progress.subscribe();
        let arrival = async { while node.lacks_data().is_some() && progress.changed().await.is_ok() {} };
        let had_data = node.lacks_data().is_none();
        tokio::select! {
            biased;
            arrived = node.supervisor().while_intact(arrival) => arrived?,
            error = self.refused() => return Err(error),
        }
        if !had_data {
            // The data names the voters, and the program may ask them next.
            node.inner.wait_for_first_quorum(Duration::MAX).await;
        }
        Ok(())
    }

    /// Waits for at most `limit` until a new node has the data. Fails only if the node cannot go on.
    pub async fn wait_for_first_join(&self, limit: Duration) -> Result<(), RunError> {
        if limit.is_zero() || self.node.lacks_data().is_none() {
            return Ok(());
        }
        if let Ok(ready) = tokio::time::timeout(limit, self.ready()).await {
            return ready;
        }
        if self.node.lacks_data().is_some() {
            tracing::warn!(
                "after {limit:?}, this node still lacks the data of its cluster, so it refuses reads and writes. \
                 It keeps trying to join: wait for that with `Node::ready`"
            );
        }
        Ok(())
    }
}

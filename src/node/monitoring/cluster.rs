//! The public handle [`Cluster`], for the status of the cluster and for changes of its members. It is in the monitoring
//! layer because the status shows alerts and checkpoints.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::base::session::SessionToken;
use folkmoot_contract::{
    Delivery, Durability, GateView, Lag, OwnLag, ResendReport, ResendRequest, Rotation, UnsentDiscarded, Voters,
};
use folkmoot_core::clock::NodeId;

use crate::Error;
use crate::cluster::error::ClusterError;
use crate::cluster::handle::MembershipHandle;
use crate::cluster::keys::KeysError;
use crate::monitoring::Monitor;
use crate::runtime::startup::RunError;

/// Shows the members of the cluster as one node sees them, with their state and their replication lag. It also lets
/// this node leave, and lets an operator evict members or replace lost voters.
#[derive(Clone, Debug)]
pub struct Cluster {
    members: MembershipHandle,
    pub(super) monitor: Arc<Monitor>,
}

impl Cluster {
    pub(crate) fn new(members: MembershipHandle, monitor: Arc<Monitor>) -> Self {
        Self { members, monitor }
    }

    /// Lets the cluster use the features of this version, although some members run an older one. These members
    /// are then refused until they are upgraded. **This cannot be undone.**
    pub async fn open_gate(&self) -> Result<GateView, Error> {
        Ok(self.members.open_gate().await?)
    }

    /// Replaces the list of nodes that may connect. Returns false and changes nothing if the node was started without
    /// such a list.
    pub fn set_allowed(&self, nodes: impl IntoIterator<Item = NodeId>) -> bool {
        self.members.set_allowed(nodes)
    }

    /// Fails if the cluster has too few members for `durability`. All ephemeral members together count as one copy.
    #[doc(hidden)]
    pub fn check_replicas(&self, durability: Durability) -> Result<(), Error> {
        self.members.check_replicas(durability)
    }

    /// Evicts a member, and then rotates the key so that the member cannot come back. The inner result is that of the
    /// rotation.
    #[doc(hidden)]
    pub async fn evict_and_rotate(
        &self,
        member: NodeId,
        by: &str,
    ) -> Result<Result<Rotation, KeysError>, ClusterError> {
        self.members.evict_and_rotate(member, by).await
    }

    /// Replaces a lost majority of the voters. From now on this node decides alone, until others become voters.
    /// `version` is the version of the voters that the operator saw. Decisions that only the lost voters knew are
    /// forgotten. New tokens are higher than all earlier ones. **If the other voters still run, both sides decide.**
    pub fn recover_voters(&self, version: u64) -> Result<Voters, Error> {
        Ok(self.members.recover_voters(version)?)
    }

    /// Evicts a member that may still run. The key is rotated first, so that the member loses its links. Only a
    /// majority of the voters must take part. The result names the other members that now need a new join string.
    pub async fn expel(&self, member: NodeId, by: &str) -> Result<Rotation, Error> {
        Ok(self.members.expel(member, by).await?)
    }

    /// Reports the replication lag: which writes each member lacks. The cost depends on the members and on what they
    /// lack, and not on the number of documents.
    pub fn lag(&self) -> Lag {
        self.members.lag()
    }

    /// How far this node is behind, as `/readyz` reports it.
    #[doc(hidden)]
    pub fn own_lag(&self) -> OwnLag {
        self.members.own_lag()
    }

    /// Like [`Cluster::lag`], with at most `writers_max` columns. It keeps the writers with the most missing writes.
    #[doc(hidden)]
    pub fn lag_of_writers(&self, writers_max: usize) -> Lag {
        self.members.lag_of_writers(writers_max)
    }

    /// Tells whether the work of this node has reached the rest of the cluster, and waits up to `wait` for that.
    ///
    /// The work is delivered when a majority of the voters has saved all writes that this node has acknowledged so far,
    /// also before a restart, and has settled its provisional reports. Later writes do not prolong the wait. A node that
    /// is not cut off always allows its peers 2 s to confirm. **Check `delivered`:** it is false if the time runs out.
    pub async fn delivery(&self, wait: Duration) -> Result<Delivery, Error> {
        self.members.delivery(&SessionToken::default(), None, wait).await
    }

    /// Like [`Cluster::delivery`], and also covers the writes of a client's `session` at other nodes. With the `rest`
    /// of an earlier answer, it waits only for those writes.
    #[doc(hidden)]
    pub async fn delivery_of_session(
        &self,
        session: &SessionToken,
        rest: Option<SessionToken>,
        wait: Duration,
    ) -> Result<Delivery, Error> {
        self.members.delivery(session, rest, wait).await
    }

    /// Leaves the cluster permanently. The node informs the members, and a voter hands its vote over. The node stops
    /// only after a remaining member has saved all its writes. If no member remains, it stops at once. Keep its
    /// data directory if the answer says `last_copy`.
    pub async fn leave(&self) -> Result<folkmoot_contract::Left, Error> {
        Ok(self.members.leave().await?)
    }

    /// Brings back the writes that this host had not sent when the cluster forgot it, and deletes its old store once
    /// another member has them. They merge like any concurrent writes, and a repeat changes nothing. Needs a quorum,
    /// except for a dry run.
    pub async fn resend(&self, request: ResendRequest) -> Result<ResendReport, Error> {
        self.members.resend(request).await
    }

    /// Deletes the writes that [`Cluster::resend`] would bring back. **This cannot be undone.**
    pub async fn discard_unsent(&self) -> Result<UnsentDiscarded, Error> {
        self.members.discard_unsent().await
    }

    /// Waits up to `wait` to learn whether the cluster refuses this new node. Returns `None` if the node was admitted
    /// or was already a member. Also returns `None` if no peer has answered yet.
    #[doc(hidden)]
    pub async fn admission(&self, wait: Duration) -> Option<RunError> {
        self.members.admission(wait).await
    }

    /// Returns when a peer refuses this node permanently, or when this node has created a second cluster.
    /// The caller must then stop the node.
    pub async fn refused(&self) -> RunError {
        self.members.refused().await
    }

    /// Removes a lost member from the cluster. Other nodes no longer wait for this member, and no longer keep
    /// tombstones for it. A quorum must agree, so that the two sides of a partition cannot evict each other. If the
    /// member returns, it is treated like a new one.
    pub async fn evict(&self, member: NodeId, by: &str) -> Result<(), Error> {
        Ok(self.members.evict(member, by).await?)
    }

    /// The names and IP addresses from [`Builder::advertise`](crate::Builder::advertise), without ports.
    #[doc(hidden)]
    pub fn advertised_hosts(&self) -> Vec<String> {
        self.members.advertised_hosts()
    }

    /// The IP addresses at which peers have reached this node, although its host does not have them.
    #[doc(hidden)]
    pub fn observed_hosts(&self) -> Vec<String> {
        self.members.observed_hosts()
    }

    /// Announces the addresses of this node and of its API to the cluster. `api` returns the URL of the API. The node
    /// calls it again when its addresses change.
    #[doc(hidden)]
    pub fn announce(&self, api: impl Fn() -> String + Send + 'static) {
        self.members.announce(api)
    }
}

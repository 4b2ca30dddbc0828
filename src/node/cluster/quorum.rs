//! The handle [`Quorum`], for consensus among the voters. It asks a majority of them to change or read fields of the
//! type `quorum`, lists the voters, and lists the locks that this node has accepted as a voter.

use std::ops::Bound;
use std::time::{Duration, Instant};

use folkmoot_contract::Voters;
use folkmoot_core::document::Address;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::DocumentRegister;
use folkmoot_core::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;

use super::lock::{LockStatus, lock_status};
use crate::Error;
use crate::data::DataNode;
use crate::data::decided::read_with_document;
use crate::data::read::paginate;
use crate::data::write::decision::{Decided, Decision};

/// The voters of the cluster. A majority of them grants locks, and changes the fields of the type `quorum`.
#[derive(Clone, Debug)]
pub struct Quorum {
    pub(super) node: DataNode,
}

impl Quorum {
    pub(crate) fn of(node: &DataNode) -> Self {
        Self { node: node.clone() }
    }

    /// Asks a quorum to decide. The document must exist on this node, and the fields must have the type `quorum`. After
    /// this returns, reads at this node show the decision. Other nodes receive it like any write.
    pub async fn decide(&self, address: &Address, decision: &Decision) -> Result<Decided, Error> {
        self.node.check_has_data()?;
        Ok(self.node.decide(address, decision).await?)
    }

    /// Asks a quorum for the decided fields of a document. Later reads at this node show the returned state or a newer
    /// one, unless the document was deleted. If it has not arrived here within 2 s, the error is `NotArrived`.
    pub async fn read(&self, address: &Address) -> Result<Decided, Error> {
        self.node.check_has_data()?;
        Ok(read_with_document(&self.node, address).await?)
    }

    /// The voters, and the role of this node.
    pub fn voters(&self) -> Voters {
        let replica = self.node.inner.replica.read();
        let voters = replica.consensus().voters();
        let name = |node| Some((node, replica.members().get(&node)?.name.clone()));
        let names = voters.iter().flat_map(|voters| &voters.set).filter_map(|voter| name(voter.node));
        let nodes = voters.iter().flat_map(|voters| &voters.set).map(|voter| voter.node);
        let refusing = nodes.filter(|node| replica.membership().cannot_write(node));
        Voters {
            names: names.map(|(node, name)| (node.to_string(), name)).collect(),
            version: voters.map_or(0, |voters| voters.version),
            changing: voters.is_some_and(|voters| voters.next.is_some()),
            voters: voters.iter().flat_map(|voters| &voters.set).map(|voter| voter.node.to_string()).collect(),
            is_voter: replica.consensus().is_voter(&self.node.inner.id.node),
            quorum: replica.membership().has_quorum(),
            refusing_writes: refusing.map(|node| node.to_string()).collect(),
        }
    }

    /// Returns a page of the held locks, sorted by name, and the cursor of the next page. Pass that cursor as `after`.
    /// The list shows the state that this node accepted as a voter. A node that is not a voter returns an empty list. A
    /// voter that was offline may return outdated locks. To ask a quorum, use [`Lock::read`].
    ///
    /// [`Lock::read`]: crate::Lock::read
    pub fn locks_held(
        &self,
        wanted: impl Fn(&str) -> bool,
        after: Option<&str>,
        limit: usize,
    ) -> (Vec<LockStatus>, Option<String>) {
        let replica = self.node.inner.replica.read();
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let held = replica.consensus().locks_held().range::<str, _>((from, Bound::Unbounded));
        paginate(
            held.filter(|name| wanted(name)).filter_map(|name| self.accepted_lock_status(&replica, name)),
            limit,
            |lock| &lock.name,
        )
    }

    /// Returns the state of a lock, as this node last accepted it in a vote.
    pub(crate) fn accepted_lock_status(&self, replica: &Replica, name: &str) -> Option<LockStatus> {
        let accepted =
            replica.consensus().acceptor().get(&format!("{DOCUMENT_REGISTER_PREFIX}{name}"))?.accepted.as_ref()?;
        let lock = DocumentRegister::decode(Some(&accepted.value)).ok()?.lock;
        Some(lock_status(name, &lock, replica, self.node.now()))
    }

    /// Returns the earliest time at which another holder can take the lock. Returns `None` if this node does not watch
    /// the lease.
    pub(crate) fn lock_available_at(&self, name: &str) -> Option<Instant> {
        let at_us = self.node.inner.replica.read().consensus().lease_timers().takeable_us(name)?;
        let now_us = self.node.now().mono_us;
        Some(Instant::now() + Duration::from_micros(at_us.saturating_sub(now_us)))
    }
}

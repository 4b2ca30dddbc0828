//! Lets operators list replicas, and ask a quorum to fence one. A replica is one run (incarnation) of a node's process.
//! Fencing it makes all nodes quarantine its later writes. See [`fence`].

use folkmoot_contract::{Aside, Replica};
use folkmoot_core::clock::{Dot, ReplicaId};
use folkmoot_core::document::{AddressError, Edit};
use folkmoot_core::engine;
use folkmoot_core::engine::members::fence::{self, Fence, FenceState, ReplicaStatus};
use folkmoot_core::engine::paxos::FieldsOutcome;
use folkmoot_fleet::deciding::propose_fields;
use folkmoot_fleet::{Host, broken_as_write_error};
use serde_json::json;

use crate::data::DataNode;
use crate::data::read::paginate;
use crate::data::write::decision::DecideError;
use crate::data::write::{DocumentWrite, Durability, Missing, WriteError};

/// Lists the replicas of the cluster, and fences them. A replica is one run (incarnation) of a node's process. While it
/// is fenced, all nodes quarantine its later writes, until an operator releases or discards them.
#[derive(Clone, Debug)]
pub struct Replicas {
    node: DataNode,
}

/// The reason why a replica was not found, or why its fence could not be changed. A fence makes all nodes quarantine
/// the later writes of a replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FenceError {
    /// No id begins with this text.
    #[error("no replica has an id that begins with `{0}`")]
    NoSuchReplica(String),
    /// Several ids begin with the text.
    #[error("{count} replicas have an id that begins with `{id}`: give more digits")]
    Ambiguous {
        /// The text in the request.
        id: String,
        /// The number of matching replicas.
        count: usize,
    },
    /// A node cannot change its own fence.
    #[error("this replica belongs to this node, and a node cannot change its own fence. Ask another node")]
    Itself,
    /// The state of the fence does not allow this change.
    #[error("{}; nothing was changed", invalid_transition_reason(*.now, *.next))]
    State {
        /// The current state, if the replica has a fence.
        now: Option<FenceState>,
        /// The requested state.
        next: FenceState,
    },
    /// This seq is too large.
    #[error("the seq {0} is larger than any that a replica can write; nothing was changed")]
    Seq(u64),
    /// Another request changed the fence first.
    #[error("somebody else changed the fence of this replica at the same time: check it again; nothing was changed")]
    Changed,
    /// A name is not valid.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The voters did not confirm the decision.
    #[error(transparent)]
    Decide(#[from] DecideError),
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
}

broken_as_write_error!(FenceError);

fn invalid_transition_reason(now: Option<FenceState>, next: FenceState) -> &'static str {
    match (now, next) {
        (Some(FenceState::Discarded), _) => "the later writes of this replica were discarded permanently",
        (Some(FenceState::Fenced), _) => "this replica is fenced already: release it first, to fence it at another seq",
        (_, FenceState::Fenced) => "this replica cannot be fenced",
        _ => "this replica is not fenced",
    }
}

impl Replicas {
    pub(crate) fn of(node: &DataNode) -> Self {
        Self { node: node.clone() }
    }

    /// Lists at most `limit` replicas, sorted by id. Starts after the id `after`, and also returns the value of `after`
    /// for the next page. If `of` is the id or name of a node, only the replicas of that node are listed.
    pub fn list(
        &self,
        of: Option<&str>,
        after: Option<&str>,
        limit: usize,
    ) -> Result<(Vec<Replica>, Option<String>), FenceError> {
        let replica = self.node.inner.replica.read_intact()?;
        let mut all: Vec<Replica> =
            replica.fences().replicas(replica.state()).map(|status| to_api_replica(&replica, status)).collect();
        all.retain(|replica| of.is_none_or(|of| replica.node == of || replica.name == of));
        all.retain(|replica| after.is_none_or(|after| replica.id.as_str() > after));
        all.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(paginate(all, limit, |replica| &replica.id))
    }

    /// Finds a replica by the first digits of its id.
    pub fn get(&self, id: &str) -> Result<Replica, FenceError> {
        self.node.if_intact(|| {
            let status = self.status(id)?;
            Ok(to_api_replica(&self.node.inner.replica.read(), status))
        })?
    }

    /// Finds a replica by its whole name, `NODE/ID`, or by the first digits of its id.
    pub fn find(&self, name: &str) -> Result<ReplicaId, FenceError> {
        name.parse().or_else(|_| Ok(self.status(name)?.replica))
    }

    fn status(&self, id: &str) -> Result<ReplicaStatus, FenceError> {
        let replica = self.node.inner.replica.read();
        let mut found: Vec<_> = replica
            .fences()
            .replicas(replica.state())
            .filter(|status| incarnation(&status.replica).starts_with(id))
            .collect();
        match (found.pop(), found.len()) {
            (Some(only), 0) if !id.is_empty() => Ok(only),
            (Some(_), more) => Err(FenceError::Ambiguous { id: id.to_owned(), count: more + 1 }),
            (None, _) => Err(FenceError::NoSuchReplica(id.to_owned())),
        }
    }

    /// Fences a replica: all nodes quarantine its writes after `seq`. The writes stay in quarantine until they are
    /// released or discarded. By default, `seq` is the replica's highest seq that this node has applied.
    pub async fn fence(&self, id: &str, seq: Option<u64>, by: &str, reason: &str) -> Result<Replica, FenceError> {
        self.decide(id, FenceState::Fenced, seq, by, reason).await
    }

    /// Lifts a fence: the nodes apply the quarantined writes, and the replica continues.
    pub async fn release(&self, id: &str, by: &str, reason: &str) -> Result<Replica, FenceError> {
        self.decide(id, FenceState::Released, None, by, reason).await
    }

    /// Discards the quarantined writes. At its next start, the replica's node moves its store aside and copies the
    /// state of the other nodes. So the later writes of that node are also lost. **This cannot be undone.**
    pub async fn discard(&self, id: &str, by: &str, reason: &str) -> Result<Replica, FenceError> {
        self.decide(id, FenceState::Discarded, None, by, reason).await
    }

    async fn decide(
        &self,
        id: &str,
        state: FenceState,
        seq: Option<u64>,
        by: &str,
        reason: &str,
    ) -> Result<Replica, FenceError> {
        let known = self.status(id)?;
        let replica = known.replica;
        if replica.node == self.node.id() {
            return Err(FenceError::Itself);
        }
        if !Fence::may_become(known.fence.as_ref(), state) {
            return Err(FenceError::State { now: known.fence.map(|fence| fence.state), next: state });
        }
        if let Some(seq) = seq.filter(|seq| *seq > Dot::SEQ_MAX) {
            return Err(FenceError::Seq(seq));
        }
        let fenced_at = known.fence.as_ref().filter(|_| state != FenceState::Fenced).map(|fence| fence.seq);
        let next = Fence {
            replica: replica.to_string(),
            version: known.fence.as_ref().map_or(0, |fence| fence.version) + 1,
            seq: fenced_at.or(seq).unwrap_or(known.seq),
            state,
            by: by.to_owned(),
            reason: reason.to_owned(),
            at_ms: self.node.now().wall_ms,
        };
        let address = fence::address(&replica)?;
        if !self.node.inner.replica.read().state().is_visible(address.as_str()) {
            let node = Edit::Set { field: "node".into(), value: json!(replica.node.to_string()) };
            let write = DocumentWrite { missing: Missing::Create, ..DocumentWrite::edit(address.clone(), vec![node]) };
            self.node.write_as_owner(vec![write], Durability::Local).await?;
        }
        let request = self.node.new_request_id();
        let change = fence::change(request, known.fence.as_ref(), &next);
        let verdict = propose_fields(&self.node, &address, change).await?;
        match verdict.outcome {
            FieldsOutcome::Done => self.get(&incarnation(&replica)),
            FieldsOutcome::Differs(_) => Err(FenceError::Changed),
            // Somebody holds the lock with the document's name.
            _ => {
                let token = verdict.register.lock.token;
                let holder = verdict.register.lock.held.map(|held| held.holder).unwrap_or_default();
                Err(DecideError::Held { address, holder, token }.into())
            }
        }
    }
}

fn to_api_replica(replica: &engine::Replica, status: ReplicaStatus) -> Replica {
    let ReplicaStatus { replica: id, seq, fence, reported, quarantine } = status;
    let name = replica.members().get(&id.node).map(|member| member.name.clone()).unwrap_or_default();
    let aside =
        Aside { batches: quarantine.batches as u64, bytes: quarantine.bytes as u64, dropped: quarantine.dropped };
    let member = replica.view(&format!("members/{}", id.node));
    let is_announced = member.is_some_and(|member| member.fields.get("replica") == Some(&id.to_string().into()));
    // If a node restarts while it is fenced, its member document still names the fenced replica.
    let current = is_announced && fence.as_ref().is_none_or(|fence| fence.state == FenceState::Released);
    Replica { id: incarnation(&id), node: id.node.to_string(), name, current, seq, fence, reported, aside }
}

fn incarnation(replica: &ReplicaId) -> String {
    let id = replica.to_string();
    id.rsplit('/').next().unwrap_or_default().to_owned()
}

//! Restores a lost cluster from a checkpoint (a backup of the whole state), by starting the first replica of a new
//! cluster from it.
//!
//! The new cluster begins without consensus registers, as if the voters had freed all of them. So every lock is free,
//! fencing tokens start above the floor of the new epoch, and the next decision on a document starts from the fields in
//! the document.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use serde_json::{Map, Value as Json};

use super::lend;
use crate::clock::{Incarnation, NodeId};
use crate::crdt::quorum::DecidedEntry;
use crate::crdt::{FieldKind, Value};
use crate::document::decided::plan_decided;
use crate::document::{Address, Edit, Write};
use crate::engine::checkpoint::Checkpoint;
use crate::engine::disk::replay::LoadedLog;
use crate::engine::keys::{Ed25519, NodeKeys};
use crate::engine::members::eviction::departure_edit;
use crate::engine::members::member;
use crate::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use crate::engine::paxos::{AcceptedValue, DecidedFields, DocumentRegister, Voters};
use crate::engine::write::WriteError;
use crate::engine::{AwaitedDurability, Config, LoadedStore, Now, Replica};

/// A read-only view of the documents in a checkpoint, as a node with the checkpoint's schemas and policies would show
/// them.
#[derive(Debug)]
pub struct CheckpointContents(Replica);

/// The first replica of a restored cluster. It stores nothing until [`RestoringReplica::finish`]. Then one atomic write
/// stores everything, so a crash leaves either an empty store or the whole new cluster.
#[derive(Debug)]
pub struct RestoringReplica {
    replica: Replica,
    now: Now,
}

fn replica_of(checkpoint: Checkpoint, config: Config, keys: Arc<dyn NodeKeys>, now: Now) -> Replica {
    let loaded = LoadedStore {
        state: checkpoint.state,
        log: LoadedLog::restoring(&checkpoint.header.id),
        ..LoadedStore::default()
    };
    let mut replica = Replica::new(config, keys, loaded, now);
    for (register, accepted) in checkpoint.registers.iter() {
        if let Some((name, fields)) = newer_fields(&replica, register, accepted) {
            replica.publish_decided(name, &fields, None, now);
        }
    }
    replica.finish_step(now);
    replica
}

/// The decided fields of a register, unless the document has a decision that the register lacks. Such a register is
/// outdated, and its value may never have been decided.
fn newer_fields<'a>(
    replica: &Replica,
    register: &'a str,
    accepted: &AcceptedValue,
) -> Option<(&'a str, DecidedFields)> {
    let name = register.strip_prefix(DOCUMENT_REGISTER_PREFIX)?;
    let fields = DocumentRegister::decode(Some(&accepted.value)).ok()?.fields;
    let published = DecidedFields::from_document(replica.state.document(name)?, replica.state.replica_table());
    fields.includes(&published).then_some((name, fields))
}

impl CheckpointContents {
    /// Turns the saved state into the contents that a restore writes.
    pub fn of(checkpoint: Checkpoint) -> Self {
        let config = Config::detached(checkpoint.header.node.clone(), Incarnation([0; 16]));
        let now = Now { wall_ms: checkpoint.header.at_ms, mono_us: 0 };
        CheckpointContents(replica_of(checkpoint, config, Arc::new(Ed25519::from_seed(&[0; 32])), now))
    }

    /// The visible documents whose names start with `prefix`, in order of names.
    pub fn documents<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (String, Map<String, Json>)> + 'a {
        let from = self.0.state.documents_from(Bound::Included(prefix));
        let within = from.take_while(move |(name, _)| name.starts_with(prefix));
        within
            .filter_map(|(name, document)| Some((name.to_string(), self.0.documents().view_of(name, document)?.fields)))
    }

    /// The number of visible documents of each collection, in order.
    pub fn collections(&self) -> impl Iterator<Item = (&str, usize)> {
        self.0.state.collections()
    }
}

impl RestoringReplica {
    /// Creates the cluster `config.cluster_to_create` on an empty store. This node is its only member and its only
    /// voter.
    pub fn new(
        mut checkpoint: Checkpoint,
        config: Config,
        keys: Arc<dyn NodeKeys>,
        now: Now,
    ) -> Result<Self, WriteError> {
        let header = checkpoint.header.clone();
        checkpoint.state.mark_all_dirty();
        let mut replica = replica_of(checkpoint, config, keys, now);
        let voters =
            replica.with_consensus(now, |consensus, cx| consensus.restore_voters(header.token_max, header.at_ms, cx));
        replica.audit.record_restore(&header, &voters, &mut lend!(audit, replica, now));
        let lost: Vec<NodeId> = replica.members().present().filter(|node| *node != replica.id().node).collect();
        for node in lost {
            replica.write(
                &[(member::address(node)?, Write::Edits(vec![departure_edit()]))],
                AwaitedDurability::Here,
                now,
            )?;
        }
        Ok(RestoringReplica { replica, now })
    }

    /// Replaces the fields of each document of a collection with the result of `adjust`. This also changes decided
    /// fields. It needs no ballot, because no other node exists yet.
    pub fn adjust(&mut self, collection: &str, adjust: impl Fn(Map<String, Json>) -> Map<String, Json>) {
        let names: Vec<Arc<str>> = self.replica.state.collection(collection).map(|(name, _)| name.clone()).collect();
        for name in names {
            let Some(before) = self.replica.view(&name).map(|view| view.fields) else { continue };
            let after = adjust(before.clone());
            let differs = |field: &&String| before.get(*field) != after.get(*field);
            for field in before.keys().chain(after.keys()).filter(differs).collect::<BTreeSet<_>>() {
                // An error in a single document must not prevent the restore of all others.
                if let Err(error) = self.set(&name, field, after.get(field)) {
                    tracing::warn!(document = &*name, field, %error, "this field keeps its value from the checkpoint");
                }
            }
        }
    }

    /// Starts the write to the store. The cluster exists once [`Replica::cluster`] returns its id.
    pub fn finish(mut self) -> Replica {
        self.replica.disk.resume();
        self.replica.finish_step(self.now);
        self.replica
    }

    fn set(&mut self, name: &str, field: &str, value: Option<&Json>) -> Result<(), WriteError> {
        let address = Address::parse(name)?;
        let declared = self.replica.schemas.of(address.collection()).0.field(field);
        if declared.is_some_and(|declared| declared.kind == FieldKind::Quorum) {
            return self.set_decided(&address, field, value);
        }
        let edit = match value {
            Some(value) => Edit::Set { field: field.to_owned(), value: value.clone() },
            None => Edit::Unset { field: field.to_owned() },
        };
        self.replica.write(&[(address, Write::Edits(vec![edit]))], AwaitedDurability::Here, self.now).map(drop)
    }

    fn set_decided(&mut self, address: &Address, field: &str, value: Option<&Json>) -> Result<(), WriteError> {
        let Replica { state, consensus, .. } = &self.replica;
        let value = value.map(Value::encode_json);
        // The floor is above all versions of the lost cluster, and below all versions that the new voters will decide.
        let decided = DecidedEntry { version: consensus.voters().map_or(0, Voters::floor), value: value.as_deref() };
        let plan = |document| plan_decided(document, state.replica_table(), field, &decided);
        let Some(op) = state.document(address.as_str()).and_then(plan) else { return Ok(()) };
        let replica = &mut self.replica;
        replica.writes.commit(&[(address, op)], AwaitedDurability::Here, &mut lend!(data, replica, self.now)).map(drop)
    }
}

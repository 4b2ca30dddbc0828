//! Takes a snapshot of a replica, and encodes it as a checkpoint file. The snapshot shares its pages with the state, so
//! it needs the replica's lock only briefly.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::format::{BLOCK_BYTES, BlockWriter, CheckpointRecord, CompressedBlocks, FileWriter};
use super::pages::SavedPages;
use super::{ChangeLog, CheckpointError, CheckpointHeader};
use crate::clock::ReplicaId;
use crate::document::codec::encode_serde;
use crate::engine::consensus::Consensus;
use crate::engine::context::DataContext;
use crate::engine::paxos::Registers;
use crate::engine::state::{NamedDocument, ReplicaMark};
use crate::engine::{Deferred, LoadedStore, Mutant};

/// A part ends after the document that brings it to this size. A thread compresses a part in about a millisecond.
const PART_BYTES: usize = 8 * BLOCK_BYTES;

/// Remembers what a checkpoint has saved, so that the next, incremental checkpoint can save only what has changed
/// since. A mark is valid only in the process that took the checkpoint.
#[derive(Clone, Debug, Default)]
pub struct CheckpointMark {
    /// The id of the checkpoint.
    pub id: String,
    position: Option<(ReplicaId, u64)>,
    registers: Arc<Registers>,
    replicas: ReplicaMark,
    pages: Arc<SavedPages>,
}

/// The contents of a checkpoint, captured from a replica or a store, but not yet encoded as a file.
#[derive(Clone, Debug)]
pub struct CheckpointSnapshot {
    /// You can set `id`, `quorum`, `missing` and `last_seen_ms` before you call a method.
    pub header: CheckpointHeader,
    meta: Vec<(Vec<u8>, Vec<u8>)>,
    documents: Vec<NamedDocument>,
    registers: Arc<Registers>,
    replicas: ReplicaMark,
    /// Empty in a full checkpoint.
    parent: CheckpointMark,
    /// The position in the feed of a replica.
    position: Option<(ReplicaId, u64)>,
}

/// A range of the documents of a [`CheckpointSnapshot`], which one thread can compress independently of
/// the others.
#[derive(Debug)]
pub struct SnapshotPart(Vec<NamedDocument>, Arc<SavedPages>);

impl CheckpointSnapshot {
    /// A full snapshot of a store whose node does not run. It has no registers, because the votes of one node do not
    /// show what a majority has decided.
    pub fn of_store(loaded: LoadedStore, node: &str, at_ms: u64) -> Result<Self, CheckpointError> {
        let state = loaded.state;
        let cluster = loaded.cluster.ok_or(CheckpointError::NoCluster)?;
        let documents = state.snapshot().finish();
        let consensus = Consensus::load(loaded.ballots, 0, ReplicaId::from_bytes(&[0; 48]), std::iter::empty());
        let header = CheckpointHeader {
            id: format!("cp-{at_ms}-{:08x}", xxh3_64(&encode_serde(&state.digest())) as u32),
            parent: None,
            cluster,
            node: node.to_owned(),
            at_ms,
            documents: state.counts().documents as u64,
            changed: documents.len() as u64,
            digest: state.digest(),
            registers: None,
            quorum: false,
            ops: ChangeLog::default().count_ops(state.clock()),
            token_max: consensus.token_max(),
            missing: Vec::new(),
            last_seen_ms: BTreeMap::new(),
            required_level: loaded.required_level,
        };
        Ok(CheckpointSnapshot {
            header,
            meta: state.meta_rows(),
            documents,
            registers: Arc::default(),
            replicas: ReplicaMark::default(),
            parent: CheckpointMark::default(),
            position: None,
        })
    }

    /// See [`Replica::checkpoint`](crate::engine::Replica::checkpoint).
    pub(in crate::engine) fn take(
        since: Option<&CheckpointMark>,
        registers: Option<Arc<Registers>>,
        token_max: u64,
        log: &mut ChangeLog,
        cx: &mut DataContext<'_>,
    ) -> Result<Deferred<Self>, CheckpointError> {
        let cluster = cx.membership.cluster().ok_or(CheckpointError::NoCluster)?;
        if cx.state.join_stage().is_some() {
            return Err(CheckpointError::Joining);
        }
        let position = Some((cx.own.id, log.mark_checkpoint(cx.state)));
        let changed_since = |mark: &CheckpointMark| {
            let (_, cut) = mark.position.filter(|(replica, _)| *replica == cx.own.id)?;
            log.documents_since(cut, cx.state)
        };
        let (parent, changed) = since.and_then(|mark| Some((mark, changed_since(mark)?))).unzip();
        let documents = changed.unwrap_or_else(|| cx.state.snapshot());
        let parent_id = parent.map(|mark| mark.id.clone());
        let header = CheckpointHeader {
            id: format!("cp-{}-{:08x}", cx.now.wall_ms, xxh3_64(&encode_serde(&(position, &parent_id))) as u32),
            parent: parent_id,
            cluster,
            node: cx.config.name.clone(),
            at_ms: cx.now.wall_ms,
            documents: cx.state.counts().documents as u64,
            changed: 0,
            digest: cx.state.digest(),
            registers: registers.as_ref().map(|registers| registers.len() as u64),
            quorum: registers.is_some(),
            ops: log.count_ops(cx.state.clock()),
            token_max,
            missing: Vec::new(),
            last_seen_ms: BTreeMap::new(),
            required_level: cx.membership.members().required_level(),
        };
        let parent = parent.cloned().unwrap_or_default();
        let replicas = cx.state.replica_mark();
        let meta = cx.state.meta_rows_since(&parent.replicas);
        let registers = registers.unwrap_or_default();
        let forgets_deletions = cx.config.planted(Mutant::CheckpointForgetsDeletion);
        Ok(Deferred::new(move || {
            let mut documents = documents.finish();
            if forgets_deletions {
                documents.retain(|(_, document)| !document.is_empty());
            }
            let header = CheckpointHeader { changed: documents.len() as u64, ..header };
            CheckpointSnapshot { header, meta, documents, registers, replicas, parent, position }
        }))
    }

    /// Keep the mark once the file is stored. If the file cannot be stored, the previous mark is still valid.
    pub fn mark(&self) -> CheckpointMark {
        let changed = if self.header.parent.is_some() { &self.documents[..] } else { &[] };
        let registers = self.registers.clone();
        let replicas = self.replicas.clone();
        let pages = Arc::new(self.parent.pages.after(changed));
        CheckpointMark { id: self.header.id.clone(), position: self.position, registers, replicas, pages }
    }

    /// The size of the pages before compression.
    pub fn raw_bytes(&self) -> usize {
        self.documents.iter().map(|(_, document)| document.bytes()).sum()
    }

    /// Returns the start of the file, and the documents in parts. Any thread can compress a part. Append the results to
    /// the file in the order of the parts. Do not hold the replica's lock meanwhile.
    pub fn into_parts(self) -> (FileWriter, impl Iterator<Item = SnapshotPart> + Send) {
        let mut file = FileWriter::new(&self.header);
        file.append(&self.meta_and_registers());
        let mut documents = self.documents.into_iter();
        let saved = self.parent.pages;
        let next_part = move || {
            let mut bytes = 0;
            let last = documents.as_slice().iter().position(|(name, document)| {
                bytes += name.len() + document.bytes();
                bytes >= PART_BYTES
            });
            let len = last.map_or(documents.len(), |last| last + 1);
            (len > 0).then(|| SnapshotPart(documents.by_ref().take(len).collect(), saved.clone()))
        };
        (file, std::iter::from_fn(next_part))
    }

    /// Compresses all parts on this thread. Passes the file to `write` in small pieces, and returns its size.
    pub fn encode<E>(&self, mut write: impl FnMut(&[u8]) -> Result<(), E>) -> Result<u64, E> {
        let (mut file, parts) = self.clone().into_parts();
        let mut write = |bytes: Vec<u8>| write(&bytes).map(|()| bytes.len() as u64);
        let mut size = 0;
        for part in parts {
            file.append(&part.compress());
            size += write(file.take())?;
        }
        Ok(size + write(file.finish())?)
    }

    /// Encodes the snapshot in memory.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let Ok(_) = self.encode(|piece| {
            bytes.extend_from_slice(piece);
            Ok::<(), Infallible>(())
        });
        bytes
    }

    fn meta_and_registers(&self) -> CompressedBlocks {
        let mut blocks = BlockWriter::default();
        for (key, value) in &self.meta {
            blocks.push(CheckpointRecord::Meta { key, value });
        }
        for (name, value) in self.registers.iter().filter(|(name, now)| self.parent.registers.get(*name) != Some(now)) {
            blocks.push(CheckpointRecord::Register { name, value: Some(&encode_serde(value)) });
        }
        // A header without registers removes all of them.
        let earlier = self.header.registers.iter().flat_map(|_| self.parent.registers.keys());
        for name in earlier.filter(|name| !self.registers.contains_key(*name)) {
            blocks.push(CheckpointRecord::Register { name, value: None });
        }
        blocks.finish()
    }
}

impl SnapshotPart {
    /// Also releases the pages. That is cheapest now, while they are in the cache of this CPU.
    pub fn compress(self) -> CompressedBlocks {
        let mut blocks = BlockWriter::default();
        self.0.iter().for_each(|(name, document)| self.1.write(name, document, &mut blocks));
        blocks.finish()
    }
}

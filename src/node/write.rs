//! Checks and applies a write in one step under the replica's lock. Then waits for the requested durability.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use json_patch::PatchOperation;
use serde_json::{Map, Value as Json};

use super::decide::{DecideError, Decided};
use super::handle::Node;
use super::patch::text_bytes;
use super::plan::{Before, refuse_frozen, resolve};
use super::read::{Copied, Shown};
use super::shared::beside_others;
use super::token::Token;
use crate::clock::Clock;
use crate::crdt::FieldKind;
use crate::document::draft::Drafts;
use crate::document::{Address, Document, Edit, Field, PlanError, Write};
use crate::domain::vms;
pub use crate::domain::write::WriteError;
use crate::engine::Replica;
use crate::engine::consensus::LeaseState;
use crate::engine::write::{Planned, Written};
use crate::ordered::OrderedSet;

/// The maximum time to wait for the disks of other nodes.
const REPLICAS_WAIT: Duration = Duration::from_secs(10);
/// The maximum time to wait for the local disk. After that, the write reports that its outcome is unknown.
pub(super) const DISK_WAIT: Duration = Duration::from_secs(30);

/// The maximum number of attempts to change a document that other writers on this node keep changing.
pub(super) const TRIES_MAX: usize = 16;
/// Writes above this size are planned without the replica's lock. The size includes everything that the write reads or
/// replaces. Planning takes 1 to 5 ms for each 64 KiB.
const QUICK_BYTES_MAX: usize = 64 << 10;
/// If documents change while a write is planned, the write is planned again. For a write up to this size, the second
/// attempt runs under the replica's lock.
const LOCKED_BYTES_MAX: usize = 256 << 10;
/// The maximum number of attempts to plan a large write if its documents change in the meantime.
const DRAFTS_MAX: usize = 8;

#[derive(Debug, Clone)]
pub struct DocumentWrite {
    pub address: Address,
    pub body: WriteBody,
    pub if_match: Option<IfMatch>,
    /// Refuse the write if the document exists.
    pub create_only: bool,
    pub missing: Missing,
}

impl DocumentWrite {
    /// A write without preconditions. Only a `Put` creates a document that does not exist.
    pub fn new(address: Address, body: WriteBody) -> Self {
        Self { address, body, if_match: None, create_only: false, missing: Missing::Refuse }
    }

    /// Edits a document that exists.
    pub fn edit(address: Address, edits: Vec<Edit>) -> Self {
        Self::new(address, WriteBody::Edits(edits))
    }
}

#[derive(Debug, Clone)]
pub enum WriteBody {
    Put(Map<String, Json>),
    /// Replaces the fields. Only differences are written, and a concurrent deletion wins.
    Replace(Map<String, Json>),
    /// Restores the document from a backup. See [`Write::Restore`].
    Restore(Map<String, Json>),
    Edits(Vec<Edit>),
    JsonPatch(json_patch::Patch),
    MergePatch(Json),
    Delete,
}

/// The behaviour of an edit if the document does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    Refuse,
    Create,
}

/// A precondition that only this node checks. Two writers on different sides of a partition can both meet it, and
/// conflict later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IfMatch {
    Any,
    Tags(Vec<String>),
}

/// The condition that a write waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// Applied at this node.
    Memory,
    /// On this disk. Survives a power cut.
    #[default]
    Local,
    /// On the disks of this many nodes, including this one.
    Replicas(u16),
    /// Decided by a majority of the voters. Only for fields of the type `quorum`.
    Quorum,
}

impl Durability {
    /// True if other nodes must confirm the write as soon as they have it on disk.
    fn is_prompt(self) -> bool {
        matches!(self, Self::Replicas(n) if n > 1)
    }
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory => f.write_str("memory"),
            Self::Local => f.write_str("local"),
            Self::Replicas(n) => write!(f, "replicas:{n}"),
            Self::Quorum => f.write_str("quorum"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a durability: use memory, local, replicas:N or quorum")]
pub struct ParseDurabilityError(String);

impl FromStr for Durability {
    type Err = ParseDurabilityError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let replicas = |text: &str| text.strip_prefix("replicas:")?.parse().ok().filter(|n| *n > 0).map(Self::Replicas);
        match text {
            "memory" => Ok(Self::Memory),
            "local" => Ok(Self::Local),
            "quorum" => Ok(Self::Quorum),
            _ => replicas(text).ok_or_else(|| ParseDurabilityError(text.chars().take(80).collect())),
        }
    }
}

/// The result of a write.
#[derive(Debug, Clone)]
pub struct Receipt {
    /// `<replica>:<seq>` of the last op. `None` if nothing had to change.
    pub dot: Option<String>,
    pub token: Token,
    /// The durability that was reached.
    pub durability: String,
    /// The number of decisions about the document so far. `None` if the write was not a decision.
    pub version: Option<u64>,
    /// True if an earlier request with the same idempotency key made the write.
    pub replayed: bool,
}

impl Node {
    /// Writes all documents or none. Returns when `durability` is reached.
    pub async fn write(&self, mut writes: Vec<DocumentWrite>, durability: Durability) -> Result<Receipt, WriteError> {
        if durability == Durability::Quorum {
            let [write] = &writes[..] else {
                return Err(DecideError::Invalid("a quorum decides about one document at a time".to_owned()).into());
            };
            let decided = self.decide(&write.address, &write.decision()?).await?;
            return Ok(self.decided_receipt(&decided));
        }
        let (replica, mut token) = (self.inner.id, Token::default());
        writes.extend(self.keyed.as_ref().map(|keyed| keyed.record(self.wall_ms())));
        let outcome = self.apply(&writes, durability).await;
        let (written, clock) = match &self.keyed {
            Some(keyed) => keyed.on_outcome(outcome)?,
            None => outcome?,
        };
        match written {
            Some(seq) => {
                token.see(&replica, seq);
                self.reach(durability, || self.inner.is_durable(seq), |engine| engine.replicated(seq)).await?;
            }
            // The documents already have these values. Wait until that state is as durable as requested.
            None => self.reach_clock(&clock, durability).await?,
        }
        Ok(Receipt {
            dot: written.map(|seq| format!("{}:{seq}", self.inner.id_text)),
            token,
            durability: durability.to_string(),
            version: None,
            replayed: false,
        })
    }

    fn refuse_running(&self, writes: &[DocumentWrite]) -> Result<(), WriteError> {
        for (index, write) in writes.iter().enumerate().filter(|(_, write)| write.deletes_vm()) {
            // A node that restarted or is cut off does not know the lease. The VM may still run.
            let host = self.vms().get(write.address.id()).ok().filter(|vm| vm.lease != Some(LeaseState::Expired));
            if let Some(host) = host.and_then(|vm| vm.host) {
                return Err(WriteError::Runs { index, address: write.address.clone(), host });
            }
        }
        Ok(())
    }

    /// The receipt of a decision. This node has already written the decision into the document. So a session that uses
    /// the receipt's token sees the decision.
    pub fn decided_receipt(&self, decided: &Decided) -> Receipt {
        let mut token = Token::default();
        let seq = self.inner.replica.read().own_seq();
        token.see(&self.inner.id, seq);
        let durability = Durability::Quorum.to_string();
        Receipt { dot: None, token, durability, version: Some(decided.version), replayed: false }
    }

    /// Checks, plans and applies the writes as one transaction. They are visible when this returns. Writes that take
    /// long to plan are planned without the replica's lock, so that other requests do not wait for them.
    pub(super) async fn apply(
        &self,
        writes: &[DocumentWrite],
        durability: Durability,
    ) -> Result<(Option<u64>, Clock), WriteError> {
        self.check_writable()?;
        for write in writes.iter().filter(|write| write.reads_the_document()) {
            self.inner.warm(write.address.as_str());
        }
        let bytes = writes.iter().map(|write| write.body.bytes()).sum();
        match self.try_apply(writes, bytes, QUICK_BYTES_MAX, &Drafts::quick(), durability) {
            Err(WriteError::Plan { error: PlanError::Undrafted, .. }) => {}
            done => return done,
        }
        let (stored, has_texts) = self.stored(writes);
        let _turn = self.inner.drafting.turn(bytes, stored, has_texts).await?;
        // The node may have stopped, or its disk may have failed, during the wait.
        self.check_writable()?;
        beside_others(|| {
            for _ in 0..DRAFTS_MAX {
                match self.plan_and_apply(writes, bytes, durability) {
                    Err(WriteError::Plan { error: PlanError::Undrafted, .. }) => {}
                    done => return done,
                }
            }
            let detail = "other writers keep changing the documents before this write is ready";
            Err(WriteError::Busy { detail: detail.to_owned() })
        })
    }

    /// Plans the writes without the replica's lock, and applies them. `bytes` is the size of their bodies. Fails with
    /// [`PlanError::Undrafted`] if a document changed in the meantime and the writes are too large to plan under the
    /// lock. After that error, call this function again.
    fn plan_and_apply(
        &self,
        writes: &[DocumentWrite],
        bytes: usize,
        durability: Durability,
    ) -> Result<(Option<u64>, Clock), WriteError> {
        let (copies, snapshot) = {
            let replica = self.inner.replica.read();
            let copy = |write: &DocumentWrite| {
                let name = write.address.as_str();
                let document = replica.state().document(name).filter(|_| write.reads_the_document());
                (replica.state().is_visible(name), document.map(|document| Copied::new(&replica, name, document)))
            };
            let copies: Vec<_> = writes.iter().map(copy).collect();
            (copies, replica.write_snapshot(writes.iter().map(|write| &write.address)))
        };
        // If a VM starts after this check, its document changes, and the plan is not current anymore.
        self.refuse_running(writes)?;
        let before = |n: usize| Before::copied(&self.inner, copies[n].0, copies[n].1.as_ref());
        let plain = resolve_all(writes, copies_of(writes), before)?;
        let planned = snapshot.plan(&plain).map_err(|error| WriteError::of(&plain, error))?;
        let mut planned = Some(planned);
        let applied = self.inner.with_replica(|replica, now| {
            let planned = planned.take_if(|planned| planned.is_current(replica))?;
            let write = || {
                refuse_all_frozen(replica, writes)?;
                let written = replica.write_planned(&plain, planned, durability.is_prompt(), now);
                place_of(replica, written.map_err(|error| WriteError::of(&plain, error))?)
            };
            Some(write())
        });
        match (applied, planned) {
            (Some(applied), _) => applied,
            (None, planned) => {
                let drafts = planned.map_or_else(Drafts::quick, Planned::into_drafts);
                self.try_apply(writes, bytes, LOCKED_BYTES_MAX, &drafts, durability)
            }
        }
    }

    /// Computes edits from the current state of a document, and applies them in the same step. The edits must not
    /// change fields of the type `text` or `json`.
    pub(super) fn edit_now(
        &self,
        address: &Address,
        edits: impl FnOnce(&Replica) -> Vec<Edit>,
    ) -> Result<(), WriteError> {
        self.check_writable()?;
        self.inner.with_replica(|replica, now| {
            let writes = [DocumentWrite::edit(address.clone(), edits(replica))];
            refuse_frozen(replica, 0, &writes[0], &writes)?;
            let (write, body) = (&writes[0], writes[0].body.clone());
            let write = resolve(&Before::here(replica, address.as_str(), now), 0, write, body, false)?;
            let plain = [(address.clone(), write)];
            replica.write(&plain, false, now).map(drop).map_err(|error| WriteError::of(&plain, error))
        })
    }

    pub(super) fn check_writable(&self) -> Result<(), WriteError> {
        if self.inner.is_stopping() {
            return Err(WriteError::ShuttingDown);
        }
        self.inner.storage_trouble().map_or(Ok(()), |trouble| Err(WriteError::Storage(trouble)))
    }

    /// The size of the documents that the writes change. Also returns true if one of their schemas declares a field of
    /// the type `text` or `json`.
    fn stored(&self, writes: &[DocumentWrite]) -> (usize, bool) {
        let replica = self.inner.replica.read();
        let bytes = |write: &DocumentWrite| replica.state().document(write.address.as_str()).map_or(0, Document::bytes);
        let is_text = |field: &Field| {
            let is_slow = |kind| matches!(kind, FieldKind::Text | FieldKind::Json);
            is_slow(field.kind) || field.inner.is_some_and(is_slow)
        };
        let has_text =
            |write: &DocumentWrite| replica.schema(write.address.collection()).0.fields.values().any(is_text);
        (writes.iter().map(bytes).sum(), writes.iter().any(has_text))
    }

    /// Plans and applies the writes under the replica's lock, with the edits in `drafts`. `bytes` is the size of their
    /// bodies. Returns the seq of the last op, or the present clock if nothing had to change. Fails with
    /// [`PlanError::Undrafted`] if the writes must be planned without the lock. This is the case if they read or
    /// replace more than `bytes_max`, contain a slow edit, or delete a VM.
    fn try_apply(
        &self,
        writes: &[DocumentWrite],
        bytes: usize,
        bytes_max: usize,
        drafts: &Drafts,
        durability: Durability,
    ) -> Result<(Option<u64>, Clock), WriteError> {
        let undrafted = || Err(WriteError::Plan { index: 0, error: PlanError::Undrafted });
        if bytes > bytes_max || writes.iter().any(DocumentWrite::deletes_vm) {
            return undrafted();
        }
        let growth = writes.iter().map(|write| write.body.growth_max()).max().unwrap_or(1);
        let bodies = copies_of(writes);
        self.inner.with_replica(|replica, now| {
            let document = |write: &DocumentWrite| replica.state().document(write.address.as_str());
            let concerned = writes.iter().map(|write| document(write).map_or(0, |document| write.concerns(document)));
            if bytes + concerned.sum::<usize>() >= bytes_max / growth {
                return undrafted();
            }
            refuse_all_frozen(replica, writes)?;
            let before = |n: usize| Before::here(replica, writes[n].address.as_str(), now);
            let plain = resolve_all(writes, bodies, before)?;
            let written = replica.write_drafted(&plain, drafts, durability.is_prompt(), now);
            place_of(replica, written.map_err(|error| WriteError::of(&plain, error))?)
        })
    }

    /// Waits until all ops that `clock` covers have reached `durability`.
    pub(super) async fn reach_clock(&self, clock: &Clock, durability: Durability) -> Result<(), WriteError> {
        let here = || self.inner.replica.read().durable().covers_all(clock);
        self.reach(durability, here, |engine| engine.replicated_clock(clock)).await
    }

    /// Waits for `durability`. `here` checks the local disk. `nodes` counts the nodes that have the write on disk.
    async fn reach(
        &self,
        durability: Durability,
        here: impl Fn() -> bool,
        nodes: impl Fn(&Replica) -> usize,
    ) -> Result<(), WriteError> {
        let wanted = match durability {
            Durability::Memory | Durability::Quorum => return Ok(()),
            Durability::Local => {
                return self.inner.wait_durable(here, DISK_WAIT).await.map_err(WriteError::NotDurable);
            }
            Durability::Replicas(wanted) => wanted,
        };
        let reached = || nodes(&self.inner.replica.read());
        if self.inner.wait_until(REPLICAS_WAIT, || reached() >= usize::from(wanted)).await {
            return Ok(());
        }
        Err(WriteError::NotReplicated { wanted, reached: reached().try_into().unwrap_or(u16::MAX) })
    }

    /// Creates a document. Returns `None` if it exists already.
    pub(super) async fn create(
        &self,
        address: Address,
        fields: Map<String, Json>,
    ) -> Result<Option<Receipt>, WriteError> {
        let write = DocumentWrite { create_only: true, ..DocumentWrite::new(address, WriteBody::Put(fields)) };
        match self.write(vec![write], Durability::Local).await {
            Err(WriteError::Precondition { .. }) => Ok(None),
            written => Ok(Some(written?)),
        }
    }

    /// Reads a document, and writes the result of `change`. If another writer on this node changes the document first,
    /// `change` runs again. It runs at most [`TRIES_MAX`] times.
    pub(super) async fn change<E: From<WriteError>>(
        &self,
        address: &Address,
        missing: Missing,
        durability: Durability,
        mut change: impl FnMut(Option<Shown>) -> Result<WriteBody, E>,
    ) -> Result<Receipt, E> {
        for _ in 0..TRIES_MAX {
            let shown = self.read(address).document;
            let if_match = shown.as_ref().map(|shown| IfMatch::Tags(vec![shown.etag.clone()]));
            let (create_only, body) = (shown.is_none(), change(shown)?);
            let write = DocumentWrite { address: address.clone(), body, if_match, create_only, missing };
            match self.write(vec![write], durability).await {
                Err(WriteError::Precondition { .. }) => {}
                written => return Ok(written?),
            }
        }
        let detail = format!("other writers changed {address} {TRIES_MAX} times in a row");
        Err(WriteError::Busy { detail }.into())
    }
}

fn copies_of(writes: &[DocumentWrite]) -> Vec<WriteBody> {
    writes.iter().map(|write| write.body.clone()).collect()
}

fn refuse_all_frozen(replica: &Replica, writes: &[DocumentWrite]) -> Result<(), WriteError> {
    writes.iter().enumerate().try_for_each(|(index, write)| refuse_frozen(replica, index, write, writes))
}

/// Checks the preconditions of all writes, and applies their patches. `bodies` contains copies of their bodies.
/// `before(n)` returns the document as it was before write `n`.
fn resolve_all<'a>(
    writes: &[DocumentWrite],
    bodies: Vec<WriteBody>,
    before: impl Fn(usize) -> Before<'a>,
) -> Result<Vec<(Address, Write)>, WriteError> {
    let mut created = OrderedSet::new();
    let mut plain = Vec::with_capacity(writes.len());
    for (index, (write, body)) in writes.iter().zip(bodies).enumerate() {
        let is_created = created.contains(&write.address);
        plain.push((write.address.clone(), resolve(&before(index), index, write, body, is_created)?));
        if !matches!(write.body, WriteBody::Delete) {
            created.insert(&write.address);
        }
    }
    Ok(plain)
}

/// The seq of the last op, or the present clock if nothing had to change.
fn place_of(replica: &Replica, written: Written) -> Result<(Option<u64>, Clock), WriteError> {
    match written.seq {
        None => Ok((None, replica.state().clock.clone())),
        seq => Ok((seq, Clock::new())),
    }
}

impl WriteBody {
    /// The factor by which this body can multiply the size of a document. Each `copy` of a JSON Patch can double it.
    fn growth_max(&self) -> usize {
        let Self::JsonPatch(patch) = self else { return 1 };
        let copies = patch.0.iter().filter(|step| matches!(step, PatchOperation::Copy(_)));
        copies.fold(1, |growth, _| growth.saturating_mul(2))
    }

    /// The approximate length of the body as text.
    fn bytes(&self) -> usize {
        match self {
            Self::Put(fields) | Self::Replace(fields) | Self::Restore(fields) => fields.values().map(text_bytes).sum(),
            Self::MergePatch(patch) => text_bytes(patch),
            Self::Edits(edits) => edits.iter().map(edit_bytes).sum(),
            Self::JsonPatch(patch) => patch.0.iter().map(step_bytes).sum(),
            Self::Delete => 0,
        }
    }
}

fn step_bytes(step: &PatchOperation) -> usize {
    match step {
        PatchOperation::Add(step) => text_bytes(&step.value),
        PatchOperation::Replace(step) => text_bytes(&step.value),
        PatchOperation::Test(step) => text_bytes(&step.value),
        PatchOperation::Remove(_) | PatchOperation::Move(_) | PatchOperation::Copy(_) => 0,
    }
}

fn edit_bytes(edit: &Edit) -> usize {
    match edit {
        Edit::Set { value, .. } | Edit::SetKey { value, .. } => text_bytes(value),
        Edit::Splice { insert, .. } => insert.len(),
        _ => 0,
    }
}

impl DocumentWrite {
    /// True if the write depends on the current content of the document.
    fn reads_the_document(&self) -> bool {
        let reads = match &self.body {
            WriteBody::Put(_) => self.address.collection() == vms::COLLECTION,
            WriteBody::Edits(_) | WriteBody::Delete => false,
            _ => true,
        };
        reads || self.create_only || matches!(self.if_match, Some(IfMatch::Tags(_)))
    }

    fn deletes_vm(&self) -> bool {
        self.address.collection() == vms::COLLECTION && matches!(self.body, WriteBody::Delete)
    }

    /// The size of everything in the document that the write reads or replaces.
    fn concerns(&self, document: &Document) -> usize {
        let WriteBody::Edits(edits) = &self.body else { return document.bytes() };
        if self.reads_the_document() {
            return document.bytes();
        }
        let whole = edits.iter().filter(|edit| matches!(edit, Edit::Set { .. } | Edit::Unset { .. }));
        let fields: OrderedSet<&str> = whole.map(Edit::field).collect();
        fields.into_iter().flat_map(|field| document.cells_of(field)).map(|cell| cell.packed.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use serde_json::json;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn checking_a_large_write_holds_the_lock_briefly() {
        let node = Node::builder().start().await.unwrap();
        let too_long = json!({ "a": vec![0; 1 << 20] });
        let fields = too_long.as_object().unwrap().clone();
        for body in [WriteBody::Put(fields.clone()), WriteBody::Restore(fields), WriteBody::MergePatch(too_long)] {
            let mut write = DocumentWrite::new(Address::new("docs", "1").unwrap(), body);
            write.missing = Missing::Create;
            let start = Instant::now();
            let refused = node.write(vec![write], Durability::Memory).await.unwrap_err();
            assert!(matches!(refused, WriteError::Plan { error: PlanError::TooLong { .. }, .. }), "{refused}");
            let (took, held) = (start.elapsed(), node.inner.replica.longest());
            assert!(held < took / 4, "the lock was held for {held:?} of {took:?}");
        }
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_small_write_to_a_large_document_holds_the_lock_briefly() {
        let node = Node::builder().start().await.unwrap();
        let address = Address::new("docs", "1").unwrap();
        let fields = (0..4).map(|n| (format!("f{n}"), vec![0; 400_000].into())).collect();
        node.write(vec![DocumentWrite::new(address.clone(), WriteBody::Put(fields))], Durability::Memory)
            .await
            .unwrap();
        let copies = vec![json!({ "op": "copy", "from": "/f0", "path": "/copy" }); 5];
        let patches = [
            WriteBody::MergePatch(json!({ "n": 1 })),
            WriteBody::JsonPatch(serde_json::from_value(copies.into()).unwrap()),
        ];
        for body in patches {
            let start = Instant::now();
            let write = DocumentWrite::new(address.clone(), body);
            node.write(vec![write], Durability::Memory).await.unwrap();
            let (took, held) = (start.elapsed(), node.inner.replica.longest());
            assert!(held < took / 4, "the lock was held for {held:?} of {took:?}");
        }
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_patch_that_doubles_itself_is_planned_without_the_lock() {
        let node = Node::builder().start().await.unwrap();
        let copies = (0..18).map(|n| json!({ "op": "copy", "from": "", "path": format!("/f{n}") }));
        let body = WriteBody::JsonPatch(serde_json::from_value(copies.collect()).unwrap());
        let writes = [DocumentWrite::new(Address::new("docs", "1").unwrap(), body)];
        let tried = node.try_apply(&writes, 0, QUICK_BYTES_MAX, &Drafts::quick(), Durability::Memory);
        assert!(matches!(tried, Err(WriteError::Plan { error: PlanError::Undrafted, .. })));
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn many_large_writes_at_once_wait_for_each_other_and_succeed() {
        let node = Node::builder().start().await.unwrap();
        let writes = (0..64).map(|n| {
            let fields = Map::from_iter([("a".to_owned(), vec![n; 50_000].into())]);
            let write = DocumentWrite::new(Address::new("docs", &n.to_string()).unwrap(), WriteBody::Put(fields));
            let node = node.clone();
            // Each write has its own task, because planning a write blocks the task.
            tokio::spawn(async move { node.write(vec![write], Durability::Memory).await.map(drop) })
        });
        let written = futures::future::try_join_all(writes).await.unwrap();
        assert_eq!(written, vec![Ok(()); 64]);
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_large_write_to_a_changing_document_holds_the_lock_briefly() {
        let node = Node::builder().start().await.unwrap();
        let address = Address::new("docs", "1").unwrap();
        let put = |fields: Json| {
            let fields = fields.as_object().unwrap().clone();
            vec![DocumentWrite::new(address.clone(), WriteBody::Put(fields))]
        };
        node.write(put(json!({ "n": 0 })), Durability::Memory).await.unwrap();
        let (other, edited) = (node.clone(), address.clone());
        let edits = tokio::spawn(async move {
            for n in 0.. {
                let edit = Edit::Set { field: "n".into(), value: n.into() };
                let _ = other.write(vec![DocumentWrite::edit(edited.clone(), vec![edit])], Durability::Memory).await;
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        let large = put(json!({ "a": vec![0; 400_000], "b": vec![0; 400_000], "c": vec![0; 400_000] }));
        let start = Instant::now();
        let written = node.write(large, Durability::Memory).await;
        assert!(matches!(written, Ok(_) | Err(WriteError::Busy { .. })), "{written:?}");
        let (took, held) = (start.elapsed(), node.inner.replica.longest());
        assert!(held < took / 8, "the lock was held for {held:?} of {took:?}");
        edits.abort();
        node.shutdown().await;
    }
}

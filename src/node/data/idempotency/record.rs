//! Writes and reads the *record* of a request with an idempotency key: a document that is written in the same
//! transaction as the request, and by which a node recognises a repeat.
//!
//! The id of the record is a hash of the key and its scope, which keeps the keys of different callers apart. The field
//! `request` is a hash of the scope, the key and the request. So a reader of the record learns neither the key nor the
//! request. `answer` is the id of the item that the request created, if the node may generate this id. `at_ms` is the
//! time on the writer's host.

use std::sync::atomic::{AtomicBool, Ordering};

use folkmoot_core::clock::Dot;
use folkmoot_core::document::collections::IDEMPOTENCY;
use folkmoot_core::document::{Address, AddressError};
use folkmoot_core::engine::Replica;
use folkmoot_fleet::repeats::{Admission, NumberedWrite, Ticket};
use folkmoot_fleet::upkeep::idempotency::{AT_MS, REQUEST};
use parking_lot::Mutex;
use serde_json::{Map, Value as Json};

use super::numbered::admit;
use super::{IdempotencyError, IdempotencyKey};
use crate::SessionToken;
use crate::data::DataNode;
use crate::data::write::{DocumentWrite, Durability, Receipt, WriteBody, WriteError, WriteId};

const ANSWER: &str = "answer";
/// The answer of a request whose put counted as an edit. No id begins with a control character.
const PUT_AS_EDIT: &str = "\tput as edit";

/// A hash has 128 bits, so two keys never get the same record by chance.
const HASH_DIGITS: usize = 32;

/// The number of records that this node has.
pub(crate) fn record_count(replica: &Replica) -> usize {
    replica.state().collections().find(|(name, _)| *name == IDEMPOTENCY).map_or(0, |(_, count)| count)
}

/// The way in which a node recognises the repeat of a request: by an idempotency key with a fingerprint of the request,
/// or by the sequence number that the client gave it.
#[derive(Debug)]
pub(super) enum RequestIdentity {
    Key { fingerprint: String },
    Number(NumberedWrite),
}

/// A running request that must be applied at most once, because it has an idempotency key or a sequence number. It
/// builds the record that marks the request as done, and finds the record of an earlier attempt.
#[derive(Debug)]
pub(crate) struct IdempotentRequest {
    pub(super) scope: String,
    address: Address,
    pub(super) identity: RequestIdentity,
    created_id: Mutex<Option<String>>,
    is_applied: AtomicBool,
}

/// The answer for a repeated request: the outcome of the earlier request with the same idempotency key.
#[derive(Debug)]
pub struct ReplayedAnswer {
    /// The receipt of the write.
    pub receipt: Receipt,
    /// The id of the task, message or item that the request created. Empty for other requests.
    pub created_id: String,
}

/// What this node's idempotency record says about the earlier attempt of a request: the answer to replay, and the op
/// that must be durable before that.
pub(super) struct EarlierAttempt {
    /// The last op of the first write.
    pub dot: Dot,
    pub replay: ReplayedAnswer,
}

impl IdempotentRequest {
    pub fn new(scope: &str, key: &IdempotencyKey, request: &[&[u8]]) -> Result<Self, AddressError> {
        let name = [scope.as_bytes(), key.as_str().as_bytes()];
        let identity = RequestIdentity::Key { fingerprint: hash(&[&name[..], request].concat()) };
        Ok(Self::of(scope, Address::new(IDEMPOTENCY, &hash(&name))?, identity))
    }

    pub fn numbered(scope: &str, ticket: Ticket, number: u64, request: &[&[u8]]) -> Result<Self, AddressError> {
        let write = NumberedWrite::new(scope, ticket, number, hash(request))?;
        Ok(Self::of(scope, write.address().clone(), RequestIdentity::Number(write)))
    }

    fn of(scope: &str, address: Address, identity: RequestIdentity) -> Self {
        Self { scope: scope.to_owned(), address, identity, created_id: Mutex::default(), is_applied: false.into() }
    }

    pub(in crate::data) fn set_created_id(&self, id: &str) {
        *self.created_id.lock() = Some(id.to_owned());
    }

    /// True if this request itself has written the record.
    pub(super) fn is_applied(&self) -> bool {
        self.is_applied.load(Ordering::Relaxed)
    }

    /// The write that creates the record. It must be the last write of its transaction. Then the other writes keep
    /// their indexes in errors, and the last op of the record is the dot of the receipt.
    pub fn record_write(&self, now_ms: u64) -> DocumentWrite {
        let created_id = self.created_id.lock().clone();
        let fields = match &self.identity {
            RequestIdentity::Number(write) => write.record(&created_id.unwrap_or_default()),
            RequestIdentity::Key { fingerprint } => {
                let mut fields = Map::new();
                fields.insert(REQUEST.to_owned(), fingerprint.as_str().into());
                fields.insert(AT_MS.to_owned(), now_ms.into());
                fields.extend(created_id.map(|id| (ANSWER.to_owned(), id.into())));
                fields
            }
        };
        DocumentWrite::new(self.address.clone(), WriteBody::Put(fields))
    }

    /// Refuses the transaction with the record, unless the request is still new. Call this under the lock that applies
    /// `writes`. Then only one of several concurrent repeats is applied.
    pub fn check_new(&self, node: &DataNode, replica: &Replica, writes: &[DocumentWrite]) -> Result<(), WriteError> {
        if !self.has_record(writes) || matches!(self.earlier(node, replica), Ok(None)) {
            return Ok(());
        }
        Err(WriteError::Busy { detail: "another attempt of this request came first".to_owned() })
    }

    /// Call this under the lock that has applied `writes`.
    pub fn on_applied(&self, writes: &[DocumentWrite]) {
        self.is_applied.fetch_or(self.has_record(writes), Ordering::Relaxed);
    }

    /// The record again, which now says that a put in `writes` counted as an edit. `None` if `writes` lacks the record.
    pub fn record_put_as_edit(&self, writes: &[DocumentWrite], now_ms: u64) -> Option<DocumentWrite> {
        self.has_record(writes).then(|| {
            self.set_created_id(PUT_AS_EDIT);
            self.record_write(now_ms)
        })
    }

    fn has_record(&self, writes: &[DocumentWrite]) -> bool {
        writes.last().is_some_and(|write| write.address == self.address)
    }

    /// Reads the record of this request. The receipt names `durability`, and the caller must wait until that is true.
    pub(super) fn find_earlier_attempt(
        &self,
        node: &DataNode,
        durability: Durability,
    ) -> Result<Option<EarlierAttempt>, IdempotencyError> {
        let replica = node.inner.replica.read();
        let Some((dot, created_id)) = self.earlier(node, &replica)? else { return Ok(None) };
        let writer = replica.state().replica_table().id(dot.slot());
        let token = SessionToken::of_write(writer.key(), dot.seq());
        let id = WriteId::new(*writer, dot.seq());
        let put_as_edit = created_id == PUT_AS_EDIT;
        let receipt = Receipt { dot: Some(id), token, durability, version: None, replayed: true, put_as_edit };
        Ok(Some(EarlierAttempt { dot, replay: ReplayedAnswer { receipt, created_id } }))
    }

    /// The last op and the created id of an earlier attempt. `None` if the request is new.
    fn earlier(&self, node: &DataNode, replica: &Replica) -> Result<Option<(Dot, String)>, IdempotencyError> {
        match &self.identity {
            RequestIdentity::Number(write) => Ok(match admit(node, replica, write)? {
                Admission::New => None,
                Admission::Repeat { dot, created_id } => Some((dot, created_id)),
            }),
            RequestIdentity::Key { fingerprint } => {
                let name = self.address.as_str();
                let Some((view, record)) = replica.view(name).zip(replica.state().document(name)) else {
                    return Ok(None);
                };
                let text = |field| view.fields.get(field).and_then(Json::as_str).unwrap_or_default();
                if text(REQUEST) != fingerprint {
                    return Err(IdempotencyError::Reused);
                }
                // Both sides of a partition may have written the record. The fields show the later write.
                let last =
                    record.cells().flat_map(|cell| cell.live_entries()).max_by_key(|entry| (entry.at, entry.dot));
                Ok(last.map(|entry| (entry.dot, text(ANSWER).to_owned())))
            }
        }
    }
}

/// Hashes each part with its length, so that `ab`, `c` differs from `a`, `bc`.
fn hash(parts: &[&[u8]]) -> String {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    hasher.finalize().to_hex()[..HASH_DIGITS].to_owned()
}

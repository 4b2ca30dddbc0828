//! The record of a request that had a key.
//!
//! Its id is a hash of the scope and the key. The field `request` is a hash of the scope, the key and the request. So a
//! reader of the record learns neither the key nor the request. `answer` is the id of the item that the request
//! created, if the node may generate this id. `at_ms` is the time on the writer's host.

use std::sync::atomic::{AtomicBool, Ordering};

use folkmoot_core::clock::Dot;
use folkmoot_core::document::{Address, AddressError};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::conflicts::IDEMPOTENCY;
use parking_lot::Mutex;
use serde_json::{Map, Value as Json};

use super::IdempotencyKey;
use crate::SessionToken;
use crate::data::write::{DocumentWrite, Durability, Receipt, WriteBody, WriteError, WriteId};

pub(super) const REQUEST: &str = "request";
pub(super) const AT_MS: &str = "at_ms";
const ANSWER: &str = "answer";

/// A hash has 128 bits, so two keys never get the same record by chance.
const HASH_DIGITS: usize = 32;

/// True if the document with this name is a record. No watch reports such a document.
pub fn is_record(name: &str) -> bool {
    name.strip_prefix(IDEMPOTENCY).is_some_and(|rest| rest.starts_with('/'))
}

/// The number of records that this node has.
pub(crate) fn count(replica: &Replica) -> usize {
    replica.state().collections().find(|(name, _)| *name == IDEMPOTENCY).map_or(0, |(_, count)| count)
}

/// A request with a key, while it runs.
#[derive(Debug)]
pub(crate) struct KeyedRequest {
    pub(super) scope: String,
    address: Address,
    fingerprint: String,
    created_id: Mutex<Option<String>>,
    is_applied: AtomicBool,
}

/// The outcome of an earlier request with the same key.
#[derive(Debug)]
pub struct Replay {
    /// The receipt of the write.
    pub receipt: Receipt,
    /// The id of the task, message or item that the request created. Empty for other requests.
    pub created_id: String,
}

/// A record, as this node has it.
pub(super) struct Found {
    pub is_same_request: bool,
    /// The last op of the first write.
    pub dot: Dot,
    pub replay: Replay,
}

impl KeyedRequest {
    pub(super) fn new(scope: &str, key: &IdempotencyKey, request: &[&[u8]]) -> Result<Self, AddressError> {
        let name = [scope.as_bytes(), key.as_str().as_bytes()];
        Ok(Self {
            scope: scope.to_owned(),
            address: Address::new(IDEMPOTENCY, &hash(&name))?,
            fingerprint: hash(&[&name[..], request].concat()),
            created_id: Mutex::default(),
            is_applied: AtomicBool::new(false),
        })
    }

    pub(super) fn set_created_id(&self, id: &str) {
        *self.created_id.lock() = Some(id.to_owned());
    }

    /// True if this request itself has written the record.
    pub(super) fn is_applied(&self) -> bool {
        self.is_applied.load(Ordering::Relaxed)
    }

    /// The write that creates the record. It must be the last write of its transaction. Then the other writes keep
    /// their indexes in errors, and the last op of the record is the dot of the receipt.
    ///
    /// The write is refused if the record exists. So only one of several concurrent repeats is applied.
    pub fn record(&self, now_ms: u64) -> DocumentWrite {
        let mut fields = Map::new();
        fields.insert(REQUEST.to_owned(), self.fingerprint.as_str().into());
        fields.insert(AT_MS.to_owned(), now_ms.into());
        fields.extend(self.created_id.lock().clone().map(|id| (ANSWER.to_owned(), id.into())));
        DocumentWrite { create_only: true, ..DocumentWrite::new(self.address.clone(), WriteBody::Put(fields)) }
    }

    /// Notes the outcome of the transaction that contains [`KeyedRequest::record`].
    pub fn on_outcome<T>(&self, outcome: Result<T, WriteError>) -> Result<T, WriteError> {
        self.is_applied.fetch_or(outcome.is_ok(), Ordering::Relaxed);
        outcome.map_err(|error| match error {
            // Callers treat a failed precondition as a fact about their own document.
            WriteError::Precondition { address, .. } if address == self.address => {
                WriteError::Busy { detail: "another request with this idempotency key came first".to_owned() }
            }
            error => error,
        })
    }

    /// Reads the record of this key. The receipt names `durability`, and the caller must wait until that is true.
    pub(super) fn find(&self, replica: &Replica, durability: Durability) -> Option<Found> {
        let name = self.address.as_str();
        let fields = replica.view(name)?.fields;
        let text = |field| fields.get(field).and_then(Json::as_str).unwrap_or_default();
        // Both sides of a partition may have written the record. The fields show the later write.
        let entries = replica.state().document(name)?.cells().flat_map(|cell| cell.valued());
        let dot = entries.max_by_key(|entry| (entry.at, entry.dot))?.dot;
        let writer = replica.state().replica_table.id(dot.slot());
        let token = SessionToken::of_write(writer, dot.seq());
        let receipt =
            Receipt { dot: Some(WriteId::new(*writer, dot.seq())), token, durability, version: None, replayed: true };
        let replay = Replay { receipt, created_id: text(ANSWER).to_owned() };
        Some(Found { is_same_request: text(REQUEST) == self.fingerprint, dot, replay })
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

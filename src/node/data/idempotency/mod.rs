//! Idempotency keys: a request with a key changes the documents once, even if the caller repeats the request.
//!
//! The node adds a *record* to the write, in the same transaction. The record is a document in the system collection
//! `idempotency`. So every disk and every node has both the write and its record, or neither. A node that has the
//! record answers a repeat from it. A node that does not have the write yet applies the repeat again.
//!
//! Folkmoot's client libraries give their writes sequence numbers instead of keys. Such a write takes the same path,
//! but all writes of a client share one record.
//!
//! | file | purpose |
//! |---|---|
//! | `fingerprint` | describes writes as text, for their fingerprint |
//! | `record` | writes and reads the record of one request |
//! | `once` | runs a request, or replays its first answer. Start reading here |
//! | `numbered` | issues tickets, and prepares the node for a numbered write |
//! | `quota` | limits the keys of one access token |
//!
//! [`upkeep::idempotency`](folkmoot_fleet::upkeep::idempotency) deletes old records.

mod fingerprint;
mod numbered;
mod once;
mod quota;
mod record;
#[cfg(test)]
mod tests;

pub use folkmoot_contract::{IdempotencyKey, KEY_BYTES_MAX, ParseKeyError};
pub use numbered::issue_ticket;
pub use once::{IdempotencyError, IdempotentOutcome, KeyRetention, run_once};
pub(crate) use once::{KeyBudget, key_usage, write_once};
pub use record::ReplayedAnswer;
pub(crate) use record::{IdempotentRequest, record_count};

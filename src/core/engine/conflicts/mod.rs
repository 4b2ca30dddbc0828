//! Keeps the list of current conflicts. After each change, the document and the rules over its collection are checked
//! again.
//!
//! | file | purpose |
//! |---|---|
//! | `list` | the list of conflicts: by id, by document, by collection |
//! | `detection` | finds the conflicts of documents after a change |
//! | `scans` | lists the documents that a new schema or policy affects |
//! | `across` | checks rules over whole collections, from time to time |
//! | `reading` | [`Documents`]: reads documents and resolves their conflicts |
//! | [`escalation`] | acts on conflicts that wait for too long |
//! | `siblings` | records overruled values in the ledger |

mod across;
mod detection;
pub mod escalation;
mod list;
mod reading;
mod scans;
mod siblings;
#[cfg(test)]
mod tests;

pub use across::{BrokenRules, RuleCheck};
pub use detection::PreviewSlice;
pub use list::{Conflicts, Progress};
pub(super) use list::{Context, Difference, Finding};
pub use reading::Documents;

pub(super) use crate::document::address::collection_of;

/// The collection of the API's access tokens.
pub const TOKENS: &str = "tokens";
/// The collection of the requests that had an idempotency key.
pub const IDEMPOTENCY: &str = "idempotency";
/// The collection of the last numbered write of each client.
pub const REPEATS: &str = "repeats";
/// The collection of the messages between workers and agents.
pub const MAILBOXES: &str = "mailboxes";
/// The collection of the replicated entries of the cache.
pub const CACHE: &str = "cache";

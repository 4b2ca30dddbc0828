//! Deletes documents after their time to live, in the collections whose schema has `ttl_delete`.
//!
//! A deletion has two stages. First a mark hides the document, and a concurrent renewal makes the mark invalid. Later a
//! cleanup frees the memory. [`document::expiry`](folkmoot_core::document::expiry) explains the mark.
//!
//! | file | purpose |
//! |---|---|
//! | `marking` | finds the documents whose time to live has ended. Start reading here |
//! | `ages` | remembers the age of writes across restarts |
//! | `cleanup` | decides when no renewal can arrive anymore |
//! | `leftovers` | frees the edits that lost against a deletion, and the records of removed increments |
//! | `messages` | removes expired messages, in the same sweep |

mod ages;
mod cleanup;
mod leftovers;
mod marking;
mod messages;
#[cfg(test)]
mod tests;

pub(crate) use ages::{Ages, NotedAges, SavingAges};
pub(crate) use cleanup::clean_up;
pub(crate) use marking::mark_expired;

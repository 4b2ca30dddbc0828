//! Knowledge: the items of the collection `knowledge`, and the observations in the memories of agents. Both are
//! *statements*. The node compares them, and records each related pair as a
//! [knowledge conflict](folkmoot_core::conflict::knowledge).
//!
//! No decision changes a statement. A read computes from the conflicts which statements are *superseded*.
//!
//! | file | |
//! |---|---|
//! | `handle` | adds and compares statements. Start here |
//! | `search` | lists statements by words and by meaning |
//! | `statement` | reads statements from documents, and writes the replacement of a pair |
//! | `conflicts` | the conflicts, and the cycles among their decisions |
//! | `state` | follows the documents, and knows which statements are superseded |
//! | `upkeep` | writes and removes conflicts and replacements |
//! | `schedule` | the work that waits for this member's turn |
//! | `vectors` | stores vectors beside their texts |

mod conflicts;
mod handle;
mod schedule;
mod search;
mod state;
mod statement;
mod upkeep;
mod vectors;

pub use handle::{Added, Knowledge, KnowledgeError, added_knowledge};
pub use statement::{COLLECTION, ENTITIES, MEMORY_DEFAULT, OBSERVATIONS};
pub(crate) use upkeep::{follow, replacement_writes};

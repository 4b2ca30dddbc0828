//! The knowledge that agents share, on a real node. It consists of *statements*: the items of the collection
//! `knowledge`, and the observations in the memories of agents. The node compares them, and records each pair that
//! contradicts, repeats or overlaps as a [knowledge conflict](folkmoot_core::conflict::knowledge).
//!
//! No decision changes a statement. A read computes from the conflicts which statements are *superseded*.
//! [`folkmoot_fleet::knowledge::conflicts`] has these rules. Nothing here deletes: [`folkmoot_fleet::upkeep`] does.
//!
//! | file | |
//! |---|---|
//! | `handle` | adds and compares statements. Start here |
//! | `search` | lists statements by words and by meaning |
//! | `statement` | reads the documents of statements, and prepares them for the index |
//! | `state` | follows the documents, and knows which statements are superseded |
//! | `upkeep` | writes conflicts and replacements |
//! | `schedule` | the work that this member delays according to its rank |
//! | `vectors` | stores vectors beside their texts |

mod handle;
mod schedule;
mod search;
mod state;
mod statement;
mod upkeep;
mod vectors;

pub use folkmoot_fleet::knowledge::statement::{COLLECTION, ENTITIES, OBSERVATIONS, RELATIONS};
pub use handle::{Added, Knowledge, KnowledgeError, with_findings};
pub use statement::MEMORY_DEFAULT;
pub(crate) use upkeep::{replacement_writes, run_upkeep};

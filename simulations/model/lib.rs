//! The reference model of merges, which says what a reader may see after any set of writes to one document.
//!
//! The model is a second opinion, so it shares no code with the product. It is written from `docs/data/merges.md` and
//! from the table of resolvers in `docs/data/conflicts.md`. To change a rule, change the page first and then the model.
//! Never copy the product's answer, or the model will repeat the product's bugs.
//!
//! A [`History`] keeps every write, with its time and the writes that it had seen. [`History::record`] turns a write
//! into *facts*: the values that it names. It also notes which older facts the write ends. [`History::judge`] compares a
//! reader's document with the facts that are left.
//!
//! | | |
//! |---|---|
//! | `schema`, `write` | the types of fields; the routes of writes |
//! | `history` | facts, and who has seen them |
//! | `record` | what a write names and removes, and when it is refused |
//! | `read`, `resolve` | the result for each type; resolvers and their base |
//! | `nested` | edits inside the object of a key |
//! | `tree` | `text` and `json` |
//! | `judge` | compares a document with the allowed results |
//! | [`client`] | makes writes, for the tests of this crate and for the simulator |
//!
//! The model knows nothing of the ledger, of limits, of times to live, of reserved collections, or of indivisible
//! values. It follows the letters of a text and the elements of a list by their values, so these must be unique.

pub mod client;
mod history;
mod judge;
mod nested;
mod read;
mod record;
mod resolve;
mod schema;
mod tree;
mod write;

pub use history::{History, Origin, WRITES_MAX, Writes};
pub use judge::{Document, Fault, Judged};
pub use record::Rejection;
pub use schema::{Field, Kind, Resolver, Schema};
pub use write::{Fields, Operation, PatchStep, Verb, Write};

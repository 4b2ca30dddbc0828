//! Layer 2: documents as packed cells, and writes to them.
//!
//! A document is a set of *cells*, and the state of a cell is its *entries*. Nodes store and send documents in this
//! form. Start with [`cell`](crate::crdt::cell), then [`page`] (many cells in one allocation), then [`packed`] (many
//! pages, one document).
//!
//! A [`schema`] declares the types of the fields, and `infer` infers the types of undeclared fields.
//! [`plan`](plan::plan) turns a write into ops, and a [`view`] reads a document. For each field, `field` and `reading`
//! choose the kind, and then call its type in [`crdt`](crate::crdt), which has the rules. [`decided`] turns the
//! decisions of a quorum into ops. The tests in `story_tests` show all this by example.
//!
//! [`expiry`] deletes a document after its time to live. [`collections`] lists the built-in collections, and
//! [`json`] and [`toml`] read texts from outside. [`evolution`] checks and merges changes of a schema, and `names`
//! applies renames. A [`path`] names a field, or one key of a map. [`leftovers`] are the cells that outlive a deletion.
//! A [`Revision`] is a [`patch`], field by field. `named`, `map_keys` and `json_parts` read only the parts of a document
//! that a request names. `docs/data/merges.md` states the rules.
//!
//! This layer does not know the node's clock, or which peers are connected.

#[allow(missing_docs, reason = "only our own crates use it")]
pub mod batch;
pub mod builtin;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod codec;
pub mod cold;
pub mod collections;
pub mod decided;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod draft;
pub(crate) mod edit;
pub mod evolution;
pub(crate) mod excerpt;
pub mod expiry;
mod field;
pub mod field_path;
pub(crate) mod folding;
mod infer;
pub mod json;
mod json_parts;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod kinds;
pub mod leftovers;
mod map_keys;
mod named;
mod names;
mod number;
pub(crate) mod packed;
pub(crate) mod page;
mod page_list;
pub mod patch;
pub mod path;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod plan;
pub(crate) mod reading;
mod revision;
pub mod rule;
pub mod schema;
pub mod settings;
#[cfg(test)]
mod story_tests;
pub mod toml;
pub mod view;

pub use crate::crdt::cell::{CellKey, CellRef, EntryRef};
pub use address::{Address, AddressError};
pub use builtin::builtin;
pub use edit::{Indivisible, PathSet};
pub use excerpt::{contestable_part, may_have_siblings};
pub use folkmoot_base::address;
pub use map_keys::KeyLookup;
pub use named::{NamedParts, PatchedParts};
pub use packed::Document;
pub use plan::{Edit, PlanError, PlannedOp, Planner, Write, plan};
pub use revision::{Patch, PatchError, Revision};
pub use schema::{Field, Schema, SchemaError};
pub use view::{DocumentView, FieldReadResult, Sibling, etag, exists};

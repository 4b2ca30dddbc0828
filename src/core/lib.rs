//! The core of Folkmoot: documents, conflicts, history, replication and consensus. It does no I/O, reads no clock and
//! draws no random numbers. Start with [`engine::Replica`]. Programs use the crate `folkmoot`.

#![warn(missing_docs)]

pub mod clock;
pub mod conflict;
pub mod crdt;
pub mod document;
pub mod engine;
#[doc(hidden)]
pub mod fuzz;
pub mod history;
pub mod query;

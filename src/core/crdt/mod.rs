//! Layer 1: field types. They define how a set of live entries is read, and which ops a change writes.
//!
//! To apply an op, the engine removes the dots that the op supersedes and adds the op's own entry. It does this the
//! same way for every type ([`cell`]). So a type has only two parts. A *read rule* turns the live entries of a field
//! into a value. This value depends only on the entries, so all nodes with the same entries read the same value. A
//! *plan* turns a request (`increment by 3`) into ops: each has a value, and the dots that it supersedes. A node can
//! supersede only dots that it has seen.
//!
//! Each type has one file, which says what it stores, how it is read, and what a write changes. The file also answers
//! the questions in [`rules`]: which value wins, what counts as overruled, and how a past value is restored.
//!
//! | types | file |
//! |---|---|
//! | `lww`, `fww`, `mv`, `contested` | [`register`]. [`ancestry`] finds the base of a merge |
//! | `flag`; `max`, `min` | [`flag`]; [`extreme`] |
//! | `gcounter`, `pncounter` | [`counter`] |
//! | `gset`, `orset` | [`set`] |
//! | `map`; the objects inside it | [`map`]; [`object`] |
//! | `text`; `json` | [`text`]; [`json`]. Both are stored by [`collaborative`] |
//! | `quorum` | [`quorum`] |
//!
//! A type gets the entries of a cell ([`live`]) or the cells of a [`field`], and writes through a [`plan`]. Nothing in
//! `crdt` knows schemas, pages, connections or the current time. Start with [`live`] and [`register`]. `law_tests`
//! tests every kind against the same laws.

pub(crate) mod alignment;
pub mod ancestry;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod cell;
pub(crate) mod collaborative;
pub mod counter;
pub mod creation;
pub(crate) mod extreme;
pub(crate) mod field;
pub(crate) mod flag;
pub(crate) mod json;
pub(crate) mod kind;
#[cfg(test)]
mod law_tests;
pub(crate) mod live;
pub mod map;
pub(crate) mod object;
pub(crate) mod plan;
pub(crate) mod quorum;
pub(crate) mod register;
mod rules;
pub(crate) mod set;
pub(crate) mod text;
pub(crate) mod text_diff;
pub(crate) mod text_positions;
pub mod value;

pub use ancestry::NoBase;
pub use counter::{CountError, Overflow};
pub use folkmoot_base::named;
pub use kind::FieldKind;
pub use live::{CellOp, CellState, LiveEntry};
pub use named::UnknownName;
pub use register::Resolver;
pub use rules::Family;
pub use value::{Value, ValueError};

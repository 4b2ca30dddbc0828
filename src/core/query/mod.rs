//! Layer 4: finds documents by their values.
//!
//! Start with [`Filter`]. It parses a CEL expression, and tests one document at a time. A [`Path`] names a value in a
//! document. A [`Key`] encodes a value for sorting. An [`Index`] maps keys to documents.
//!
//! Nothing here knows where documents are stored. The caller supplies their values through [`Fields`], for
//! example with a [`Reader`].

mod condition;
mod error;
mod filter;
mod hints;
mod index;
mod key;
mod path;
mod reader;
#[cfg(test)]
mod tests;
mod types;

pub use condition::{Undecided, type_of};
pub use error::QueryError;
pub use filter::{FILTER_BYTES_MAX, Filter};
pub use index::Index;
pub use key::{KEY_TEXT_BYTES_MAX, Key, Ranges};
pub use path::{Column, Fields, Mention, Path, shorthands};
pub use reader::{Reader, Resolve, Source};
pub use types::TypeCheck;

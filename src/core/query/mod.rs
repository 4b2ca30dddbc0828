//! Layer 4: finds documents by their values.
//!
//! Start with [`Filter`]. It parses a CEL expression, and tests one document at a time. A [`FieldPath`] names a value
//! in a document. A [`SortKey`] encodes a value for sorting. A [`SecondaryIndex`] maps keys to documents.
//!
//! Nothing here knows where documents are stored. The caller supplies their values through [`FieldSource`], for
//! example with a [`FieldReader`].

mod condition;
mod error;
mod filter;
mod hints;
mod index;
mod key;
mod outline;
mod path;
mod read_once;
mod reader;
#[cfg(test)]
mod tests;
mod types;

pub use condition::{UndecidedReason, type_of};
pub use error::QueryError;
pub use filter::{FILTER_BYTES_MAX, Filter};
pub use index::SecondaryIndex;
pub use key::{KEY_TEXT_BYTES_MAX, KeyRanges, SortKey};
pub use path::{COLUMNS_BYTES_MAX, Column, FieldMention, FieldSource, shorthands};
pub use reader::{FieldReader, FieldReaderContext, ResolveFn};
pub use types::TypeCheck;

pub use crate::document::field_path::FieldPath;

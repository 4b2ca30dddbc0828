//! Reads past states of documents from the archive, and writes them back.
//!
//! `typed_time` and `moment` turn the user's words for a time into a stamp.
//! `state` reads the documents at a moment, and `diff`
//! compares two states. `future_stamps` finds writes whose stamps are wrong. `versions` follows the changes through
//! time. `request` checks a restore, `target` decides how far a document can go back, and `restore` writes the result.
//! All reads use today's schemas and policies. `recent` lists the latest changes of all documents, and
//! `overruled` finds the values of a version that lost against a concurrent write. `authors` says who has made a
//! write, and `sibling_authors` remembers that for reads of the present.

mod authors;
mod diff;
mod error;
mod future_stamps;
mod moment;
mod overruled;
mod recent;
mod request;
mod restore;
mod sibling_authors;
mod state;
mod target;
#[cfg(test)]
pub(crate) mod tests;
pub mod typed_time;
mod versions;
mod view;

pub use error::PastError;
pub(crate) use moment::was_clock_behind;
pub use moment::{Moment, ParseMomentError};
pub(super) use sibling_authors::SiblingAuthors;
pub use state::{History, PastPage, parse_selection};
pub(crate) use state::{MomentReader, StateAtMoment, resolve_copy};
pub use versions::{PastChange, replay_where};

use folkmoot_core::document::Document;
use folkmoot_core::document::patch::{text_bytes, tree_bytes};

use crate::runtime::trees::tree_bytes_of_document;

/// A page or a batch ends when its values have this size.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// Values also count by their memory, so that the tree of a page takes at most this many times its size.
const TREE_GROWTH_MAX: usize = 8;

/// What a value adds to the size of a page.
fn weight_of_value(value: &serde_json::Value) -> usize {
    text_bytes(value).max(tree_bytes(value) / TREE_GROWTH_MAX)
}

/// What a document adds to the size of a page.
fn weight_of_document(document: &Document) -> usize {
    document.bytes().max(tree_bytes_of_document(document) / TREE_GROWTH_MAX)
}

//! Finds documents by their values: filters, sorts and counts them.
//!
//! `request` has [`Query`] and [`Node::find`](crate::Node::find). `scan` visits the documents that match, with an
//! index if there is one. `search` makes a page from them, and `sorted` makes a page in the order of field values.
//! `cursors` keeps that order between pages. `groups` counts and adds up. `validation` detects typos and wrong types.
//! `scheduler` shares the threads. `builtin_indexes` has the indexes that no schema declares.
//! `projection` reads the selected values. `defaults` supplies the values that a task does not store, and `unstored`
//! refuses those of a worker.
//!
//! `nearest` finds documents by their embeddings. `matrix` keeps a compressed copy of them. `embedder` computes the
//! embedding of a text, and `texts` says which texts lack one.
//!
//! A search runs on its own thread. It holds the replica's lock only to copy a slice of documents, and the copies share
//! their memory with the originals. It evaluates the filter without the lock. All copies show one
//! snapshot.

mod builtin_indexes;
mod cursors;
mod defaults;
pub(crate) mod embedder;
mod groups;
mod matrix;
mod nearest;
mod projection;
mod request;
mod scan;
mod scheduler;
mod search;
mod sorted;
#[cfg(test)]
mod tests;
pub(crate) mod texts;
mod unstored;
mod validation;

pub(crate) use defaults::{OF_EXPIRY, Queried, WithFormerNames, expired_of, is_about_expiry};
pub use folkmoot_fleet::vector::VectorError;
pub use nearest::Nearest;
pub(crate) use nearest::find_nearest;
pub(crate) use request::matching_names;
pub use request::{FindError, Found, Paging, Query, check_filter};
pub(crate) use scheduler::{
    SearchPermit, SharedSearchState, free_search_memory, run_on_search_thread, run_on_watch_thread,
};
pub(crate) use unstored::refuse_unstored;

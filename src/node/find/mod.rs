//! Finds documents by their values: filters, sorts and counts them.
//!
//! `request` has [`Query`] and [`Node::find`](super::Node::find). `walk` visits the documents that match, with an index
//! if there is one. `search` makes a page from them, and `sorted` makes a page in the order of field values.
//! `cursors` keeps that order between pages. `names` detects typos and wrong types. `turns` shares the threads.
//!
//! A search runs on its own thread. It holds the replica's lock only to copy a slice of documents, and the copies share
//! their memory with the originals. It evaluates the filter without the lock.

mod cursors;
mod names;
mod request;
mod search;
mod sorted;
#[cfg(test)]
mod tests;
mod turns;
mod walk;

pub use request::{FindError, Found, Paging, Query};
pub(super) use turns::Searches;

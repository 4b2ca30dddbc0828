//! The formats of a replica's durable data: the key-value rows of its store, and the records of its write-ahead log.
//! These are plain types and bytes. [`disk`](super::disk) decides when they are written.
//!
//! | | |
//! |---|---|
//! | [`persist`] | the writes that the replica asks for |
//! | [`keys`] | the rows of the store |
//! | [`journal`] | the changes in a record of the log |
//! | [`log`] | the files of the log, and how to tell damage from a torn write |

pub mod journal;
pub mod keys;
pub mod log;
pub mod persist;

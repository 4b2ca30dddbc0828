//! The data that a replica asks its disk to store.
//!
//! A *commit* appends one record to the write-ahead log, and costs one sync. A *flush* writes the changes of many
//! commits to the store. A start loads the store, and replays the records after the last flush.
//!
//! | | |
//! |---|---|
//! | [`persistence`], [`timer`] | when to commit and when to flush |
//! | [`persist`] | the writes that the replica asks for |
//! | [`journal`] | the changes in a record |
//! | [`log`] | the files of the log, and how to tell damage from a torn write |
//! | [`rows`] | the rows of the store, and loading them |
//! | [`replay`] | applying the log at a start |
//! | [`salvage`] | recovering data from a damaged store |
//! | [`removal`] | when removal records can be deleted |

pub mod journal;
pub mod log;
pub mod persist;
pub(crate) mod persistence;
pub(crate) mod removal;
pub mod replay;
pub mod rows;
pub mod salvage;
pub(crate) mod timer;

#[cfg(test)]
mod tests;

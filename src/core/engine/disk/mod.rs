//! Decides when the replica writes its data to the disk, and loads the data when the node starts. [`rows`](super::rows)
//! defines the formats.
//!
//! A *commit* appends one record to the write-ahead log, and costs one sync. A *flush* writes the changes of many
//! commits to the store. A start loads the store, and replays the records after the last flush.
//!
//! | | |
//! |---|---|
//! | [`persistence`] | when to commit and when to flush |
//! | [`load`] | loading the rows of the store |
//! | [`replay`] | applying the log at a start |
//! | [`salvage`] | recovering data from a damaged store |
//! | [`tombstones`] | when tombstones can be deleted |

pub mod load;
pub(crate) mod persistence;
pub mod replay;
pub mod salvage;
pub(crate) mod tombstones;

#[cfg(test)]
mod tests;

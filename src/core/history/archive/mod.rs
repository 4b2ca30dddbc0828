//! The archive keeps past ops, so that a node can read documents as they were at any time.
//!
//! > The state at the time T is the join of all ops that are stamped up to T.
//!
//! The archive is a set of immutable *segments*. Each one is sorted by document, and names the ops that it covers. A
//! *base* is a segment that covers a whole clock, but leaves out the ops that were already replaced at its time. A read
//! takes one base, and adds the ops of the other segments that the base does not cover. It ignores all ops outside the
//! node's live clock. So discarded writes do not reappear.
//!
//! | | |
//! |---|---|
//! | [`ranges`] | sets of dots with gaps |
//! | [`segment`], [`merge`] | the format of a segment; reading several segments at once |
//! | [`files`] | the interface to the disk |
//! | [`store`] | the segments of a node, and new ops on their way into a segment |
//! | [`view`], [`base`] | reading the past; making a base |
//! | [`lifetimes`], [`stamps`] | the indexes that find one version of a document, and the writes of a time |
//! | [`cache`] | keeping these indexes between reads |
//! | [`timeline`] | reading all versions of a busy document |
//! | [`authors`] | finding who has made a write |
//! | [`concurrency`] | finding the writes of a document that had not seen each other |
//! | [`upkeep`] | when to merge segments, make a base, or delete old history |
//! | [`throttle`] | pauses in long work |
//! | [`exchange`] | fetching missing ops from peers |

mod authors;
mod base;
mod cache;
mod concurrency;
mod coverage;
mod exchange;
mod files;
#[cfg(test)]
mod index_tests;
mod lifetimes;
mod merge;
mod ranges;
mod segment;
mod stamps;
mod store;
#[cfg(test)]
mod tests;
mod throttle;
mod timeline;
mod upkeep;
mod view;

pub use authors::Authors;
pub use base::LiveStateSnapshot;
pub use concurrency::{ConcurrentWrites, competes};
pub use exchange::{ExchangeOutput, HistoryExchange};
pub use files::{ArchiveError, ArchiveFiles, MemoryFiles};
pub use merge::Selection;
pub(crate) use merge::{SegmentMerger, SegmentOps};
pub(crate) use ranges::{OpRange, OpRanges};
pub use segment::OmittedFields;
pub(crate) use segment::{PastOp, Segment, SegmentKind, SegmentSource, SegmentSummary, SegmentWriter};
pub(crate) use store::segment_of_batches;
pub use store::{Archive, ArchiveDamage};
pub use timeline::DocumentTimeline;
pub use upkeep::{ArchiveContext, ArchiveSpace, ArchiveUpkeep, EarlyTruncation, Retention};
pub use view::{ArchiveMutant, ArchiveView, ArchivedChange, LiveStateInfo, PastState};

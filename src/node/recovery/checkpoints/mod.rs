//! Checkpoints: copies of the whole state in a directory or in S3. See `docs/cluster/checkpoints.md`.
//!
//! ```text
//! writer       the schedule; writes a checkpoint and verifies it. Start reading here
//! capture      takes the snapshot
//! encode       compresses the snapshot on several threads
//! shipper      ships the changes between checkpoints
//! standby      chooses the member that ships
//! merging      chooses the small files of changes to merge
//! handle       the operations for programs and the API; status and metrics
//! retention    chooses the checkpoints to delete
//! pruning      deletes them, also for the disk budget
//! reader       reads a chain piece by piece. Needs no node
//! catalog      names and lists the checkpoints of a destination. Needs no node
//! source       chooses the checkpoint for a path that a person gives. Needs no node
//! rescue       makes a checkpoint from what is left in a damaged data directory. Needs no node
//! destination  files in a directory or in a bucket
//! s3           files in a bucket; repeats the requests that fail or get no answer
//! mount        notices that a directory has lost its mount
//! threads      gives each operation on a directory a time limit
//! ```
//!
//! No checkpoint gets its final name before it was read back and verified, and none changes afterwards. No file is in
//! memory as a whole. Unless an operator asks for it, a node never deletes the checkpoints of another node or cluster,
//! except for the old ones of members that have left its cluster. It never deletes a manual checkpoint by itself.

mod capture;
mod catalog;
mod destination;
mod encode;
mod error;
mod handle;
mod merging;
mod mount;
mod pruning;
mod reader;
mod rescue;
mod retention;
#[cfg(feature = "s3")]
mod s3;
mod shipper;
mod source;
mod standby;
mod threads;
mod writer;

pub use capture::capture;
pub use catalog::is_checkpoint_id;
pub use error::CheckpointsError;
pub use handle::Checkpoints;
pub use reader::Export;
pub use rescue::{Reassembly, RescuedStore, rescue};
pub use source::Source;
pub(crate) use writer::CheckpointWriter;
pub use writer::Schedule;

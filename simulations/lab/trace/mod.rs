//! A recorded trace of a production cluster, as writes. The simulator and the trial send them to their nodes.
//!
//! `files` opens the files, and `rows` parses them. `plan` assigns tasks to workers, and turns the events into writes.

mod files;
mod plan;
mod rows;

pub use files::TraceFiles;

//! Watches the documents that match a filter. The watch says when a document enters the filter, changes, or leaves.
//!
//! The node keeps a *mirror* of the documents that the reader holds. Every event is a difference between the mirror and
//! the current state. So the events are always consistent, even if the node checks a document twice or too late. To
//! resume a watch, the node rewinds the mirror to the last event that the reader has received.
//!
//! | file | purpose |
//! |---|---|
//! | `stream` | opens and resumes a watch. Start reading here |
//! | `session` | chooses the next document to check |
//! | `router` | tells a watch of those changes only that may concern its filter |
//! | `mirror` | the documents that the reader holds, and how to undo the last events |
//! | `sessions` | keeps broken watches for a while, within a memory limit |

mod mirror;
mod router;
mod session;
mod sessions;
mod stream;
#[cfg(test)]
mod tests;

pub(crate) use router::Routers;
pub use session::FilteredWatchSpec;
pub use sessions::WATCHED_MAX;
pub(crate) use sessions::{WatchSessions, forget_idle_sessions};
pub(super) use stream::watch_resolved;
pub use stream::{FilterEvent, FilterEvents, watch_filtered};

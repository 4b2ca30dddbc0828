//! Applies a write in one step under the replica's lock. Then waits for the requested durability.
//!
//! | file | purpose |
//! |---|---|
//! | `transaction` | [`Node::write`](crate::Node::write) and its receipt. Start reading here |
//! | `request` | the write of one document, and its size |
//! | `checks` | the list of all checks, and who is exempt from them |
//! | `protection` | the checks on the planned ops, which protect built-in documents |
//! | `rules` | the checks against the rules of schemas |
//! | `task_fields` | completes a plain write of a task with its protected fields |
//! | `apply` | plans the write with or without the lock, and applies it |
//! | `group` | applies the small writes of many clients in one step |
//! | `multi_write` | applies the writes of a shared request in one step |
//! | `shared_write` | one write of a shared request: of documents, a new task, or a message |
//! | `update_locks` | lets the updates of one document wait for each other |
//! | `locks` | fences and confirms the writes under a lock |
//! | `decision` | turns a write into a decision of the voters |
//! | `deletion` | asks the voters if a task, a VM, a job's record or a capacity is deleted or returns |
//! | `durability` | waits for the disks |

mod apply;
mod checks;
pub(crate) mod decision;
mod deletion;
mod durability;
mod group;
mod locks;
mod multi_write;
mod protection;
mod request;
mod rules;
mod shared_write;
pub(super) mod task_fields;
mod transaction;
mod update_locks;

pub(crate) use checks::WriteOrigin;
pub(crate) use durability::{wait_clock_durable, wait_seq_on_disk};
pub use folkmoot_contract::Durability;
pub use folkmoot_fleet::write::WriteError;
pub(crate) use group::OpenCommitGroup;
pub use locks::RequestLocks;
pub use multi_write::{AppliedWrite, MultiWriteOutcomes, WriteOutcome, replayed_writes, write_each};
pub(crate) use request::Unchanged;
pub use request::{DocumentWrite, IfMatch, Missing, WriteBody};
pub(crate) use shared_write::ReadyWrite;
pub use shared_write::{Created, SharedWrite};
pub(crate) use transaction::TRIES_MAX;
pub use transaction::{Receipt, decided_receipt};
pub(crate) use update_locks::UpdateLocks;

pub use crate::runtime::write_id::WriteId;

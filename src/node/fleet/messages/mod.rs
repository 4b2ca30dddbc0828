//! Messages between workers and agents. [`folkmoot_fleet::messages`] explains how they are stored, and
//! why none is lost.
//!
//! | file | purpose |
//! |---|---|
//! | `handle` | sends, reads, subscribes and acknowledges. Start reading here |
//! | `reports` | reports conflicts and contradictions to the affected receivers |
//! | `quoting` | builds the messages that quote knowledge and conflicts |
//!
//! [`folkmoot_fleet::upkeep`] removes expired messages.

mod handle;
mod quoting;
mod reports;

pub use handle::{InboxEvent, Messages, Sent};
pub(crate) use quoting::knowledge_message;
pub(crate) use reports::send_reports;

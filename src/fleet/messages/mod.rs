//! Messages to one worker or agent, to a group, or to all. They need no quorum.
//!
//! A *mailbox* has the messages for one name, for one group, or for all. An *inbox* is the set of mailboxes that one
//! receiver reads. A *stream* has the messages that one replica wrote into one mailbox with one priority.
//!
//! Three rules give the guarantees of `docs/fleet/messages.md`:
//!
//! 1. Each send raises one counter of the whole cluster, and uses the new value as the message's *number*. This write
//!    replaces the counter's old entries. So no node applies a message before the messages that its writer had (rule R1
//!    in `ARCHITECTURE.md`), and those messages have lower numbers.
//! 2. A node gets the messages of a stream in order and without gaps. So one number for each stream says what a
//!    receiver has acknowledged. A late message from the other side of a partition is in another stream.
//! 3. The full mailbox of one receiver refuses the sender. A shared one drops its oldest message, and a *notice* takes
//!    its place in the stream.
//!
//! | file | purpose |
//! |---|---|
//! | `message` | the types of a message, and their limits. Start reading here |
//! | `layout` | the names and fields of the documents |
//! | `sending` | plans a send, and makes room in a full mailbox |
//! | `reading` | reads an inbox, and plans an acknowledgement |
//! | `position` | what a receiver has acknowledged |
//!
//! # Known limits
//!
//! - At a node that lags, a reader of all messages of a task can get a dropped message after a later one.

mod layout;
mod message;
mod position;
mod reading;
mod sending;
#[cfg(test)]
mod tests;

pub use layout::{COLLECTION, COUNTER, is_expired, sent_by};
pub use message::{
    BODY_BYTES_MAX, Dropped, GROUPS_MAX, KEPT_MAX, MESSAGES_MAX, Message, MessageError, OutgoingMessage, Priority,
    Recipient, TTL_MS_DEFAULT, TTL_MS_MAX,
};
pub use position::{Position, STREAMS_PRESENTED_MAX, STREAMS_STORED_MAX};
pub use reading::{Delivery, Inbox, PAGE_MAX, Page, read_task};
pub use sending::{SendPlan, may_have_dropped, plan_send};

//! Encodes the messages of a link, and keeps them small. A vector clock gains a row each time that any node starts, so
//! the clocks of a long-lived cluster are too large to send in full.
//!
//! | | |
//! |---|---|
//! | [`base`] | the two sides of a new link find a clock that both know |
//! | [`messages`] | sends and receives messages, and announces the replicas that they name |
//!
//! Each clock then travels as a difference from [one that the receiver knows](super::message::references). The rest of
//! the engine sees only whole clocks and its own slots.

pub(crate) mod base;
pub(crate) mod messages;
#[cfg(test)]
mod tests;

//! Keeps messages small in an old cluster, whose clocks have a row for each start.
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

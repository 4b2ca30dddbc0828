//! Keeps messages small in an old cluster, whose clocks have a row for each start.
//!
//! | | |
//! |---|---|
//! | [`base`] | the two sides of a new link find a clock that both know |
//! | [`references`] | each clock travels as a difference from one that the receiver knows |
//! | [`messages`] | sends and receives messages, and announces the replicas that they name |
//!
//! The rest of the engine sees only whole clocks and its own slots.

pub(crate) mod base;
pub(crate) mod messages;
pub(crate) mod references;
#[cfg(test)]
mod tests;

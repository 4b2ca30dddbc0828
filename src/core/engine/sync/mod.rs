//! Sync: how two nodes find and send what one of them lacks.
//!
//! | | |
//! |---|---|
//! | [`pull`], [`serve`] | the two sides of a catch-up |
//! | [`chunk`] | the cells that a catch-up sends |
//! | [`reconcile`], [`compare`], [`iblt`] | find the differences between two states |
//! | [`check`] | detect and repair states that differ although their clocks are equal |

pub mod check;
pub mod chunk;
pub mod compare;
pub mod iblt;
pub mod pull;
pub mod reconcile;
pub mod serve;

#[cfg(test)]
mod tests;

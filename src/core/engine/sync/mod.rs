//! Sync: how two nodes find and send what one of them lacks.
//!
//! | | |
//! |---|---|
//! | [`pull`], [`serve`] | the two sides of a catch-up |
//! | [`chunk`] | the cells that a catch-up sends |
//! | [`reconcile`], [`compare`], [`iblt`] | find the differences between two states |
//! | [`check`] | detect and repair states that differ although their clocks are equal |

pub(crate) mod check;
pub(crate) mod chunk;
pub(crate) mod compare;
pub(crate) mod iblt;
pub(crate) mod pull;
pub(crate) mod reconcile;
pub(crate) mod serve;

#[cfg(test)]
mod tests;

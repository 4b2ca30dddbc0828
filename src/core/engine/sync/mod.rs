//! Anti-entropy: how two nodes find and send what one of them lacks. One such session is a *catch-up*.
//!
//! | | |
//! |---|---|
//! | `synchronizer` | owns the parts below, and routes their messages |
//! | [`pull`], [`serve`] | the two sides of a catch-up |
//! | [`joining`] | the receiver's join of the cells, in slices |
//! | [`missing`], [`puller`], [`flow_control`] | when a catch-up runs, with which peer, and how fast |
//! | [`pause`] | keeps live batches off a link that a catch-up needs |
//! | [`source`], [`chunk`](super::message::chunk), [`staged`] | its cells: at the sender, on the link, and at the receiver |
//! | [`request_clock`] | the clock in a request, and the search for forks |
//! | [`reuse`], [`large`] | keep the progress of a catch-up that broke off, also within a large cell |
//! | [`reconcile`], [`join`](super::state::join), [`iblt`] | find the differences between two states |
//! | [`unsent`] | a catch-up from the old store of a forgotten host |
//! | [`check`] | detect and repair states that differ although their clocks are equal |
//!
//! # Known limits
//!
//! - A repair of a divergence is applied in one step, so a large one holds up its node.
//! - If a host's own link is slow, it can fetch the causes of a write from one member while another still sends them.
//!   An import then takes up to twice as long to reach it.
//! - While a member is off, each new link to a voter carries about 55 bytes for every start since.

pub(crate) mod check;
pub(crate) mod flow_control;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod iblt;
pub(crate) mod joining;
pub(crate) mod large;
pub(crate) mod missing;
pub(crate) mod pause;
pub(crate) mod pull;
pub(crate) mod puller;
pub(crate) mod reconcile;
pub(crate) mod request_clock;
pub(crate) mod reuse;
pub(crate) mod serve;
pub(crate) mod source;
pub(crate) mod staged;
mod synchronizer;
pub(crate) mod unsent;

#[cfg(test)]
mod join_tests;
#[cfg(test)]
mod pause_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod thin_tests;

pub use synchronizer::Synchronizer;

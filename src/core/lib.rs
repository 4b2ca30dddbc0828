//! The rules of Folkmoot: how documents merge, how nodes replicate them, and how voters reach consensus.
//!
//! Nothing here does I/O, reads a clock or draws a random number. The caller passes in inputs and the time, and carries
//! out the outputs. That is why a real node and the simulator can run the same code, and why a seed replays exactly.
//!
//! Start reading at [`engine::Replica`], or at [`crdt`] for the field types. To use Folkmoot in a program, depend on
//! the crate `folkmoot` instead.

#![warn(missing_docs)]

pub mod clock;
pub mod conflict;
pub mod crdt;
pub mod document;
pub mod engine;
#[doc(hidden)]
pub mod fuzz;
pub mod history;
pub mod query;

//! The core of Folkmoot: everything that does no I/O, and the simulator that tests it. Programs use the crate
//! `folkmoot`, which exports these modules and describes the layers.

pub mod clock;
pub mod conflict;
pub mod crdt;
pub mod document;
pub mod domain;
pub mod engine;
#[cfg(any(test, feature = "mutants"))]
#[doc(hidden)]
pub mod fuzz;
pub mod history;
pub mod query;
pub mod sim;

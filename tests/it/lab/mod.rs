//! The demo, and scenarios and traces on real processes.

pub mod chaos;
pub mod demo;
pub mod linearizability;
pub mod replay;
pub mod trial;

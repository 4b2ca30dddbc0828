//! The demo, and scenarios and traces on real processes.

pub mod chaos;
pub mod demo;
pub mod replay;

//! The demo, and scenarios and traces on real processes.

pub mod bench;
pub mod chaos;
pub mod demo;
pub mod load;
pub mod replay;

//! The command line.

pub mod bundle;
pub mod conventions;
pub mod doctor;
pub mod program;
pub mod top;

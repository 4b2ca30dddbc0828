//! The command line.

mod advice;
mod bulk;
pub mod bundle;
pub mod conventions;
pub mod doctor;
mod failover;
mod grammar;
pub mod layout;
mod program;
mod selection;
pub mod top;

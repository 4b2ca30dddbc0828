//! `folkmoot doctor`: checks a host and its node, and names the fix for each finding.
//!
//! `gather` reads the facts. It changes nothing, and each of its steps has a time limit. `diagnose` turns the facts
//! into findings, without any I/O. Start reading in `command`.

mod command;
mod diagnose;
mod finding;
pub mod gather;

pub use command::{DoctorArgs, doctor, say_if_string_unused};
pub use diagnose::diagnose;

//! Turns facts into findings. Each check is a function without I/O, so a unit test can provoke each finding.
//!
//! `all` lists the checks in the order of the report.

mod all;
mod clock;
mod disk;
mod limits;
mod node;
mod owners;
mod ports;
mod versions;

pub use all::judge;

/// The fix if this user lacks the permission for a check.
const AS_NODE_USER: &str =
    "Run the doctor as root or as the user of the node, in the container of the node if it has one";

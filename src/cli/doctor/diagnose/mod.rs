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
mod regions;
mod versions;

pub use all::diagnose;

/// The fix for a node that has missed a rotation of the cluster key.
const NEW_JOIN_STRING: &str = "Run `folkmoot invite` on a member with the new key, and restart the affected node with \
                               that string. With the package, write the string into /etc/folkmoot/join, and run `sudo \
                               systemctl restart folkmoot`";

/// The fix if this user lacks the permission for a check.
const AS_NODE_USER: &str = match folkmoot_system::inspection::IS_POSSIBLE {
    true => "Run the doctor as root or as the user of the node, in the container of the node if it has one",
    false => "Run the doctor as root or as the user of the node. The checks of its process need Linux",
};

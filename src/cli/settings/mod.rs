//! The settings of a node. `table` defines each setting once, so start reading there.
//!
//! `entry` has the parts of a definition, and `parse` has the parsers. `flags` makes the flags, and `setup` passes the
//! values to the node. A test writes the table in the manual. [`config`](crate::config) merges the sources.

mod entry;
mod flags;
mod parse;
mod setup;
mod table;
#[cfg(test)]
mod tests;

pub use entry::{Given, Layer, Setting, Shape};
pub use flags::{SettingArgs, hide_most_settings};
pub use parse::{age_ms, socket};
pub use table::{NodeSettings, SETTINGS, keys};

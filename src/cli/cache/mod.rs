//! `cache`: keeps the results of tools. `command` has the subcommands. `run` runs a command if its output is missing.

mod command;
mod key;
mod run;

pub use command::{CacheCommand, cache};

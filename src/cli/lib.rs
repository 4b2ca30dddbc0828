//! The command line. It starts nodes, and talks to them through [`client`](folkmoot_client) like any other program.
//!
//! Data goes to stdout and messages to stderr. The exit codes are stable, so that scripts can rely on them.
//! [`terminal`](folkmoot_terminal) has the code for the output and for the exit codes.
//!
//! Start reading in `args`. `ask` has the parts that the commands share.

mod about;
mod advisor;
mod agent;
mod alerts;
mod args;
mod audit;
mod bundle;
mod ca;
mod cache;
mod capacity;
mod checkpoint;
mod config;
mod conflicts;
mod connections;
mod daemon;
mod doctor;
mod drain;
mod encryption;
mod flags;
mod groups;
mod history;
mod input;
mod instance;
mod job;
mod keys;
mod knowledge;
mod lock;
mod ls;
mod man;
mod mcp;
mod members;
mod message;
mod nearest;
mod overview;
mod partition;
mod policy;
mod read;
mod replica;
mod run;
mod schema;
mod secrets;
mod service;
mod settings;
mod shared_args;
mod status;
mod systemd;
mod task;
mod template;
#[cfg(test)]
mod test_answers;
mod time;
mod token;
mod top;
mod transfer;
mod usage;
mod vm;
mod watch;
mod worker;
mod write;

pub use args::{Cli, main};

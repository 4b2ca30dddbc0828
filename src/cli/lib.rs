//! The `folkmoot` command line. It starts nodes, and talks to them through the [`client`](folkmoot_client) like any
//! other program.
//!
//! Scripts depend on these commands, so data goes to stdout, messages go to stderr, and the exit codes are stable.
//! [`terminal`](folkmoot_terminal) has the code for all three.
//!
//! Start reading in `args`, which leads to each command. What the commands share is in `ask`.

mod about;
mod advisor;
mod agent;
mod alerts;
mod args;
mod attempt;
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
mod deletion;
mod delivery;
mod doctor;
mod drain;
mod encryption;
mod evacuation;
mod flags;
mod groups;
mod guesses;
mod history;
mod import;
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
mod queues;
mod read;
mod replica;
mod resend;
mod restore_plan;
mod rm;
mod run;
mod schema;
mod secrets;
mod selection;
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
mod wait;
mod watch;
mod worker;
mod write;

pub use args::{Cli, main};

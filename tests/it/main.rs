//! Integration tests. They run real node processes on loopback, make them fail and recover, and check from outside what
//! the product promises.
//!
//! The tests do not use the library. They use only the process of a node, its ready line, its HTTP API, its files and
//! its exit code. `hostile` also uses the transport to act as a hostile peer, and `clients` tests the Rust client.
//!
//! Every test has its own cluster. At most two clusters run at the same time. Tests that measure time run alone.
//! Longer variants: `FOLKMOOT_KILL_ROUNDS=200`, `FOLKMOOT_LONG=1`, `FOLKMOOT_TRACES=<folder>`,
//! `FOLKMOOT_REPLAY_NODES=40`. `FOLKMOOT_PROGRAM=<absolute path>` runs another build, such as a release build.

mod harness;

mod admission;
mod advisor_knowledge;
mod alerts;
mod audit;
mod backup;
mod bench;
mod broken;
mod bundle;
mod cache;
mod capacity;
mod checkpoints;
mod clients;
mod conflicts;
mod contract;
mod crash;
mod damage;
mod dashboard;
mod decided;
mod demo;
mod disaster;
mod doctor;
mod durability;
mod encryption;
mod filtered;
mod find;
mod fleet;
mod history;
mod history_cluster;
mod hostile;
mod hosts;
mod huge_pages;
mod idempotency;
mod jobs;
mod join;
mod json;
mod keys;
mod lab;
mod layers;
mod load;
mod locks;
mod log;
mod mcp;
mod mentions;
mod messages;
mod nearest;
mod overruled;
mod pages;
mod partition;
mod partitions;
mod policies;
mod program;
mod refusal;
mod replay;
mod replicas;
mod restored;
mod schemas;
mod secrets;
mod service;
mod services;
mod session;
mod signals;
mod socket;
mod surfaces;
mod tasks;
mod texts;
mod tls;
mod tokens;
mod top;
mod two_agents;
mod vms;

//! Integration tests. They run real node processes on loopback, make them fail and recover, and check from outside what
//! the product promises.
//!
//! The tests do not use the library. They use only the process of a node, its ready line, its HTTP API, its files and
//! its exit code. `hostile` also uses the transport to act as a hostile peer, and `clients` tests the Rust client.
//! `compatibility` uses the transport, the store and the encodings.
//!
//! Every test has its own cluster, and six run at the same time. Tests that measure time run alone.
//! Longer variants: `FOLKMOOT_KILL_ROUNDS=200`, `FOLKMOOT_LONG=1`, `FOLKMOOT_TRACES=<folder>`.
//! `FOLKMOOT_PROGRAM=<absolute path>` runs another build, such as a release build.

mod clients;
mod cluster;
mod commands;
mod compatibility;
mod conflicts;
mod daemon;
mod data;
mod fleet;
mod harness;
mod lab;
mod project;
mod recovery;
mod server;
mod storage;

//! `folkmoot-bench`: measures real node processes of this build, on this machine.
//!
//! | command | |
//! |---|---|
//! | `headline` | the main figures, each beside its goal |
//! | `sustained` | minutes of writes to one node, beside etcd and Redis. The README shows its result |
//! | `peers` | writes, reads, watches and locks on three nodes, beside etcd, Redis and NATS |
//! | `tasks` | contended locks and task queues, beside etcd and BullMQ |
//! | `heal` | the return of a member that has missed many writes, beside etcd |
//! | `load` | three nodes under a high load, and under an overload |
//! | `trial` | a large fleet for an hour, with a production trace and faults |
//!
//! `systems` starts Folkmoot and the systems that it is compared with, and `client` sends them the same requests. `run`
//! lets a long command go on after one of its parts has failed. The results become a table of `measurement`s, or a
//! `page` with `plot`s.
//!
//! `benches/breadth` times each feature through each interface. `calls` is its adapter for the Rust client.
//!
//! Nothing here times the hot paths of the core, because tests count their instructions: see
//! `docs/internals/performance.md`.

mod calls;
mod client;
mod command;
mod headline;
mod heal;
mod load;
mod measurement;
mod page;
mod peers;
mod plot;
mod run;
mod scratch;
mod sustained;
mod systems;
mod tasks;
mod trial;

pub use crate::command::main;

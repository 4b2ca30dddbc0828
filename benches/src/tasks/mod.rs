//! `tasks`: locks and task queues as programs use them, beside etcd and BullMQ.
//!
//! `rows` lists what is measured, and the targets. `command` starts the servers, and lets the systems take turns. The
//! requests come from the JavaScript in `benches/tasks`, because BullMQ needs it, and `client` runs that program.

mod client;
mod command;
mod report;
mod rows;

pub use command::{TasksArgs, tasks};

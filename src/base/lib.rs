//! The plain data that nodes and clients share, such as addresses, edits, conflicts, tasks and workers.
//!
//! This crate exists so that a client can use these types without compiling the engine or the workflows. Add a type
//! here only if both the API and the core or the fleet need it, and give it only methods that need nothing but its own
//! data. The rules that decide a write belong to the layers above, which re-export the types. Nothing here does I/O.

#![warn(missing_docs)]

pub mod address;
pub mod advisor;
pub mod agents;
pub mod alerts;
pub mod attempts;
pub mod audit;
pub mod cache;
pub mod capacity;
pub mod check_answer;
pub mod conflict;
pub mod conflict_reason;
pub mod edit;
pub mod error;
pub mod evaluation;
pub mod fence;
pub mod finding;
pub mod instances;
pub mod json;
pub mod keeper;
pub mod knowledge;
pub mod lease;
pub mod lock;
pub mod messages;
pub mod metrics;
pub mod name;
pub mod named;
mod parse;
pub mod partitions;
pub mod pattern;
pub mod policy;
pub mod requirements;
pub mod resolver;
pub mod selection;
pub mod services;
pub mod session;
pub mod shell;
pub mod task_state;
pub mod tasks;
pub mod time;
pub mod vector;
pub mod vms;
pub mod workers;

pub use parse::ParseError;

//! `folkmoot-bench find`: measures searches and the cost of indexes.
//!
//! `data` makes the documents. `searches` runs the same queries on a node and in `sqlite`. `writes` compares writes with
//! and without indexes. `command` runs both.

mod command;
mod data;
mod searches;
mod sqlite;
mod writes;

pub use command::{FindArgs, find};

/// The result of a measurement. `command` reports all errors in the same way.
type Measured<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

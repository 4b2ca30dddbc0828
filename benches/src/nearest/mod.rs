//! `folkmoot-bench nearest`: measures the search by embeddings.
//!
//! `vectors` makes or reads the vectors, and finds their neighbours by brute force. `command` compares a node with it.

mod command;
mod vectors;

pub use command::{NearestArgs, nearest};

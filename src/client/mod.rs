//! A client of one node's HTTP API. The command line and the lab use it. Other programs can use it too: see
//! `examples/client.rs`.
//!
//! `resources` lists the operations, and `http` sends them. `connection` chooses the node, and `trust` verifies it.

pub mod address;
mod connection;
mod documents;
mod error;
mod history;
mod http;
mod resources;
mod resync;
mod target;
mod trust;
pub mod view;
pub mod watch;

pub use documents::{Pages, WriteOptions};
pub use error::{Error, Problem};
pub use http::{API_DEFAULT, Answer, Body, Client, Terms};
pub use resources::*;
pub use target::Target;
pub use trust::Trust;
pub use watch::{Watch, WatchError, WatchOptions};

pub use crate::contract::Document;

//! Layer 9: the HTTP API of a node.
//!
//! Each resource has a file, such as [`docs`]. The file lists its operations as data ([`operation::Operation`]). The
//! signature of a handler defines the types of the request body and of the answer. The router, the checks and
//! `/openapi.json` are all made from these lists ([`routes`]), so they cannot disagree.
//!
//! A request passes [`front`] (one thread for all connections) → [`connection`] (deadlines) → [`gate`] (host and size)
//! → [`caller`] (token and rate) → [`operation`] ([`permission`], parameters, the session's clock, permits) → the
//! handler. Every step reports errors as [`Problem`](problem::Problem)s.
//! [`room`] limits what all clients together can use.
//!
//! A connection is a [`stream`]: TCP with or without [`tls`], or a [`unix`] socket. A request can turn it into a
//! WebSocket ([`socket`]). [`mcp`] offers the operations as tools for AI agents.
//!
//! The API does not decide what a write means. The node does. To learn this layer, read [`docs`] first.

mod advisor;
mod agents;
mod alerts;
mod audit;
mod batch;
mod body;
mod ca;
mod cache;
mod caller;
mod capacity;
mod checkpoints;
mod cluster;
mod condition;
mod conflicts;
mod connection;
mod dashboard;
mod definition;
mod depth;
mod docs;
mod find;
mod front;
mod gate;
mod health;
mod history;
mod host;
mod idempotency;
mod import;
mod keys;
mod knowledge;
mod locks;
pub mod mcp;
mod messages;
mod nearest;
mod openapi;
mod operation;
mod partitions;
mod permission;
mod policies;
mod problem;
mod query;
mod replicas;
mod room;
mod routes;
mod schemas;
mod serve;
mod services;
mod shortcut;
mod socket;
mod stream;
mod tasks;
mod tls;
mod tokens;
mod unix;
mod urls;
mod via;
mod vms;
mod watch;
mod wire;
mod workers;

#[cfg(test)]
mod server;

/// Passes `bytes` to each parser of request bodies. The fuzzer uses this function.
#[cfg(any(test, feature = "mutants"))]
pub fn read_any_body(bytes: &[u8]) {
    let _ = serde_json::from_slice::<wire::Batch>(bytes);
    let _ = serde_json::from_slice::<Vec<wire::Op>>(bytes);
    let _ = serde_json::from_slice::<json_patch::Patch>(bytes);
    let _ = std::str::from_utf8(bytes).map(crate::document::Schema::from_json);
}

pub use depth::depth_of;
pub use operation::WAIT_MS_MAX;
pub use serve::{Listeners, Options, serve};
pub use tls::{CertificateError, CertificateFiles};
pub use unix::SocketFile;
pub use urls::ApiName;

//! The HTTP API of a node, which [`serve`] starts. It only translates requests: what a write means is up to the node.
//!
//! Each resource has a file in `resources/` that lists its operations as data (`operation::Operation`), and the
//! signature of each handler gives the types of its request and answer. The router, the checks and `/openapi.json` are
//! all made from these lists (`routes`), so they cannot disagree. Read `resources/docs.rs` first.
//!
//! In `http/`, a request passes `front` (one thread for all connections) → `connection` (deadlines) → `gate`
//! (host and size) → `caller` (token and rate) → `operation` (`permission`, parameters, the session's
//! clock, permits) → the handler. Every step reports errors as `Problem`s.
//! `budget` limits what all clients together can use.
//!
//! A connection is a `stream`: TCP with or without `tls`, or a `unix` socket. A request can turn it into a
//! WebSocket (`socket/`), which shares its events with `/v1/watch` (`changes`). `mcp` offers the operations as tools for
//! AI agents. `dns/` and `consul/` serve the instances of services, each on a port of its own.

#![warn(missing_docs)]

mod changes;
mod consul;
mod dashboard;
mod dns;
mod http;
mod mcp;
mod resources;
mod socket;

#[cfg(test)]
mod test_server;

/// Passes `bytes` to each parser of request bodies. The fuzzer uses this function.
pub fn read_any_body(bytes: &[u8]) {
    let _ = serde_json::from_slice::<http::wire::Batch>(bytes);
    let _ = serde_json::from_slice::<Vec<http::wire::Op>>(bytes);
    let _ = serde_json::from_slice::<json_patch::Patch>(bytes);
    let _ = serde_json::from_slice(bytes).map(consul::parse_registration);
    let _ = std::str::from_utf8(bytes).map(folkmoot_core::document::Schema::from_json);
}

pub use dns::{DnsDomain, DnsListeners};
pub use http::depth::depth_of;
pub use http::serve::{Listeners, Options, serve};
pub use http::tls::CertificateFiles;
pub use http::unix::SocketFile;
pub use http::urls::ApiName;

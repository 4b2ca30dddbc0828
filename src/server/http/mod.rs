//! The way of a request from the socket to its handler, and the description of the API.

pub(crate) mod body;
pub(crate) mod caller;
pub(crate) mod condition;
pub(crate) mod connection;
pub(crate) mod depth;
pub(crate) mod front;
pub(crate) mod gate;
pub(crate) mod gzip;
pub(crate) mod host;
pub(crate) mod idempotency;
pub(crate) mod loopback;
pub(crate) mod openapi;
pub(crate) mod operation;
pub(crate) mod permission;
pub(crate) mod permits;
pub(crate) mod problem;
pub(crate) mod query;
pub(crate) mod routes;
pub(crate) mod serve;
pub(crate) mod shortcut;
pub(crate) mod stream;
pub(crate) mod tls;
pub(crate) mod unix;
pub(crate) mod urls;
pub(crate) mod via;
pub(crate) mod wire;

//! The WebSocket at `/v1/ws`, as docs/data/websocket.md describes it. `peer` is a client without any logic of its own.

mod access;
mod hostile;
pub mod peer;
mod subscriptions;

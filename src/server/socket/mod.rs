//! `GET /v1/ws`: one WebSocket that carries many subscriptions. docs/data/websocket.md has the protocol.
//!
//! The subscriptions are the node's watches, which [`crate::changes`] turns into events. A watch reads the state when it
//! is asked for its next event. So no queue grows for a slow client: its subscriptions only wait.
//!
//! | file | purpose |
//! |---|---|
//! | `upgrade` | the operations, and the handshake. Start reading here |
//! | `session` | one task for each connection: the client's frames, acknowledgements and timeouts |
//! | `link` | the bytes of a connection: fragments, the rate of the client, and closing |
//! | `subscription` | one task for each subscription: builds events, and begins again after a gap |
//! | `feed` | the kinds of subscriptions, and their positions. Add a new kind here |
//! | `watch` | the kind `watch`, and its replay |
//! | `delta` | sends only the changed parts of large documents |
//! | `memory` | limits the memory of unsent events |
//! | `pace` | limits the rate of large initial states |
//! | `sockets` | the state that all connections share, and its summary |
//! | `backlog` | the row of one connection in the summary |

mod backlog;
mod delta;
mod feed;
mod link;
mod memory;
mod pace;
mod session;
mod sockets;
mod subscription;
mod upgrade;
mod watch;

pub(super) use sockets::Sockets;
pub(super) use upgrade::{OPEN, operations};

//! The Model Context Protocol (MCP): tools and resources for AI agents.
//!
//! Each tool is a client of the HTTP API. It sends its requests through a [`Gateway`], and never calls the node. So the
//! API checks all permissions, and both transports run the same code. The server's `/mcp` passes the requests to
//! the operations in its own process. `folkmoot mcp` serves stdio, and sends the requests to a node.
//!
//! `server` speaks the protocol, and `tool` lists the tools. `memory` has the tools of the knowledge graph, `graph`
//! reads and changes the graph, `search` ranks it, and `layout` maps it to documents. `leases` keeps the tasks and locks
//! of a connected agent. Start reading in `tool`.
//!
//! This is a crate of its own so that a release build can optimize it for size, which compiles much faster.

#![warn(missing_docs)]

mod advice;
mod call;
mod changes;
mod coordination;
mod delivery;
mod documents;
mod graph;
mod knowledge;
mod layout;
mod leases;
mod memory;
mod queues;
mod search;
mod server;
mod subgraph;
mod tool;

pub use call::{Call, Events, Failure, Gateway, Reply, Request, WatchStep};
pub use graph::{Entity, Graph, ITEMS_MAX, Relation};
pub use server::{MEMORY_DEFAULT, Server};

//! The Model Context Protocol (MCP): tools and resources for AI agents.
//!
//! Each tool is a client of the HTTP API. It sends its requests through a [`Gateway`], and never calls the node. So the
//! API checks all permissions, and both transports run the same code. `endpoint` serves `/mcp`, and passes the requests
//! to the operations in this process. `folkmoot mcp` serves stdio, and sends the requests to a node.
//!
//! `server` speaks the protocol, and `tool` lists the tools. `memory` has the tools of the knowledge graph, `graph`
//! reads and changes the graph, `search` ranks it, and `layout` maps it to documents. `leases` keeps the tasks and locks
//! of a connected agent. Start reading in `tool`.

mod advice;
mod call;
mod changes;
mod coordination;
mod documents;
mod endpoint;
mod graph;
mod knowledge;
mod layout;
mod leases;
mod memory;
mod search;
mod server;
mod tool;

pub use call::{Call, Events, Failure, Gateway, Reply, Request, WatchStep};
pub(super) use endpoint::operations;
pub use graph::{Entity, Graph, ITEMS_MAX, Relation};
pub use server::{MEMORY_DEFAULT, Server};

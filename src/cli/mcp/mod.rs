//! `folkmoot mcp`: serves the tools of [`folkmoot_mcp`] over stdio.
//!
//! `command` has the arguments, and `stdio` reads the client's messages. `gateway` sends the requests of the tools to a
//! node, and `launch` starts that node if none runs. `privacy` keeps the users of one host apart. `transfer` handles
//! the file of the reference memory server.

mod command;
mod gateway;
mod launch;
mod privacy;
mod stdio;
mod transfer;

pub use command::{McpArgs, mcp};

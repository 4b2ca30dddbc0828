//! The MCP server: `/mcp` and `folkmoot mcp`. `sdk` runs the scripts that need packages from npm.

mod access;
mod agent;
mod coordination;
mod launch;
mod memory;
mod sdk;

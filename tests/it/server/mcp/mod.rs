//! The MCP server: `/mcp` and `folkmoot mcp`. `sdk` runs the scripts that need packages from npm.

mod access;
pub mod agent;
mod cancellation;
mod coordination;
mod launch;
mod leases;
mod memory;
mod observations;
mod offline;
mod sdk;

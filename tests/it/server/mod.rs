//! The HTTP API, and the other ways in: WebSocket, MCP and the dashboard.

pub mod contract;
pub mod dashboard;
pub mod hostile;
pub mod mcp;
pub mod readers;
pub mod socket;
pub mod timed;
pub mod tls;
pub mod tokens;
pub mod users;

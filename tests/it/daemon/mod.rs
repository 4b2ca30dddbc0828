//! The process of a node: how it starts, stops and reports problems.

pub mod alerts;
pub mod broken;
pub mod health;
pub mod huge_pages;
pub mod kubernetes;
mod large_requests;
pub mod log;
pub mod memory;
mod outages;
pub mod ownership;
pub mod packaging;
pub mod refusal;
mod s3_outages;
pub mod secrets;
pub mod settings;
pub mod signals;

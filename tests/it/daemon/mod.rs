//! The process of a node: how it starts, stops and reports problems.

pub mod alerts;
pub mod broken;
pub mod huge_pages;
pub mod packaging;
pub mod refusal;
pub mod secrets;
pub mod signals;

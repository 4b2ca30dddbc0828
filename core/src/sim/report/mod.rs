//! Formats reports. A single run is reported as HTML or JSON. A set of runs is reported as JUnit XML.

mod html;
mod json;
mod junit;

pub use html::{html, page};
pub use json::json;
pub use junit::{Case, junit};

//! Layer 7: log lines on stderr, and metrics at `/metrics`.
//!
//! [`log`] sets up the log, [`metrics`] keeps the registry and counts requests, and [`escape()`] makes text from other
//! people safe to print. [`redact()`] hides secrets. Nothing here knows what a document is. Higher layers pass in names
//! and numbers.

mod escape;
pub mod log;
pub mod metrics;
mod redact;
mod scrape;
mod scrub;
mod stderr;

pub use escape::escape;
pub use log::{LogError, LogFilter};
pub use metrics::{Figure, FigureKind, Metrics, MetricsReader};
pub use redact::{has_secret, redact};
pub use scrape::Scrape;
pub use scrub::scrub;

//! Output, exit codes and signals, which all commands share.

pub mod api;
pub mod children;
mod escape;
pub mod exit;
mod json_log;
pub mod local;
pub mod log;
pub mod output;
pub mod private;
pub mod screen;
mod scrub;
pub mod signals;
mod stderr;
mod table;

pub use escape::escape;
pub use scrub::scrub;

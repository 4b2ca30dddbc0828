//! Output, exit codes and signals, shared so that all commands behave alike in a terminal and in a script.
//!
//! Print through [`output`], because text from documents or peers can contain control characters. Report failures
//! through [`exit`], whose codes scripts rely on.

pub mod api;
mod escape;
pub mod exit;
mod json_log;
mod json_times;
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

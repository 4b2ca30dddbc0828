//! `template`: keeps a file up to date with documents and services.
//!
//! `command` has the loop, `render` runs the template, `filters` quotes its values, `sources` waits for changes, and
//! `file` replaces the file.

mod command;
mod file;
mod filters;
mod render;
mod sources;

pub use command::{TemplateArgs, template};

//! `folkmoot doctor bundle`: one archive with the facts that a maintainer needs.
//!
//! `parts` chooses the content from a fixed list. It never reads a key file, a document, the environment or a command
//! line. `archive` hides the secrets that an error may quote, and writes the file. Start reading in `command`.

mod archive;
mod command;
mod log;
mod parts;

pub use command::{BundleCommand, bundle};

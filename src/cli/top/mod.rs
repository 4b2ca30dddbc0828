//! `folkmoot top`: the overview of the dashboard, in a terminal.
//!
//! `command` has the loop. `state` reads the node and keeps its last answers. `findings` says what is wrong, and `view`
//! draws it. `text` escapes all text that comes from the node.

mod command;
mod findings;
mod state;
#[cfg(test)]
mod tests;
mod text;
mod view;

pub use command::{TopArgs, top};

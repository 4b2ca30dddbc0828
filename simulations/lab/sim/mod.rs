//! `folkmoot sim` runs, replays, shrinks and shows scenarios. The simulator itself is `folkmoot_sim`, which has no I/O
//! and no threads. This module adds file access, threads and output.
//!
//! [`args`] defines the commands, [`many`] runs seeds on threads, [`one`] runs a single seed, and [`file`](mod@file)
//! reads scenarios. [`page`](mod@page) makes the HTML report.

mod args;
pub mod file;
mod many;
#[cfg(debug_assertions)]
mod mutants;
mod one;
mod page;

pub use args::{SimArgs, sim};
pub(super) use page::page;

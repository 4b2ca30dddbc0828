//! Counts the instructions and the allocations of whole requests. See [`counts`].

mod cases;
#[path = "../../../core/tests/instructions/counts.rs"]
mod counts;

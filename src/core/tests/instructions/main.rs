//! Counts the instructions and the allocations of the core's hot paths. See [`counts`].

mod cases;
mod counts;
mod fixture;

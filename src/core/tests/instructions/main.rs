//! Counts the instructions and the allocations of the core's hot paths. See [`counts`], [`growth`] and [`edits`].

mod cases;
mod counts;
mod edits;
mod fixture;
mod growth;

//! Counts the instructions and the allocations of the core's hot paths. See [`counts`] and [`growth`].

mod cases;
mod counts;
mod fixture;
mod growth;

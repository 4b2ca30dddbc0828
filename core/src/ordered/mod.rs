//! Sorted maps and sets. All layers use them.
//!
//! The compiler generates separate code for each pair of key type and value type. The core has more than 200 such
//! pairs. The standard `BTreeMap` accounted for 43 % of the core's LLVM code. The collections in this module need a
//! third as much code, so the core compiles with 17 % less CPU time.

mod codec;
mod iter;
mod map;
mod set;
#[cfg(test)]
mod tests;

pub use map::{Entry, OccupiedEntry, OrderedMap, VacantEntry};
pub use set::OrderedSet;

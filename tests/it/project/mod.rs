//! The source and the manual keep their own rules.

pub mod exports;
pub mod guarantees;
pub mod layers;
pub mod links;
pub mod mentions;
pub mod pages;
pub mod quoting;
pub mod skips;
pub mod systems;

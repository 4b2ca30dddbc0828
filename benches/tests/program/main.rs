//! Runs each benchmark of `folkmoot-bench` with tiny sizes.

mod breadth;
mod harness;
mod load;
mod pages;
mod sustained;
mod trial;

//! Runs each benchmark of `folkmoot-bench` with tiny sizes.

mod harness;
mod load;
#[path = "../../../tests/it/lab/openb.rs"]
mod openb;
mod pages;
mod replay;
mod tables;
mod trial;

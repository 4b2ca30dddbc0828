//! The demo, scenarios on real processes, and traces in the simulator.

pub mod chaos;
pub mod cluster;
pub mod command;
pub mod demo;
pub mod guests;
pub mod linearizability;
pub mod on_call;
pub mod openb;
pub mod trace;
pub mod tutorial;

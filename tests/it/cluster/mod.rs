//! Members, keys, partitions and the voters.

pub mod admission;
pub mod decided;
pub mod hosts;
pub mod join;
pub mod keys;
pub mod locks;
pub mod partition;
pub mod replicas;

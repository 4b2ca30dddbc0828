//! Members, keys, partitions and the voters.

pub mod admission;
pub mod ageing;
pub mod decided;
mod delivery;
pub mod expiry;
pub mod handover;
mod hosts;
pub mod join;
pub mod keys;
mod locked_writes;
pub mod locks;
pub mod nat;
pub mod operator;
pub mod partition;
pub mod replicas;
pub mod thin;
pub mod unsent;

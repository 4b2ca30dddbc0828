//! The capacity of workers. Nodes place things on a worker within rights that they already hold, without asking a
//! quorum.
//!
//! This is a bounded counter with escrow (Balegas et al., "Extending Eventually Consistent Cloud Databases for
//! Enforcing Numeric Invariants", 2015). Each worker has limits. A quorum grants parts of them to replicas, as
//! *rights*. A replica places things only within its own right. So both sides of a partition can continue to place
//! things, and never exceed the limits.
//!
//! Each worker has one document:
//!
//! | field | merges | holds |
//! |---|---|---|
//! | `escrow` | decided by a quorum | the limits, the rights, and the *settled* placements of dead replicas. They are **one value**, so that a reader always sees all three from the same moment |
//! | `placed` | `map` of `lww`, by `<replica>/<thing>` | the placements of each replica, written only by that replica |
//! | `freed` | `orset` | placements that their replica must drop |
//!
//! **The invariant**: in every decided value, the rights and the settled placements together are within the limits.
//! [`reading`] derives the placements that count from one such value and any set of `placed` cells. So no reading
//! exceeds the limits, even if this node has not received all writes.
//!
//! [`placing`] is the workflow: it places things within a right, and asks for more if the right is too small.
//! `accounts` holds the rights of this process, and `deciding` sends the requests to the quorum.
//!
//! [`amounts`] holds amounts of resources, [`escrow`] the decided value, and [`account`] the state of a replica's own
//! right. [`reading`] is a worker's capacity as one node reads it.

pub mod account;
mod accounts;
pub mod amounts;
mod deciding;
pub mod escrow;
pub mod placing;
pub mod reading;

pub use account::Account;
pub use accounts::Accounts;
pub use amounts::Amounts;
pub use escrow::{Escrow, Placement, Right};
pub use placing::{Capacities, EscrowError, Reclaimed, Released};
pub use reading::{Capacity, Freed, Placed};

use super::name::{NameError, check_name};

pub const COLLECTION: &str = "capacity";
/// The field that a quorum decides.
pub const ESCROW: &str = "escrow";
/// The field with the placements.
pub const PLACED: &str = "placed";
/// The field with the placements that their replica must drop.
pub const FREED: &str = "freed";

/// Most kinds of resources on one worker.
pub const RESOURCES_MAX: usize = 8;
/// Largest amount of a resource. Every JSON reader can store it as an integer, and a sum of a thousand fits into 64
/// bits.
pub const AMOUNT_MAX: u64 = 1 << 53;
/// Most replicas with a right on one worker. This includes dead replicas that are not reclaimed yet. With names of 90
/// bytes, they take a third of the 64 KiB that one register can hold.
pub const RIGHTS_MAX: usize = 160;
/// Most placements of dead replicas on one worker. They take another third of the register's 64 KiB.
pub const SETTLED_MAX: usize = 256;
/// Most things that one replica can place on one worker. When the replica dies, all of them are settled at once.
pub const PLACED_MAX: usize = 256;

/// The reason why a change of a worker's capacity is refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CapacityError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("a worker has 1 to {RESOURCES_MAX} kinds of resources, such as memory_mb")]
    Resources,
    #[error("`{0}` is above {AMOUNT_MAX}: count it in a larger unit")]
    TooMuch(String),
    #[error("the amounts are empty: give at least 1 of a resource, such as memory_mb=512")]
    Nothing,
    #[error("the worker has no limit for `{0}`: set one with `folkmoot capacity set`")]
    NoSuchResource(String),
    #[error(
        "this needs {needed} more of `{resource}`, but only {free} are free. Other replicas have unused rights to \
         {others} more"
    )]
    NoRoom { resource: String, needed: u64, free: u64, others: u64 },
    #[error(
        "the limit of `{resource}` cannot be {limit}, because replicas already have rights to {allotted}: run \
         `folkmoot capacity give-back` on their nodes first"
    )]
    TooLow { resource: String, limit: u64, allotted: u64 },
    #[error("a worker can have at most {most} {what}: release unused ones")]
    TooMany { what: &'static str, most: usize },
    #[error("{0} has no right on this worker")]
    NoRight(String),
    #[error("this version cannot read the capacity of this worker: upgrade this node")]
    Unreadable,
}

#[cfg(test)]
fn mb(amount: u64) -> Amounts {
    [("memory_mb", amount)].into_iter().collect()
}

/// A thing is anything with a name: `vms/7`, `tasks/build`.
pub fn check_thing(thing: &str) -> Result<(), CapacityError> {
    Ok(check_name("a thing", thing)?)
}

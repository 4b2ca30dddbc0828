//! The capacity of workers. A node *places* a thing, such as a VM, on a worker by reserving capacity for it. The node
//! needs no quorum for this while it stays within its share of the capacity.
//!
//! This is a bounded counter with escrow (Balegas et al., "Extending Eventually Consistent Cloud Databases for
//! Enforcing Numeric Invariants", 2015). Each worker has limits. A quorum grants shares of these limits to replicas.
//! Such a share is called a *right*. A replica places things only within its own right. So both sides of a partition
//! can continue to place things, and never exceed the limits. When a replica dies, a quorum takes back its right and
//! records its placements. The recorded placements are called *settled*.
//!
//! Each worker has one document:
//!
//! | field | merges | holds |
//! |---|---|---|
//! | `escrow` | decided by a quorum | the limits, the rights, and the settled placements |
//! | `placed` | `map` of `lww`, by `<replica>/<thing>` | the placements of each replica, written only by that replica |
//! | `freed` | `orset` | placements that their replica must drop |
//! | `recalls` | `lww` | a number that changes when a replica needs the unused rights of the others |
//!
//! The three parts of `escrow` are **one value**, so a reader always sees them from the same moment. **The invariant**:
//! in every such value, the rights and the settled placements together are within the limits. [`usage`] uses this
//! value to select the valid placements from `placed`. So the valid placements never exceed the limits, even if this
//! node has not received all writes.
//!
//! [`placing`] is the workflow: it places things within a right, and asks for more if the right is too small.
//! `accounts` holds the rights of this process, and `deciding` sends the requests to the quorum. `limits` changes the
//! limits, and recalls the rights that are in the way.
//!
//! [`amounts`] defines amounts of resources. [`escrow`] defines the decided value. [`account`] tracks a replica's own
//! right. [`usage`] computes a worker's capacity from the data of one node. `unreserved` counts the VMs that run
//! without a reservation.

pub(crate) mod account;
mod accounts;
pub(crate) mod amounts;
mod deciding;
pub(crate) mod escrow;
mod limits;
pub(crate) mod placing;
mod unreserved;
pub(crate) mod usage;

pub use account::EscrowAccount;
pub use accounts::EscrowAccounts;
pub use amounts::{Amounts, check_amounts};
pub use escrow::{Escrow, Placement, Right};
use folkmoot_core::clock::ReplicaId;
use folkmoot_core::document::AddressError;
pub use placing::{Capacities, Reclaimed, Released};
pub use unreserved::room_for_tasks;
pub use usage::{Capacity, Freed, Placed};

use super::name::{NameError, check_name};
use crate::broken_as_write_error;
use crate::deciding::DecideError;
use crate::workers::Withheld;
use crate::write::WriteError;

/// The collection that holds the capacity of each worker.
pub const COLLECTION: &str = "capacity";
/// The field that a quorum decides.
pub const ESCROW: &str = "escrow";
/// The field with the placements.
pub const PLACED: &str = "placed";
/// The field with the placements that their replica must drop.
pub const FREED: &str = "freed";
/// The field whose change asks all replicas to give back their unused rights.
const RECALLS: &str = "recalls";

/// The maximum number of resource kinds on one worker.
pub const RESOURCES_MAX: usize = 8;
/// The maximum amount of a resource. Every JSON parser can store this number exactly. The sum of a thousand such
/// amounts fits into 64 bits.
pub const AMOUNT_MAX: u64 = 1 << 53;
/// The maximum number of replicas with a right on one worker. A dead replica counts until its right is reclaimed. A
/// register can hold 64 KiB. If each replica name has 90 bytes, the rights take a third of that space.
pub const RIGHTS_MAX: usize = 160;
/// The maximum number of settled placements on one worker. They take another third of the register's 64 KiB.
pub const SETTLED_MAX: usize = 256;
/// The maximum number of things that one replica can place on one worker. When the replica dies, a quorum records all
/// its placements in one decision.
pub const PLACED_MAX: usize = 256;

/// The reason why an operation on capacity failed. Nothing was changed, unless the cause says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CapacityError {
    /// A name is empty, is too long, or has control characters.
    #[error(transparent)]
    Name(#[from] NameError),
    /// There are no kinds of resources, or too many.
    #[error("a worker must have 1 to {RESOURCES_MAX} kinds of resources, such as memory_mb")]
    Resources,
    /// The amount of this resource is above the maximum.
    #[error("`{0}` is above {AMOUNT_MAX}: count it in a larger unit")]
    TooMuch(String),
    /// No amount is above 0.
    #[error("the amounts are empty: give an amount above 0 for at least one resource, such as memory_mb=512")]
    Nothing,
    /// The worker has no limit for this resource.
    #[error("the worker has no limit for `{0}`: set one with `folkmoot worker capacity set`")]
    NoSuchResource(String),
    /// Too little capacity is free.
    #[error(
        "this needs {needed} more of `{resource}`, but only {free} are free. Other replicas have unused rights to \
         {others} more"
    )]
    NoRoom {
        /// The scarce resource.
        resource: String,
        /// The additional amount that the request needs.
        needed: u64,
        /// The amount that is available.
        free: u64,
        /// The unused rights of other replicas.
        others: u64,
    },
    /// Too little capacity is free, because tasks or VMs run without a reservation.
    #[error(
        "this needs {needed} more of `{resource}`, but only {free} are free. Running tasks, and VMs without a \
         reservation, use {occupied}: `folkmoot worker show` and `folkmoot vm ls` list them"
    )]
    Occupied {
        /// The scarce resource.
        resource: String,
        /// The additional amount that the request needs.
        needed: u64,
        /// The amount that is available.
        free: u64,
        /// The amount that these VMs use.
        occupied: u64,
    },
    /// A new limit is below what is already allotted.
    #[error("the limit of `{resource}` cannot be {limit}, because {cause}")]
    TooLow {
        /// The name of the resource.
        resource: String,
        /// The requested limit.
        limit: u64,
        /// The reservations or the nodes that are in the way, and what to do about them.
        cause: String,
    },
    /// The worker would exceed a limit.
    #[error("a worker can have at most {most} {what}: release unused ones")]
    TooMany {
        /// What is counted.
        what: &'static str,
        /// The highest allowed number.
        most: usize,
    },
    /// This replica has no right on the worker.
    #[error("{0} has no right to capacity on this worker")]
    NoRight(String),
    /// A newer version wrote the data. Nothing was changed.
    #[error("this version cannot read the capacity of this worker: upgrade this node")]
    Unreadable,
    /// This node knows no capacity of this worker.
    #[error("worker `{0}` has no capacity on this node")]
    NoWorker(String),
    /// This node still hears from the node that is said to be lost.
    #[error(
        "{0} is not lost: this node still hears from it. Stop its node first, or run \
         `folkmoot worker capacity give-back` there"
    )]
    NotGone(ReplicaId),
    /// Concurrent changes kept getting in the way. Try again.
    #[error("too many nodes change the capacity of `{0}` at the same time: try again")]
    Contended(String),
    /// This node has reached its limit of workers on which it has rights.
    #[error("this node has rights on too many workers: free some with `folkmoot worker capacity give-back`")]
    TooManyWorkers,
    /// The worker gets no new work.
    #[error(transparent)]
    Withheld(#[from] Withheld),
    /// A name does not make a valid address of a document.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// A decision by the voters failed.
    #[error(transparent)]
    Decide(#[from] DecideError),
    /// Writing a document failed.
    #[error(transparent)]
    Write(#[from] WriteError),
}

broken_as_write_error!(CapacityError);

#[cfg(test)]
fn mb(amount: u64) -> Amounts {
    [("memory_mb", amount)].into_iter().collect()
}

/// Validates the name of a *thing*, which is whatever reserves capacity: `vms/7`, `tasks/build`.
pub fn check_thing(thing: &str) -> Result<(), CapacityError> {
    Ok(check_name("a thing", thing)?)
}

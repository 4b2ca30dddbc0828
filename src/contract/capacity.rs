//! `/v1/capacity`: limits of workers, and the things that are placed on them.

use std::collections::BTreeMap;

use folkmoot_base::capacity::{Amounts, Placed};
pub use folkmoot_base::capacity::{Reclaimed, Released as Release};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Page;

/// The capacity of a worker as one node sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Capacity {
    /// The name of the worker.
    pub worker: String,
    /// How much the worker has of each resource.
    pub limits: Amounts,
    /// The capacity that is neither reserved for a replica, nor used by tasks.
    pub free: Amounts,
    /// The sum of the placements and of `tasks`.
    pub used: Amounts,
    /// What the tasks that run on the worker need.
    #[serde(default)]
    pub tasks: Amounts,
    /// The capacity that is reserved for each replica. Such a reservation is called a right.
    pub rights: BTreeMap<String, Amounts>,
    /// The things that use the capacity.
    pub placements: Vec<Placed>,
    /// The placements that no longer count, because the capacity of their replica was reclaimed.
    pub void: Vec<Placed>,
    /// True if this node reaches no quorum, so the limits and rights may be out of date.
    pub stale: bool,
}

/// A page of capacities, sorted by worker name. It lists only workers that have limits.
pub type CapacityPage = Page<Capacity>;

/// The answer to releasing a placement.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Released {
    /// What the release did.
    pub released: Release,
}

/// The amounts that the node gave back.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct GivenBack {
    /// The amount of each resource.
    pub given: Amounts,
}

/// A request to reclaim the capacity that is reserved for a lost replica.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CapacityReclaim {
    /// The lost replica whose rights are taken back.
    pub replica: String,
}

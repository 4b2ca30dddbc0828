//! The state of the applications that run on a node.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use folkmoot_fleet::cache::{CacheLimits, CacheMemory};
use folkmoot_fleet::capacity::Accounts;
use folkmoot_fleet::tasks::queue_index::QueueIndex;

use super::alerts::Alerting;
use super::chaos::Faults;
use crate::{KeyRetention, cluster, data, fleet, recovery};

/// One value for each application. The application defines the type, and keeps its fields to itself.
pub(crate) struct Applications {
    pub membership: cluster::membership::Membership,
    pub keeper: cluster::keys::Keeper,
    pub asks: cluster::ballots::PendingRequests,
    pub lag_samples: cluster::lag::Samples,
    pub trends: super::trends::Samples,
    pub second_cluster: cluster::second_cluster::SecondCluster,
    pub conflicts: data::conflicts::Tracker,
    pub training: data::advisor::Training,
    pub idempotency: data::idempotency::KeyBudget,
    pub noted_ages: data::expiry::NotedAges,
    pub saving_ages: data::expiry::SavingAges,
    pub filtered: data::filtered::Sessions,
    pub searches: data::find::Searches,
    pub known: fleet::knowledge::Known,
    pub reports: fleet::messages::Reports,
    pub checks: fleet::services::ActiveSettings,
    pub discovery: fleet::instances::Discovery,
    pub queue_index: Mutex<QueueIndex>,
    pub accounts: Accounts<Instant>,
    pub cache: Arc<CacheMemory>,
    pub checkpoints: recovery::checkpoints::WriterSlot,
    pub alerts: Alerting,
    pub faults: Faults,
}

impl Applications {
    pub fn new(keeper: cluster::keys::Keeper, chaos: bool, key_retention: KeyRetention, cache: CacheLimits) -> Self {
        Self {
            membership: Default::default(),
            keeper,
            asks: Default::default(),
            lag_samples: Default::default(),
            trends: Default::default(),
            second_cluster: Default::default(),
            conflicts: Default::default(),
            training: Default::default(),
            idempotency: data::idempotency::KeyBudget::new(key_retention),
            noted_ages: Default::default(),
            saving_ages: Default::default(),
            filtered: Default::default(),
            searches: Default::default(),
            known: Default::default(),
            reports: Default::default(),
            checks: Default::default(),
            discovery: Default::default(),
            queue_index: Default::default(),
            accounts: Default::default(),
            cache: Arc::new(CacheMemory::new(cache)),
            checkpoints: Default::default(),
            alerts: Default::default(),
            faults: Faults::new(chaos),
        }
    }
}

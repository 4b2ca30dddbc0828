//! Faults that a test injects into a running node.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};

use folkmoot_core::clock::NodeId;
use folkmoot_fleet::leases::LeaseLogRecord;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::LinkFaults;
use crate::runtime::handle::{Runtime, wall_ms};

/// The handle with which a test injects faults into one running node, such as blocked peers, delayed messages or a
/// wrong clock.
#[derive(Clone, Debug)]
pub struct Chaos {
    runtime: Arc<Runtime>,
}

impl Chaos {
    pub(crate) fn of(runtime: &Arc<Runtime>) -> Self {
        Self { runtime: runtime.clone() }
    }

    /// True if clients of the HTTP API may inject faults. The methods of this handle always work.
    pub fn is_enabled(&self) -> bool {
        self.runtime.faults.is_enabled
    }

    /// Replaces the set of peers whose connections are closed and refused.
    pub fn set_blocked(&self, peers: impl IntoIterator<Item = NodeId>) {
        if let Some(net) = &self.runtime.io.net {
            net.set_blocked(peers.into_iter().collect());
        }
    }

    /// Replaces all faults of this node's links: cuts in both directions or in one, and delays.
    pub fn set_link_faults(&self, faults: LinkFaults) {
        if let Some(net) = &self.runtime.io.net {
            net.set_faults(faults);
        }
    }

    /// Makes the wall clock of this node wrong, for a test. Certificates and the log still use the clock of the host.
    pub fn set_clock_offset(&self, offset_ms: i64) {
        self.runtime.faults.clock_offset_ms.store(offset_ms, Ordering::Relaxed);
    }
}

/// What a program has done through its own node in a test cluster. The test cannot see this in requests or in a log.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestActivity {
    /// The number of accepted writes. A granted lease counts as one.
    pub writes: u64,
    /// The answers of the voters about leases, each with its time on the host's clock, in ms.
    pub leases: Vec<(u64, LeaseLogRecord)>,
}

/// Further answers are dropped while the test does not take them.
const LEASE_RECORDS_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct ChaosState {
    is_enabled: bool,
    clock_offset_ms: AtomicI64,
    /// Set only in the guest of a test cluster.
    activity: OnceLock<Mutex<GuestActivity>>,
}

impl ChaosState {
    pub fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }

    /// The node adds this to the wall clock.
    pub fn clock_offset_ms(&self) -> i64 {
        self.clock_offset_ms.load(Ordering::Relaxed)
    }

    /// From now on, [`ChaosState::take_activity`] tells what has happened.
    pub fn record_activity(&self) {
        self.activity.get_or_init(Mutex::default);
    }

    pub fn records_activity(&self) -> bool {
        self.activity.get().is_some()
    }

    pub fn take_activity(&self) -> GuestActivity {
        self.activity.get().map(|activity| std::mem::take(&mut *activity.lock())).unwrap_or_default()
    }

    pub fn on_write(&self) {
        if let Some(activity) = self.activity.get() {
            activity.lock().writes += 1;
        }
    }

    pub fn on_lease(&self, lease: LeaseLogRecord) {
        let Some(mut activity) = self.activity.get().map(Mutex::lock) else { return };
        activity.writes += u64::from(lease.is_grant);
        if activity.leases.len() < LEASE_RECORDS_MAX {
            activity.leases.push((wall_ms(), lease));
        }
    }
}

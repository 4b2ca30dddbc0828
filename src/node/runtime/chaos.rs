//! Faults that a test injects into a running node.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use folkmoot_core::clock::NodeId;

use crate::LinkFaults;
use crate::runtime::handle::Runtime;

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

#[derive(Debug, Default)]
pub(crate) struct ChaosState {
    is_enabled: bool,
    clock_offset_ms: AtomicI64,
}

impl ChaosState {
    pub fn new(is_enabled: bool) -> Self {
        Self { is_enabled, ..Self::default() }
    }

    /// The node adds this to the wall clock.
    pub fn clock_offset_ms(&self) -> i64 {
        self.clock_offset_ms.load(Ordering::Relaxed)
    }
}

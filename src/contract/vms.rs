//! `/v1/vms`: virtual machines.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_base::lease::LeaseState;
use folkmoot_base::vms::{Crashes, FailoverMode, Migration, Size, Stray};
use folkmoot_base::workers::Resources;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Page;

/// A request to let a worker run a VM.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VmRunRequest {
    /// The worker that gets the lease.
    pub worker: String,
    /// The length of the lease, in milliseconds.
    #[schemars(range(min = 100, max = 86_400_000))]
    pub lease_ms: u64,
    /// The maximum time to wait if another worker runs the VM.
    #[serde(default)]
    #[schemars(range(max = 30_000))]
    pub wait_ms: u64,
    /// Set by `folkmoot vm run ID -- COMMAND`. While it has the lease, only its own report releases the VM.
    #[serde(default)]
    pub supervisor: bool,
    /// The ids of the worker's hardware, such as its network cards: letters and digits, with `-` between the ids, in
    /// up to 256 bytes. Cloned hosts may differ in nothing else. A host stays the same if it only gains or loses ids.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
}

/// A worker's right to run a VM. It is valid until the lease ends.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct VmRun {
    /// The fencing token. It grows whenever another worker runs the VM, and never shrinks.
    pub token: u64,
    /// The worker that runs the VM.
    pub worker: String,
    /// The milliseconds until the lease ends, unless it is renewed.
    pub expires_in_ms: u64,
    /// The mode that a supervisor must follow, and send with its next renewal. Only with `manual` may the VM run beyond
    /// its lease.
    #[serde(default, skip_serializing_if = "FailoverMode::is_auto")]
    pub failover: FailoverMode,
}

/// Renews the lease of a VM.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VmRenewal {
    /// The fencing token that the holder got with its lease.
    pub token: u64,
    /// The mode in the last answer.
    #[serde(default, skip_serializing_if = "FailoverMode::is_auto")]
    pub failover: FailoverMode,
}

/// The failover of a VM.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VmFailover {
    /// The reaction to a host that cannot renew the lease.
    pub failover: FailoverMode,
}

/// Reports that a worker has stopped a VM.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VmStopRequest {
    /// The worker that runs the VM.
    pub worker: String,
    /// The fencing token that the holder got with its lease.
    pub token: u64,
    /// True if the program that ran the VM sends this report. With manual failover, the VM then stays pinned to the
    /// worker.
    #[serde(default)]
    pub supervisor: bool,
    /// The cause, if the VM has crashed. A VM that keeps crashing raises an alert, and stays stopped in the end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crash: Option<String>,
}

/// Shows that a supervisor runs a VM, or waits for it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VmHeartbeat {
    /// The worker of the supervisor.
    pub worker: String,
    /// The name of its host. A drain of the host also drains this worker, unless it is registered.
    pub host: String,
    /// Set while the VM may run on this worker out of control.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stray: Option<Stray>,
    /// True if this heartbeat does not promise that the standby could start the VM. See `is_called` in the answer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchecked: bool,
    /// The same as in the request to run the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// Whether the hypervisor has paused the guest, if the worker runs the VM and knows that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<bool>,
}

/// A VM as its supervisor or a standby sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SupervisedVm {
    /// The VM.
    #[serde(flatten)]
    pub vm: Vm,
    /// True if a migration to this worker waits for a heartbeat without `unchecked`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_called: bool,
    /// Set if another host has the VM under the same worker name. The heartbeat did not count, and the text says what
    /// to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namesake: Option<String>,
}

/// The standbys of a VM that are alive, and take work.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct VmStandbys {
    /// The standby with the most room comes first.
    pub standbys: Vec<VmStandby>,
}

/// A worker on which a standby waits for a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VmStandby {
    /// The name of the worker.
    pub worker: String,
    /// The memory that other VMs and reservations leave of the worker's capacity, or else of its host's memory, in MiB.
    /// It is negative if they take more, or if the node knows neither.
    pub room_mb: i64,
    /// The free amount of each resource that the worker's capacity limits.
    pub free: Resources,
}

impl VmStandby {
    /// A resource of which the worker has less than a VM of this size needs.
    pub fn lacks(&self, size: Size) -> Option<&str> {
        let needs = Resources::from(size);
        self.free.0.iter().find(|(resource, free)| **free < needs.get(resource)).map(|(resource, _)| resource.as_str())
    }

    /// Subtracts resources that something else is about to use.
    pub fn take(&mut self, used: &Resources) {
        self.room_mb = self.room_mb.saturating_sub_unsigned(used.get("memory_mb"));
        self.free = self.free.less(used);
    }
}

/// The answer to stopping a VM.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct VmStopped {
    /// True if another worker can run the VM now.
    pub released: bool,
    /// The reason why the VM was not released. A lease that is not released runs out by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

/// Sets the migration target. This worker can run the VM after the current host has stopped the VM.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VmMigration {
    /// The fencing token that the holder got with its lease, or 0 for a VM that has `pinned_to`.
    pub token: u64,
    /// The worker to which the VM moves.
    pub to: String,
}

/// Adds a disk, or makes an existing disk larger.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VmDisk {
    /// The name of the disk.
    pub disk: String,
    /// Its size in MiB. A disk cannot shrink.
    pub size_mb: u64,
}

/// Adds a snapshot, or hides one.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VmSnapshot {
    /// Identifies the snapshot within its VM.
    pub name: String,
    /// True if the snapshot is left out of the VM's `snapshots`.
    #[serde(default)]
    pub hidden: bool,
}

/// The power state of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VmState {
    /// The VM is on.
    Running,
    /// The VM is suspended.
    Paused,
    /// The VM is off.
    Stopped,
    /// The host's lease ran out before the host reported a stop. With automatic failover, another worker can run
    /// the VM.
    Expired,
}

/// A VM as one node sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Vm {
    /// The name of the VM.
    pub id: String,
    /// The power state of a VM.
    pub power: VmState,
    /// The worker that a quorum has allowed to run the VM.
    pub host: Option<String>,
    /// The move to another worker, if one is in progress.
    pub migration: Option<Migration>,
    /// True if an operator has ordered a stop. No worker gets the VM until an operator starts it.
    pub keep_stopped: bool,
    /// The reaction to a host that cannot renew the lease.
    #[serde(default)]
    pub failover: FailoverMode,
    /// The only worker that may start the VM. It is set only with manual failover, while the VM has no host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_to: Option<String>,
    /// The cores and the memory, if they are known.
    pub size: Option<Size>,
    /// The size of each disk in MiB, by the disk's id.
    pub disks: BTreeMap<String, u64>,
    /// The settings of each network interface, by its name.
    pub network: BTreeMap<String, Value>,
    /// The names of the visible snapshots.
    pub snapshots: BTreeSet<String>,
    /// The names of the snapshots that were hidden. They cannot be used again.
    pub hidden_snapshots: BTreeSet<String>,
    /// The restarts after crashes, and those that clients have counted.
    pub restarts: i64,
    /// The series of crashes, while the VM keeps crashing or stays stopped because of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crashes: Option<Crashes>,
    /// The workers on which the VM may run out of control. No other worker gets it meanwhile.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub strays: BTreeMap<String, Stray>,
    /// The workers that report that they run the VM.
    pub running_on: BTreeSet<String>,
    /// The fencing token of each worker that reports that it runs the VM.
    pub running_under: BTreeMap<String, u64>,
    /// The workers in `running_on` where a supervisor runs the VM.
    pub supervised_on: BTreeSet<String>,
    /// The host's lease, as the answering node knows it.
    pub lease: Option<LeaseState>,
    /// True if several workers report that they run the VM, without those in `unconfirmed`.
    pub split: bool,
    /// The former hosts that have not confirmed the stop of the VM, and are silent. This is normal after a failover.
    /// Each comes with the beginning of its silence in milliseconds since the Unix epoch, if this node knows it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unconfirmed: BTreeMap<String, Option<u64>>,
    /// The workers in `host` and `running_on` whose node is unreachable, or whose heartbeat has expired.
    pub unreachable_hosts: BTreeSet<String>,
    /// The most urgent fact about the power of the VM and about its hosts.
    pub condition: VmCondition,
    /// Set if the VM has a fault that is more urgent than its `condition`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<VmFault>,
    /// The fields that may be out of date, because this node reaches no quorum.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale: Vec<String>,
}

/// A page of VMs, in the order of their ids.
pub type VmPage = Page<Vm>;

/// The state of a VM in one word. If several apply, the first one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VmCondition {
    /// Several workers report that they run the VM, and the former hosts among them are not silent.
    Split,
    /// The host's lease ran out before the host reported a stop.
    Expired,
    /// The host is unreachable, so the VM may be down.
    Unreachable,
    /// The VM has a migration target.
    Migrating,
    /// The VM is on.
    Running,
    /// The VM is suspended.
    Paused,
    /// The VM is off.
    Stopped,
}

impl VmCondition {
    /// The spellings in JSON.
    pub const NAMES: [&str; 7] = ["split", "expired", "unreachable", "migrating", "running", "paused", "stopped"];

    /// The spelling in JSON.
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    /// True if an operator should look at the VM.
    pub fn is_failing(self) -> bool {
        matches!(self, Self::Split | Self::Expired | Self::Unreachable)
    }
}

/// What keeps a VM from running as it should. If the fault lasts, it raises the alert `vm_stray`, `vm_crashing` or
/// `vm_down`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VmFault {
    /// The VM may run where no supervisor controls it. See `strays`.
    Stray,
    /// The VM keeps crashing, or stays stopped because of its crashes. See `crashes`.
    Crashing,
    /// The VM should run, but no worker has it, or its hypervisor has paused it.
    Down,
}

impl VmFault {
    /// The spelling in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stray => "stray",
            Self::Crashing => "crashing",
            Self::Down => "down",
        }
    }
}

/// The state of all VMs.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct VmSummary {
    /// The number of VMs in each condition that occurs, without those in `faults`.
    pub counts: BTreeMap<VmCondition, u64>,
    /// The number of VMs with each fault that occurs.
    #[serde(default)]
    pub faults: BTreeMap<VmFault, u64>,
    /// Up to 5 VMs that are split, expired or unreachable, or have a fault. The most urgent comes first.
    pub failing: Vec<Vm>,
}

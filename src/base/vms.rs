//! The description of a VM.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::shell;

/// Cores and memory, as one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Size {
    /// The number of cores.
    pub cpus: u32,
    /// The memory, in MiB.
    pub memory_mb: u64,
}

/// A VM to create.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VmSpec {
    /// The number of cores.
    #[serde(default)]
    pub cpus: u32,
    /// The memory, in MiB.
    #[serde(default)]
    pub memory_mb: u64,
    /// The size of each disk in MiB, by the disk's id.
    #[serde(default)]
    pub disks: BTreeMap<String, u64>,
    /// The settings of each network interface, by its name.
    #[serde(default)]
    pub network: BTreeMap<String, Json>,
    /// `manual` needs a quorum.
    #[serde(default, skip_serializing_if = "FailoverMode::is_auto")]
    pub failover: FailoverMode,
}

/// Says what happens to a VM whose host cannot renew its lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FailoverMode {
    /// The supervisor stops the VM, and a standby takes it over.
    #[default]
    Auto,
    /// The VM keeps running. No other worker gets it until a person migrates it, or reports that it has ended.
    Manual,
    /// Like `manual`, until the supervisor has confirmed the change to `auto` that has this number.
    BecomingAuto(u32),
}

impl FailoverMode {
    /// True if another worker may take the VM when its lease has ended.
    pub fn is_auto(&self) -> bool {
        *self == Self::Auto
    }
}

/// A planned migration of a VM from its current host to a new host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Migration {
    /// The worker that runs the VM.
    pub from: String,
    /// The worker to which the VM moves.
    pub to: String,
}

/// A series of crashes of a VM. A crash begins a new series if the one before was over ten minutes ago.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Crashes {
    /// The number of crashes in the series.
    pub count: u32,
    /// The time of the first crash, in milliseconds since the Unix epoch.
    pub first_ms: u64,
    /// The time of the last crash, in milliseconds since the Unix epoch.
    pub last_ms: u64,
    /// The worker of the last crash.
    pub worker: String,
    /// The fencing token of the run that crashed last.
    pub token: u64,
    /// What its supervisor saw.
    pub cause: String,
    /// True if the series has reached the limit, so that the VM stays stopped until an operator starts it.
    pub gave_up: bool,
}

/// The reason why a VM may run on a worker although no supervisor can answer for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Stray {
    /// Its process has survived SIGKILL, for example because it waits for a disk. The supervisor keeps trying.
    Unkillable,
    /// Its command succeeded at once, so it has probably left the VM to a daemon.
    Detached,
    /// Its libvirt domain runs, but no supervisor has started it.
    Unleased,
    /// Like `unleased`, but another worker has run the VM meanwhile. This copy's memory no longer fits the disk, so it
    /// must end.
    Duplicate,
}

/// The command with which an operator reports that a VM has ended on a worker.
pub fn report_stop_command(id: &str, worker: &str, token: Option<u64>) -> String {
    let mut options = shell::option("--worker", worker);
    options.extend(token.map(|token| format!(" --token {token}")));
    format!("folkmoot vm stop {}", shell::operand_with(id, &options))
}

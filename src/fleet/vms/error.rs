//! The errors of operations on VMs. Each message says what the user can do next.

use folkmoot_base::shell;
use folkmoot_base::vms::report_stop_command;
use folkmoot_core::document::AddressError;

use super::{PARTS_MAX, namesakes};
use crate::broken_as_write_error;
use crate::capacity::CapacityError;
use crate::deciding::DecideError;
use crate::leases::LockError;
use crate::name::NameError;
use crate::workers::Withheld;
use crate::write::WriteError;

/// The reason why an operation on a VM failed. Nothing was changed, unless the cause says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VmError {
    /// The text does not name a power state.
    #[error("`{0}` is not a power state: use running, paused or stopped")]
    Power(String),
    /// The VM has no cores or no memory.
    #[error("a VM needs at least one core and 1 MiB of memory: set `cpus` and `memory_mb`")]
    Size,
    /// This version cannot read the stored size.
    #[error("this version cannot read the `size` of this VM: write `cpus` and `memory_mb` as integers instead")]
    UnknownSize,
    /// A name is empty, is too long, or has control characters.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The name of the caller's hardware is not valid.
    #[error(
        "`machine` must be ids of letters and digits, joined by `-`, in at most {} bytes",
        namesakes::MACHINE_BYTES_MAX
    )]
    Machine,
    /// The VM has reached its limit of these parts.
    #[error("a VM can have at most {PARTS_MAX} {0}: remove or hide one first")]
    TooMany(&'static str),
    /// A disk cannot become smaller.
    #[error("disk `{disk}` has {now} MiB and cannot shrink to {asked} MiB")]
    Shrinks {
        /// The name of the disk.
        disk: String,
        /// Its size, in MiB.
        now: u64,
        /// The requested size, in MiB.
        asked: u64,
    },
    /// The size of a disk is 0.
    #[error("a disk needs at least 1 MiB")]
    NoDisk,
    /// The VM has no snapshot with this name.
    #[error("snapshot `{0}` does not exist")]
    NoSnapshot(String),
    /// A visible or hidden snapshot already has this name.
    #[error("snapshot `{0}` already exists (it may be hidden): choose another name")]
    Snapshot(String),
    /// No worker runs the VM, so it cannot migrate.
    #[error("no worker runs this VM, so it cannot migrate: start it on its new host with `folkmoot vm run`")]
    NotRunning,
    /// The target of the migration already runs the VM.
    #[error("`{0}` already runs this VM")]
    There(String),
    /// This node has no VM with this id.
    #[error("VM `{0}` does not exist on this node")]
    NotFound(String),
    /// The voters have agreed to the deletion of the VM, but this node still has it.
    #[error(
        "VM `{0}` has been deleted. If it stays in the list, repeat `folkmoot rm {vm}`",
        vm = shell::document(&["vms/", .0].concat())
    )]
    Deleted(String),
    /// This id is already in use.
    #[error("VM `{0}` already exists")]
    Exists(String),
    /// A worker runs the VM.
    #[error("`{worker}` runs VM `{id}`, under the token {token}")]
    Runs {
        /// The name of the VM.
        id: String,
        /// The name of that worker.
        worker: String,
        /// Its fencing token.
        token: u64,
    },
    /// The VM has manual failover, and a worker may still run it.
    #[error(
        "VM `{id}` has manual failover, and may still run on `{worker}`. If it has ended there, run `{report}`",
        report = report_stop_command(id, worker, Some(*token))
    )]
    Manual {
        /// The name of the VM.
        id: String,
        /// The name of that worker.
        worker: String,
        /// Its fencing token.
        token: u64,
    },
    /// The VM has manual failover, and only another worker may start it.
    #[error(
        "VM `{id}` has manual failover, so only `{worker}` may start it. To move it, run `folkmoot vm migrate {vm}`",
        vm = shell::operand_with(id, "--to WORKER")
    )]
    Pinned {
        /// The name of the VM.
        id: String,
        /// The name of that worker.
        worker: String,
    },
    /// The VM has manual failover, and its supervisor is not silent yet.
    #[error(
        "the supervisor of VM `{id}` on `{worker}` has answered in the last seconds. If that host is lost, try again \
         in 15 s. If it runs, stop the VM with `folkmoot vm stop {vm}`",
        vm = shell::operand(id)
    )]
    NotSilent {
        /// The name of the VM.
        id: String,
        /// The name of that worker.
        worker: String,
    },
    /// No standby waits for the VM on this worker.
    #[error(
        "no standby for this VM answers on `{0}`: check the name with `folkmoot worker ls`, and start one there with \
         `folkmoot vm run --standby`. If one runs, its output says why it cannot start the VM"
    )]
    NoStandby(String),
    /// The target of the migration has too little free capacity.
    #[error(
        "VM `{id}` needs {needed} of `{resource}`, but only {free} are free on `{worker}`: choose another worker, or \
         make room there first"
    )]
    NoRoom {
        /// The name of the VM.
        id: String,
        /// The name of the target.
        worker: String,
        /// `cpus` or `memory_mb`.
        resource: String,
        /// The amount that the VM needs.
        needed: u64,
        /// The amount that is free.
        free: u64,
    },
    /// Another host has the VM under the same worker name.
    #[error(
        "another host ({host}) has VM `{id}` as the worker `{worker}`: give each host its own `name`, or each \
         supervisor its own --worker. If that host is gone, {advice}"
    )]
    Namesake {
        /// The name of the VM.
        id: String,
        /// The name that both hosts use.
        worker: String,
        /// The other host, as in [`Origin::host`](super::Origin::host).
        host: String,
        /// The command that frees the VM from the other host.
        advice: String,
    },
    /// The VM was started under the same worker name and from the same node or address, but on other hardware.
    #[error(
        "the worker `{worker}` got VM `{id}` on other hardware ({host}): the mainboard or the network cards differ. \
         If this host is a clone, give it its own `name` and data directory. If it has new hardware, or the other \
         host is gone, {advice}"
    )]
    OtherHardware {
        /// The name of the VM.
        id: String,
        /// The name of the worker.
        worker: String,
        /// The host that got the VM, as in [`Origin::host`](super::Origin::host).
        host: String,
        /// What frees the VM from that hardware.
        advice: String,
    },
    /// The VM may run on a worker, out of the control of any supervisor.
    #[error(
        "VM `{id}` may still run on `{worker}`, where no supervisor controls it. Make sure that it has ended there. \
         Then run `{report}`",
        report = report_stop_command(id, worker, Some(*token))
    )]
    Stray {
        /// The name of the VM.
        id: String,
        /// The name of that worker.
        worker: String,
        /// Its fencing token, or 0 if it has none.
        token: u64,
    },
    /// The caller does not run the VM. Nothing was changed.
    #[error("`{worker}` does not run VM `{id}` under the token {token}; nothing was changed")]
    NotRunBy {
        /// The name of the VM.
        id: String,
        /// The worker in the request.
        worker: String,
        /// The fencing token in the request.
        token: u64,
    },
    /// An operator has ordered a stop of the VM with this id.
    #[error("VM `{0}` stays stopped until `folkmoot vm start {vm}`", vm = shell::operand(.0))]
    KeptStopped(String),
    /// The worker gets no new work.
    #[error(transparent)]
    Withheld(#[from] Withheld),
    /// A name does not make a valid address of a document.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// A decision by the voters failed.
    #[error(transparent)]
    Decide(#[from] DecideError),
    /// An operation on the lease failed.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// Writing a document failed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The capacity of the worker could not be changed.
    #[error(transparent)]
    Capacity(#[from] CapacityError),
}

broken_as_write_error!(VmError);

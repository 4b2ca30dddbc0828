//! `vm`: manages virtual machines. Each VM runs on only one worker at a time.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use folkmoot_client::Client;
use folkmoot_contract::base::shell;
use folkmoot_contract::base::vms::report_stop_command;
use folkmoot_contract::{
    Vm, VmDisk, VmFailover, VmFault, VmMigration, VmRunRequest, VmSnapshot, VmStopRequest, VmStopped,
};
use folkmoot_core::engine::paxos::LeaseState;
use folkmoot_fleet::vms::{COLLECTION, FailoverMode, Migration, Stray, VmError, VmSpec};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, word_of};
use jiff::Timestamp;
use serde_json::json;

use crate::shared_args::{HoldArgs, Id, IdempotencyKeyArg, RemoteArgs, amount, describe_id};
use crate::{input, job};

/// The pause between two reads while a VM stops.
const LOOK: Duration = Duration::from_millis(200);
/// The number of reads that wait for a run to show in the VM's document, or to end.
const UNMARKED_LOOKS: usize = 25;

/// Create and manage VMs. Each VM runs on only one worker at a time.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot vm create 7 --cpus 2 --memory-mb 2048 --disk root=10240
  folkmoot vm run 7 --standby --libvirt web  # on each host: one runs the VM, the others wait
  folkmoot vm migrate 7 --to oak
  folkmoot vm stop 7
  folkmoot vm start 7
  folkmoot vm set 7 --disk root=20480
  folkmoot vm set 7 --snapshot before-upgrade

Without a quorum, no VM starts or moves, and only those with manual failover keep running.")]
#[command(mut_subcommands = describe_id("ID", "The VM's id"))]
pub enum VmCommand {
    /// Create a stopped VM
    Create {
        /// The new VM's id
        id: String,
        /// The number of CPUs
        #[arg(long)]
        cpus: u32,
        /// The memory in MiB
        #[arg(long)]
        memory_mb: u64,
        /// A disk and its size in MiB. You can repeat this option
        #[arg(long = "disk", value_name = "ID=MIB", value_parser = amount)]
        disks: Vec<(String, u64)>,
        /// The network interfaces, as a JSON object
        #[arg(long, value_name = "JSON", default_value = "{}")]
        network: String,
        /// The reaction to a host that cannot renew the lease
        #[arg(long, value_name = "MODE", default_value = "auto")]
        failover: Mode,
        #[command(flatten)]
        key: IdempotencyKeyArg,
    },
    Run(job::VmRunArgs),
    /// End the libvirt domain that a killed supervisor has left running (run by the systemd unit)
    #[command(hide = true)]
    EndLeftovers(Id),
    /// Renew the lease, after `vm run` without a command
    Renew(HoldArgs),
    /// Stop a VM until `vm start`, or report that it has ended on a worker
    ///
    /// Waits until the supervisor has stopped the VM. With --worker and --token, it only records that the VM has ended
    /// on that worker, so that another worker can run it. But if a supervisor still has that lease, it stops the VM.
    Stop {
        /// The VM's id
        id: String,
        /// The worker on which the VM has ended
        #[arg(long, requires = "token")]
        worker: Option<String>,
        /// The fencing token under which that worker ran the VM
        #[arg(long, requires = "worker")]
        token: Option<u64>,
        /// The report comes from the guard of the supervisor
        #[arg(long, hide = true, requires = "token")]
        supervisor: bool,
    },
    /// Let a standby start the VM again, after `vm stop` or too many crashes
    Start(Id),
    /// Move a VM: its supervisor stops it, and a standby on the next worker starts it
    ///
    /// With manual failover, this also moves a VM that is down.
    Migrate {
        /// The VM's id
        id: String,
        /// Move the VM only if it runs under this fencing token
        #[arg(long)]
        token: Option<u64>,
        /// The worker that will run the VM next
        #[arg(long, value_name = "WORKER")]
        to: String,
    },
    Set(SetArgs),
    /// Show a VM
    Show(Id),
    /// List the VMs
    Ls,
}

/// Change a VM: its failover, a disk, or a snapshot
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true))]
pub struct SetArgs {
    /// The VM's id
    #[arg(required_unless_present = "all")]
    id: Option<String>,
    /// What happens if its host cannot renew the lease. A supervisor follows the new mode within a sixth of its lease.
    /// Needs a quorum
    #[arg(long, value_name = "MODE", group = "change")]
    failover: Option<Mode>,
    /// Change the failover of all VMs
    #[arg(long, conflicts_with_all = ["id", "disk", "snapshot"])]
    all: bool,
    /// Add a disk with this size in MiB, or make one larger
    #[arg(long, value_name = "ID=MIB", value_parser = amount, group = "change")]
    disk: Option<(String, u64)>,
    /// Add a snapshot with this name
    #[arg(long, value_name = "NAME", group = "change")]
    snapshot: Option<String>,
    /// Hide the snapshot instead
    #[arg(long, conflicts_with_all = ["failover", "disk"])]
    hide: bool,
    #[command(flatten)]
    key: IdempotencyKeyArg,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Mode {
    /// The VM stops, and a standby takes it over
    Auto,
    /// The VM keeps running, and only a person moves it
    Manual,
}

impl From<Mode> for FailoverMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Auto => Self::Auto,
            Mode::Manual => Self::Manual,
        }
    }
}

impl VmCommand {
    pub fn is_supervisor(&self) -> bool {
        matches!(self, Self::Run(args) if args.is_supervisor())
    }
}

pub async fn vm(RemoteArgs { api, command }: RemoteArgs<VmCommand>, output: Output) -> Result<(), Error> {
    // The settings of the node may be broken, and must not keep this from working.
    if let VmCommand::EndLeftovers(Id { id }) = &command {
        job::end_leftovers(id).await;
        return Ok(());
    }
    let client = api.client()?;
    let vms = client.vms();
    match command {
        VmCommand::Create { id, cpus, memory_mb, disks, network, failover, key } => {
            let disks = disks.into_iter().collect();
            let network = input::fields(&network)?.into_iter().collect();
            let spec = VmSpec { cpus, memory_mb, disks, network, failover: failover.into() };
            let client = client.with_idempotency_key(key.idempotency_key);
            output.either(&client.vms().create(&id, &spec).await?, || format!("created VM {id}"))
        }
        VmCommand::EndLeftovers(_) => Ok(()),
        VmCommand::Run(args) if args.is_supervisor() => job::supervise(args, &api, &client, output).await,
        VmCommand::Run(args) => {
            let job::VmRunArgs { id, lease, wait, .. } = &args;
            let end = crate::wait::deadline(*wait);
            let worker = match args.worker.clone() {
                Some(worker) => worker,
                None => job::own_name(&client.failover(), end, output).await?,
            };
            let request = VmRunRequest { worker, lease_ms: lease.0, wait_ms: 0, supervisor: false, machine: None };
            let ask = async |wait_ms| vms.run(id, &VmRunRequest { wait_ms, ..request.clone() }).await;
            let run = crate::wait::in_rounds(end, output, ask, |_| true).await?;
            output.say(format!("{} runs VM {id} for {lease}, with this token", request.worker));
            output.either(&run, || run.token.to_string())
        }
        VmCommand::Renew(HoldArgs { id, token }) => {
            output.answer(vms.renew(&id, token).await?, |run| format!("renewed for {} ms", run.expires_in_ms))
        }
        VmCommand::Stop { id, worker: Some(worker), token: Some(token), supervisor } => {
            let request = VmStopRequest { worker, token, supervisor, crash: None };
            let stopped = vms.stop(&id, &request).await?;
            let vm = if stopped.released { None } else { vms.get(&id).await.ok() };
            if let Some(vm) = vm.as_ref().filter(|vm| supervised_token(vm) == Some(token)) {
                let vm = await_stop(&client, vm.clone(), output).await?;
                return output.either(&VmStopped { released: true, cause: None }, || after_stop(&vm));
            }
            let host = vm.and_then(|vm| vm.host);
            output.answer(stopped, |stopped| end(&id, &request.worker, stopped, host.as_deref()))
        }
        VmCommand::Stop { id, .. } => {
            output.answer(await_stop(&client, vms.keep_stopped(&id).await?, output).await?, after_stop)
        }
        VmCommand::Start(Id { id }) => output.answer(vms.start(&id).await?, |vm| match &vm.host {
            Some(host) => format!("{host} has VM {id}"),
            None => match &vm.pinned_to {
                Some(worker) => format!("a standby on {worker} can now start VM {id}"),
                None => format!("a standby can now start VM {id}"),
            },
        }),
        VmCommand::Migrate { id, token, to } => {
            let vm = vms.get(&id).await?;
            let token = token.or_else(|| vm.running_under.get(vm.host.as_ref()?).copied());
            let token = token.or(vm.pinned_to.is_some().then_some(0));
            let token = token.ok_or_else(|| Error::Usage(VmError::NotRunning.to_string()))?;
            output.answer(vms.migrate(&id, &VmMigration { token, to }).await?, |Migration { from, to }| {
                match supervised_token(&vm) {
                    Some(_) => format!("{from} stops VM {id}, and then a standby on {to} can start it"),
                    None if vm.pinned_to.is_some() => format!("only {to} can now start VM {id}"),
                    None => format!("{to} can run VM {id} after you stop it here"),
                }
            })
        }
        VmCommand::Set(SetArgs { id, failover: Some(mode), .. }) => match id {
            Some(id) => set_failover(&client, &id, mode, output).await,
            None => set_failover_of_all(&client, mode, output).await,
        },
        VmCommand::Set(SetArgs { id: Some(id), disk: Some((disk, size_mb)), .. }) => {
            let request = VmDisk { disk, size_mb };
            let receipt = vms.grow_disk(&id, &request).await?;
            output.either(&receipt, || format!("disk {} of VM {id} has {size_mb} MiB", request.disk))
        }
        VmCommand::Set(SetArgs { id: Some(id), snapshot: Some(name), hide, key, .. }) => {
            let request = VmSnapshot { name, hidden: hide };
            let receipt = client.with_idempotency_key(key.idempotency_key).vms().snapshot(&id, &request).await?;
            let state = if hide { "hidden" } else { "recorded" };
            output.either(&receipt, || format!("snapshot {} of VM {id} is {state}", request.name))
        }
        VmCommand::Set(_) => Err(Error::Usage("name a VM, and give --failover, --disk or --snapshot".to_owned())),
        VmCommand::Show(Id { id }) => {
            let vm = vms.get(&id).await?;
            if vm.split {
                output.say(format!("more than one worker reports that it runs VM {id}: stop all but one"));
            }
            unconfirmed(&vm).for_each(|note| output.say(note));
            output.pretty(&vm)
        }
        VmCommand::Ls => {
            let table = Table::new(["ID", "POWER", "WORKER", "NOTE"]).if_empty("no VMs");
            output.list(table, async |after| vms.list(after).await, |vm| !vm.stale.is_empty(), cells).await
        }
    }
}

async fn set_failover_of_all(client: &Client, mode: Mode, output: Output) -> Result<(), Error> {
    let mut after = None;
    loop {
        let page = client.vms().list(after).await?;
        for vm in &page.items {
            set_failover(client, &vm.id, mode, output).await?;
        }
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

async fn set_failover(client: &Client, id: &str, mode: Mode, output: Output) -> Result<(), Error> {
    let VmFailover { failover } = client.vms().set_failover(id, &VmFailover { failover: mode.into() }).await?;
    output.either(&json!({ "id": id, "failover": failover }), || match failover {
        FailoverMode::Auto => format!("VM {id} has automatic failover"),
        FailoverMode::Manual => format!("VM {id} has manual failover"),
        FailoverMode::BecomingAuto(_) => {
            format!("VM {id} gets automatic failover when its supervisor has confirmed it")
        }
    })
}

/// The token of the host, if a supervisor runs the VM there.
fn supervised_token(vm: &Vm) -> Option<u64> {
    vm.running_under.get(vm.host.as_ref().filter(|host| vm.supervised_on.contains(*host))?).copied()
}

/// Waits until the supervisor has followed an order, or has lost its lease. Fails if the VM may still run, because the
/// caller may want to use its disk.
async fn await_stop(client: &Client, vm: Vm, output: Output) -> Result<Vm, Error> {
    let mut vm = await_marks(client, vm).await?;
    let id = vm.id.clone();
    let host = vm.host.clone();
    let ordered = supervised_token(&vm);
    if ordered.is_some() {
        output.say(format!("waiting until the supervisor has stopped VM {id}"));
        // The supervisor reports the stop first, and then releases the VM.
        let is_ordered = |vm: &Vm| vm.keep_stopped || vm.migration.is_some();
        // With manual failover, a lost host keeps the VM.
        let is_lost = |vm: &Vm| !vm.failover.is_auto() && vm.condition.is_failing();
        // Its supervisor keeps the lease for as long as the VM survives.
        let is_stuck = |vm: &Vm| vm.strays.values().any(|stray| *stray == Stray::Unkillable);
        while vm.host == host && is_ordered(&vm) && vm.stale.is_empty() && !is_lost(&vm) && !is_stuck(&vm) {
            tokio::time::sleep(LOOK).await;
            vm = client.vms().get(&id).await?;
        }
    }
    match vm.running_under.iter().find(|(_, token)| vm.keep_stopped || Some(**token) == ordered) {
        None => Ok(vm),
        Some(_) if !vm.keep_stopped && vm.migration.is_none() && vm.host == host => {
            Err(Error::Failed(format!("VM {id} still runs, because somebody has run `folkmoot vm start`")))
        }
        Some((worker, token)) => Err(may_still_run(&id, worker, *token)),
    }
}

/// Fails if a worker holds the VM, but the VM's document does not show that run. That is normal for a moment at each
/// start and stop. It lasts if the VM was deleted during the run, and then created again.
async fn await_marks(client: &Client, mut vm: Vm) -> Result<Vm, Error> {
    let unmarked_host = |vm: &Vm| vm.host.clone().filter(|host| !vm.running_under.contains_key(host));
    for _ in 0..UNMARKED_LOOKS {
        if unmarked_host(&vm).is_none() {
            break;
        }
        tokio::time::sleep(LOOK).await;
        vm = client.vms().get(&vm.id).await?;
    }
    let Some(worker) = unmarked_host(&vm) else { return Ok(vm) };
    let lock = client.locks().get(&format!("{COLLECTION}/{}", vm.id)).await?;
    Err(may_still_run(&vm.id, &worker, lock.token))
}

fn may_still_run(id: &str, worker: &str, token: u64) -> Error {
    Error::Failed(format!(
        "the stop is ordered, but VM {id} may still run on {worker}. Make sure that it has ended there. Then run `{}`",
        report_stop_command(id, worker, Some(token))
    ))
}

fn after_stop(Vm { id, keep_stopped, .. }: &Vm) -> String {
    match keep_stopped {
        true => format!("VM {id} is stopped until `folkmoot vm start {}`", shell::operand(id)),
        false => format!("VM {id} has stopped, and can start again"),
    }
}

/// Describes the result of a stop. `host` is the VM's current worker. It is given only if the lock was not released.
fn end(id: &str, worker: &str, stopped: &VmStopped, host: Option<&str>) -> String {
    match (&stopped.cause, host) {
        (None, _) => format!("VM {id} is free"),
        (_, Some(host)) if host != worker => format!("recorded: {worker} no longer runs VM {id}. {host} runs it now"),
        (Some(cause), _) => format!("recorded: {worker} no longer runs VM {id}. Its lock was not released: {cause}"),
    }
}

fn unconfirmed(vm: &Vm) -> impl Iterator<Item = String> {
    vm.unconfirmed.iter().map(|(worker, since_ms)| {
        let since = since_ms.and_then(|ms| Timestamp::from_millisecond(ms.cast_signed()).ok());
        let since = since.map(|at| format!(" since {at:.0}")).unwrap_or_default();
        format!("{worker} has not confirmed the stop (silent{since})")
    })
}

fn cells(vm: &Vm) -> [String; 4] {
    let lease = (vm.lease == Some(LeaseState::Unknown)).then_some("lease unknown");
    let kept = vm.keep_stopped.then_some(if vm.host.is_some() { "stopping" } else { "kept stopped" });
    let is_lost = vm.unreachable_hosts.iter().any(|host| !vm.unconfirmed.contains_key(host));
    let lost = is_lost.then_some("host UNREACHABLE");
    let manual = (!vm.failover.is_auto()).then_some("manual failover");
    let down = (vm.fault == Some(VmFault::Down)).then_some("DOWN");
    let pin = vm.pinned_to.as_ref().map(|worker| format!("pinned to {worker}"));
    let notes = [vm.split.then_some("SPLIT"), down, kept, manual, lost, pin.as_deref(), lease].into_iter().flatten();
    let crashes = vm.crashes.iter().map(|crashes| format!("crashed {} times", crashes.count));
    let strays = vm.strays.keys().map(|worker| format!("OUT OF CONTROL on {worker}"));
    let notes = Vec::from_iter(strays.chain(notes.map(str::to_owned)).chain(crashes).chain(unconfirmed(vm)));
    [vm.id.clone(), word_of(&json!(vm.power)), vm.host.clone().unwrap_or_default(), notes.join(", ")]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_stop_names_the_worker_that_runs_the_vm_now() {
        let stopped = |cause: Option<&str>| VmStopped { released: cause.is_none(), cause: cause.map(str::to_owned) };
        assert_eq!(end("9", "ash", &stopped(None), None), "VM 9 is free");
        let late = stopped(Some("it ran out"));
        assert!(end("9", "ash", &late, Some("elm")).ends_with("ash no longer runs VM 9. elm runs it now"));
        assert!(end("9", "ash", &late, Some("ash")).ends_with("Its lock was not released: it ran out"));
    }
}

//! `vm`: manages virtual machines. Each VM runs on only one worker at a time.

use clap::Subcommand;
use folkmoot_contract::{Vm, VmDisk, VmMigration, VmRunRequest, VmSnapshot, VmStopRequest, VmStopped};
use folkmoot_core::clock::Millis;
use folkmoot_core::engine::consensus::LeaseState;
use folkmoot_fleet::vms::VmSpec;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, word_of};
use serde_json::json;

use crate::input;
use crate::shared_args::{ClaimArgs, HoldArgs, Id, KeyArg, RemoteArgs, amount, describe_id};

/// Create and manage VMs. Each VM runs on only one worker at a time.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot vm create 7 --cpus 2 --memory-mb 2048 --disk root=10240
  folkmoot vm run 7 --worker ash --lease 30s  # prints the token; exit code 6: it runs elsewhere
  folkmoot vm run 7 --worker oak --wait 30s   # takes over after ash's lease has run out
  folkmoot vm renew 7 --token 5
  folkmoot vm stop 7 --worker ash --token 5
  folkmoot vm migrate 7 --token 5 --to oak
  folkmoot vm grow 7 root 20480
  folkmoot vm snapshot 7 before-upgrade

Without a quorum, `run` is refused with exit code 7.")]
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
        #[command(flatten)]
        key: KeyArg,
    },
    /// Let a worker run the VM, and print the token. Needs a quorum
    Run {
        /// The VM's id
        id: String,
        #[command(flatten)]
        claim: ClaimArgs,
        /// The maximum time to wait if another worker runs the VM (up to 30s)
        #[arg(long, value_name = "DURATION", default_value = "0s")]
        wait: Millis,
    },
    /// Renew the lease
    Renew(HoldArgs),
    /// Report that the worker stopped the VM, so that another worker can run it
    Stop {
        #[command(flatten)]
        held: HoldArgs,
        /// The worker that ran the VM
        #[arg(long)]
        worker: String,
    },
    /// Choose the next worker. It can start the VM after the current worker has stopped the VM
    Migrate {
        #[command(flatten)]
        held: HoldArgs,
        /// The worker that will run the VM next
        #[arg(long, value_name = "WORKER")]
        to: String,
    },
    /// Add a disk, or make one larger
    Grow {
        /// The VM's id
        id: String,
        /// The disk's id
        disk: String,
        /// The new size in MiB
        size_mb: u64,
    },
    /// Add a snapshot, or hide one
    Snapshot {
        /// The VM's id
        id: String,
        /// The snapshot's name
        name: String,
        /// Hide the snapshot
        #[arg(long)]
        hide: bool,
        #[command(flatten)]
        key: KeyArg,
    },
    /// Show a VM
    Show(Id),
    /// List the VMs
    Ls,
}

pub async fn vm(RemoteArgs { api, command }: RemoteArgs<VmCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let vms = client.vms();
    match command {
        VmCommand::Create { id, cpus, memory_mb, disks, network, key } => {
            let (disks, network) = (disks.into_iter().collect(), input::fields(&network)?.into_iter().collect());
            let spec = VmSpec { cpus, memory_mb, disks, network };
            let client = client.with_idempotency_key(key.idempotency_key);
            output.either(&client.vms().create(&id, &spec).await?, || format!("created VM {id}"))
        }
        VmCommand::Run { id, claim: ClaimArgs { worker, lease }, wait } => {
            let request = VmRunRequest { worker, lease_ms: lease.0, wait_ms: wait.0 };
            let run = vms.run(&id, &request).await?;
            output.say(format!("{} runs VM {id} for {lease}, with this token", request.worker));
            output.either(&run, || run.token.to_string())
        }
        VmCommand::Renew(HoldArgs { id, token }) => {
            output.answer(vms.renew(&id, token).await?, |run| format!("renewed for {} ms", run.expires_in_ms))
        }
        VmCommand::Stop { held: HoldArgs { id, token }, worker } => {
            let request = VmStopRequest { worker, token };
            let stopped = vms.stop(&id, &request).await?;
            let host = if stopped.released { None } else { vms.get(&id).await.ok().and_then(|vm| vm.host) };
            output.answer(stopped, |stopped| end(&id, &request.worker, stopped, host.as_deref()))
        }
        VmCommand::Migrate { held: HoldArgs { id, token }, to } => {
            let migration = vms.migrate(&id, &VmMigration { token, to }).await?;
            output.either(&migration, || format!("{} can run VM {id} after you stop it here", migration.to))
        }
        VmCommand::Grow { id, disk, size_mb } => {
            let request = VmDisk { disk, size_mb };
            let receipt = vms.grow_disk(&id, &request).await?;
            output.either(&receipt, || format!("disk {} of VM {id} has {size_mb} MiB", request.disk))
        }
        VmCommand::Snapshot { id, name, hide, key } => {
            let request = VmSnapshot { name, hidden: hide };
            let receipt = client.with_idempotency_key(key.idempotency_key).vms().snapshot(&id, &request).await?;
            let state = if hide { "hidden" } else { "recorded" };
            output.either(&receipt, || format!("snapshot {} of VM {id} is {state}", request.name))
        }
        VmCommand::Show(Id { id }) => {
            let vm = vms.get(&id).await?;
            if vm.split {
                output.say(format!("more than one worker reports that it runs VM {id}: stop all but one"));
            }
            output.pretty(&vm)
        }
        VmCommand::Ls => {
            let table = Table::new(["ID", "POWER", "WORKER", "NOTE"]).if_empty("no VMs");
            output.list(table, async |after| vms.list(after).await, |vm| !vm.stale.is_empty(), cells).await
        }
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

fn cells(vm: &Vm) -> [String; 4] {
    let lease = (vm.lease == Some(LeaseState::Unknown)).then_some("lease unknown");
    let notes: Vec<&str> = vm.split.then_some("SPLIT").into_iter().chain(lease).collect();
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

//! `capacity`: manages the resource limits and reservations of workers.

use clap::{Args, Subcommand};
use folkmoot_contract::{Capacity, Release};
use folkmoot_fleet::capacity::Amounts;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table};

use crate::shared_args::{RemoteArgs, amount};

/// Reserve capacity on workers. The limits are enforced even if both sides of a network partition make
/// reservations.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot worker capacity set ash memory_mb=65536 cpus=32
  folkmoot worker capacity place ash vms/7 memory_mb=2048 cpus=2  # exit code 5: too little room
  folkmoot worker capacity release ash vms/7
  folkmoot worker capacity show ash
  folkmoot worker capacity ls
  folkmoot worker capacity give-back ash  # give back what this node does not use
  folkmoot worker capacity give-back ash --replica 12D3KooW…/0f3a…  # `show` lists the replicas

Each node has a right to a part of the limits, and reserves within it without asking other nodes. If
it needs more and reaches no quorum, the exit code is 7.")]
pub enum CapacityCommand {
    /// Set all limits of a worker; limits that you do not name are removed. Needs a quorum
    Set {
        /// The worker
        worker: String,
        /// The limit of each resource
        #[arg(value_name = "RESOURCE=AMOUNT", value_parser = amount, required = true)]
        limits: Vec<(String, u64)>,
    },
    /// Reserve capacity on a worker, or change a reservation
    Place {
        /// The worker
        worker: String,
        /// The name of the reservation, as in vms/7
        #[arg(value_name = "NAME")]
        thing: String,
        /// The amount of each resource to reserve
        #[arg(value_name = "RESOURCE=AMOUNT", value_parser = amount, required = true)]
        amounts: Vec<(String, u64)>,
    },
    /// Release a reservation
    Release {
        /// The worker
        worker: String,
        /// The name of the reservation, as in vms/7
        #[arg(value_name = "NAME")]
        thing: String,
    },
    /// Give back the unused part of this node's right to a worker's capacity, or the rights of a lost replica
    GiveBack {
        /// The worker
        worker: String,
        /// Take back the rights of this replica, which is gone. `folkmoot members replica ls` shows its id. Needs a
        /// quorum
        #[arg(long, value_name = "ID")]
        replica: Option<String>,
    },
    /// Show the limits, the rights and the reservations of a worker
    Show(WorkerArg),
    /// List the workers that have limits
    Ls,
}

#[derive(Debug, Args)]
pub struct WorkerArg {
    /// The worker
    worker: String,
}

pub async fn capacity(RemoteArgs { api, command }: RemoteArgs<CapacityCommand>, output: Output) -> Result<(), Error> {
    let client = match command {
        CapacityCommand::GiveBack { replica: None, .. } => api.client_of_one_node()?,
        _ => api.client()?,
    };
    let capacity = client.capacity();
    match command {
        CapacityCommand::Set { worker, limits } => {
            crate::worker::warn_of_misspelling(&limits, output);
            let set = capacity.set_limits(&worker, &limits.into_iter().collect()).await?;
            output.either(&set, || format!("the limits of {worker} are {}", list_of(&set.limits)))
        }
        CapacityCommand::Place { worker, thing, amounts } => {
            let placed = capacity.place(&worker, &thing, &amounts.into_iter().collect()).await?;
            output.either(&placed, || format!("reserved {} for {thing} on {worker}", list_of(&placed.amounts)))
        }
        CapacityCommand::Release { worker, thing } => {
            output.answer(capacity.release(&worker, &thing).await?, |released| match released.released {
                Release::Asked => format!(
                    "the release of {thing} on {worker} is pending: the replica that reserved it, or a quorum, \
                     completes it"
                ),
                Release::Nothing => format!("{thing} has no reservation on {worker}"),
                Release::Freed => format!("released {thing} on {worker}"),
            })
        }
        CapacityCommand::GiveBack { worker, replica: None } => {
            output.answer(capacity.give_back(&worker).await?, |given| format!("gave back {}", list_of(&given.given)))
        }
        CapacityCommand::GiveBack { worker, replica: Some(replica) } => {
            output.answer(capacity.reclaim(&worker, replica).await?, |reclaimed| {
                let freed = list_of(&reclaimed.freed);
                let settled = reclaimed.settled.len();
                format!("freed {freed} on {worker}; kept {settled} reservations")
            })
        }
        CapacityCommand::Show(WorkerArg { worker }) => {
            let read = capacity.get(&worker).await?;
            if !read.void.is_empty() {
                let void = read.void.len();
                output.say(format!("{void} reservations on {worker} are void: do not start their VMs or tasks"));
            }
            output.pretty(&read)
        }
        CapacityCommand::Ls => {
            let table = Table::new(["WORKER", "USED", "LIMITS"]).wrap(&[1, 2]).if_empty("no worker has limits");
            output.list(table, async |after| capacity.list(after).await, |read| read.stale, cells).await
        }
    }
}

fn cells(Capacity { worker, used, limits, .. }: &Capacity) -> [String; 3] {
    [worker.clone(), list_of(used), list_of(limits)]
}

/// Formats amounts as `cpus=2 memory_mb=512`.
fn list_of(amounts: &Amounts) -> String {
    let text = amounts.iter().map(|(resource, amount)| format!("{resource}={amount}")).collect::<Vec<_>>().join(" ");
    if text.is_empty() { "nothing".to_owned() } else { text }
}

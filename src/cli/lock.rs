//! `lock` and `members ls --voters`: locks, and the nodes that grant them.

use clap::Subcommand;
use folkmoot_client::view::ClusterView;
use folkmoot_contract::{LockRequest, LockView, Page};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::leases::WRITES_MAY_BE_MISSING;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, each};

use crate::conflicts::actor_name;
use crate::shared_args::{HoldArgs, RemoteArgs, describe_id};
use crate::{job, shared_args, wait};

const NOT_A_VOTER: &str = "this node is not a voter, so it cannot list the locks: ask a node that \
                           `folkmoot members ls --voters` lists, or name a lock in `folkmoot lock show`";

/// Acquire, renew and release cluster-wide locks.
///
/// A lock has one holder at a time. Its token grows whenever the holder changes. Pass the token to the resource that
/// the lock protects. The resource must reject any token lower than the highest one it has seen. The lease alone is not
/// safe: a process that was paused for longer than its lease does not know that somebody else has the lock.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot lock run backup -- ./backup.sh   # holds the lock while the command runs
  folkmoot lock acquire backup --lease 30s  # prints the token; exit code 6: somebody else holds it
  folkmoot lock acquire backup --wait 10m   # waits up to 10 minutes if somebody else holds it
  folkmoot --json lock acquire backup       # also prints the mark, for $FOLKMOOT_HELD_LOCKS
  folkmoot lock renew backup --token 5
  folkmoot lock release backup --token 5
  folkmoot lock show backup
  folkmoot lock ls

The lock of a VM is called vms/ID: `folkmoot vm run` acquires it.

Without a quorum, every change is refused with exit code 7.")]
#[command(mut_subcommands = describe_id("NAME", "The lock's name"))]
pub enum LockCommand {
    Run(job::LockRunArgs),
    /// Acquire a lock for a limited time, and print its fencing token
    Acquire {
        /// The lock's name
        name: String,
        /// The holder's name, which is shown to other users [default: $USER]
        #[arg(long)]
        holder: Option<String>,
        /// The length of the lease
        #[arg(long, value_name = "DURATION", default_value = "30s")]
        lease: Millis,
        /// The maximum time to wait for the lock, for a node, and for a quorum
        #[arg(long, value_name = "DURATION", default_value = "0s")]
        wait: Millis,
        /// A request id of 32 random hex digits. If you repeat the command with the same id, you get the same token
        #[arg(long, value_name = "HEX")]
        request: Option<String>,
    },
    /// Renew the lease
    Renew(HoldArgs),
    /// Release a lock
    Release {
        #[command(flatten)]
        held: HoldArgs,
        /// Stop warning later holders of the writes that may be missing now. Check the data first
        #[arg(long)]
        dismiss_warning: bool,
    },
    /// List the locks that somebody holds. The node must be a voter
    Ls,
    /// Show the holder of a lock and the number of waiting clients, or its past runs
    #[command(after_long_help = "\
Examples:
  folkmoot lock show backup
  folkmoot lock show backup --runs --json | jq 'select(.state != \"done\")'

The states of a run are running, done, failed, stopped and unknown.
A run is unknown if its holder has lost the lock without reporting the end.")]
    Show {
        /// The lock's name
        name: String,
        /// List the periods of `lock run --once`, and how their runs ended
        #[arg(long)]
        runs: bool,
    },
}

pub async fn lock(RemoteArgs { api, command }: RemoteArgs<LockCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let locks = client.locks();
    match command {
        LockCommand::Run(args) => job::run(args, &api, &client, output).await,
        LockCommand::Show { name, runs: true } => job::list_runs(&name, &client, output).await,
        LockCommand::Acquire { name, holder, lease, wait, request } => {
            let request = LockRequest { holder: actor_name(holder), lease_ms: lease.0, wait_ms: 0, request };
            let acquire = async |wait_ms| locks.acquire(&name, &LockRequest { wait_ms, ..request.clone() }).await;
            let grant = wait::in_rounds(wait::deadline(wait), output, acquire, |_| true).await?;
            warn_of_writes(grant.writes_may_be_missing, output);
            if grant.writes_may_be_missing {
                output.say("if the data is right, end this warning: add --dismiss-warning when you release the lock");
            }
            output.say(format!("{} holds {name} for {lease}, with this token", request.holder));
            output.either(&grant, || grant.token.to_string())
        }
        LockCommand::Renew(HoldArgs { id, token }) => {
            output.answer(locks.renew(&id, token).await?, |grant| format!("renewed for {} ms", grant.expires_in_ms))
        }
        LockCommand::Release { held: HoldArgs { id, token }, dismiss_warning } => {
            let released = match dismiss_warning {
                true => locks.release_and_dismiss_warning(&id, token).await?,
                false => locks.release(&id, token).await?,
            };
            output.either(&released, || format!("{id} is free"))
        }
        LockCommand::Show { name, runs: false } => output.rows(table(), &[locks.get(&name).await?], cells),
        LockCommand::Ls => {
            let mut table = table();
            let mut is_voter = true;
            let mut is_stale = false;
            let page = async |after| {
                let page = locks.list(after).await?;
                is_voter = page.is_voter;
                is_stale = page.stale;
                Ok(Page { items: page.items, next: page.next })
            };
            each(page, |lock: LockView| output.row(&mut table, &lock, cells(&lock))).await?;
            // A script would take an empty list to mean that no lock is held.
            if !is_voter {
                return Err(Error::Failed(NOT_A_VOTER.to_owned()));
            }
            output.table(table)?;
            output.say_if_stale(is_stale);
            Ok(())
        }
    }
}

/// Tells the new holder of a lock or task if earlier writes may be missing.
pub fn warn_of_writes(may_be_missing: bool, output: Output) {
    if may_be_missing {
        output.say(format!("warning: {WRITES_MAY_BE_MISSING}"));
    }
}

fn table() -> Table {
    Table::new(["NAME", "HOLDER", "TOKEN", "LEASE", "WAITING", "NOTE"]).if_empty("no locks")
}

fn cells(lock: &LockView) -> [String; 6] {
    let holder = lock.holder.as_deref().unwrap_or("nobody");
    let lease = lock.lease_ms.map(|ms| Millis(ms).to_string()).unwrap_or_default();
    let token = lock.token.to_string();
    let waiting = lock.waiting.len().to_string();
    [&lock.name, holder, &token, &lease, &waiting, shared_args::lease(lock.lease)].map(str::to_owned)
}

pub async fn voters(api: ApiArg, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let voters = client.members().voters().await?;
    let quorum = if voters.quorum {
        "this node reaches a majority of the voters"
    } else {
        "this node does not reach a majority of the voters"
    };
    let changing = if voters.changing { ", changing" } else { "" };
    output.say(format!("version {}{changing}; {quorum}", voters.version));
    if !voters.refusing_writes.is_empty() {
        output.say("warning: a voter that refuses writes may be unable to vote. Run `folkmoot status` on its host");
    }
    if output.json {
        return output.compact(&voters);
    }
    let name = |node: &String| voters.names.get(node).map_or("", String::as_str);
    // A token may have the right to read the voters, but not the members.
    let view = client.cluster_view().await;
    let view = view.inspect_err(|error| output.say(format!("cannot mark the unreachable voters: {error}"))).ok();
    let is_reached = |view: &ClusterView, node: &String| {
        view.members.iter().any(|it| it.node == *node && matches!(it.state.as_str(), "alive" | "unlinked"))
    };
    output.rows(Table::new(["NAME", "NODE", "NOTE"]), &voters.voters, |node| {
        let mark = if view.as_ref().is_some_and(|view| !is_reached(view, node)) {
            "unreachable"
        } else if voters.refusing_writes.contains(node) {
            "refuses writes"
        } else {
            ""
        };
        [name(node), node, mark].map(str::to_owned)
    })
}

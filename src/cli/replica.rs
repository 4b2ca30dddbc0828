//! `replica`: lists and fences replicas.

use clap::{Args, Subcommand};
use folkmoot_client::Client;
use folkmoot_contract::{NewFence, Replica};
use folkmoot_core::engine::members::fence::{Fence, FenceState};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, each, word};

use crate::conflicts::actor_name;

/// List replicas, or fence one whose writes cannot be trusted.
///
/// Each start of a node creates a replica. Each write of a replica has a sequence number (seq). A quorum can fence the
/// replica at one of these numbers. Every node then quarantines the replica's later writes until you release or discard
/// them. A member may apply some of these writes before it learns of the fence. Such writes stay: overwrite them if
/// they are wrong.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot members replica ls --of node-3
  folkmoot members replica fence 4f2c --reason 'its host was broken into'
  folkmoot members replica fence 4f2c --seq 1200
  folkmoot members replica show 4f2c           # show how much is quarantined
  folkmoot members replica release 4f2c
  folkmoot members replica discard 4f2c --yes  # discard its quarantined writes")]
pub enum ReplicaCommand {
    /// List the replicas. For each replica, show its fence and its last write that reached this node
    Ls {
        /// Only replicas of this member. Give its name or its node id
        #[arg(long, value_name = "NODE")]
        of: Option<String>,
    },
    /// Show a replica
    Show {
        /// The replica's id, or its first digits
        id: String,
    },
    /// Quarantine a replica's writes that come after a given sequence number. Needs a quorum
    Fence {
        #[command(flatten)]
        decision: Decision,
        /// The sequence number of the last write to accept [default: the last write that this node has]
        #[arg(long)]
        seq: Option<u64>,
    },
    /// End a quarantine: apply its writes, and let the replica continue
    Release {
        #[command(flatten)]
        decision: Decision,
        /// Do the same as `folkmoot members replica discard`
        #[arg(long)]
        discard: bool,
        /// Really discard the writes. Without this option, --discard only shows what would happen
        #[arg(long, requires = "discard")]
        yes: bool,
    },
    /// End a quarantine: discard its writes permanently
    Discard {
        #[command(flatten)]
        decision: Decision,
        /// Really discard the writes. Without this option, the command only shows what would happen
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct Decision {
    /// The replica's id, or its first digits
    id: String,
    /// The reason, which is stored with the decision
    #[arg(long, default_value = "")]
    reason: String,
}

pub async fn replica(command: ReplicaCommand, client: Client, output: Output) -> Result<(), Error> {
    let replicas = client.replicas();
    let by = actor_name(None);
    let replica = match command {
        ReplicaCommand::Ls { of } => {
            let mut table = Table::new(["ID", "NODE", "CURRENT", "SEQ", "FENCE", "QUARANTINED"]);
            let show = |replica: Replica| {
                let seq = replica.seq.to_string();
                let batches = replica.aside.batches.to_string();
                let fence = replica.fence.as_ref().map(fence).unwrap_or_default();
                let mark = if replica.current { "yes" } else { "" };
                output.row(&mut table, &replica, [&replica.id, called(&replica), mark, &seq, &fence, &batches])
            };
            each(async |after| replicas.list(of.clone(), after).await, show).await?;
            return output.table(table);
        }
        ReplicaCommand::Show { id } => replicas.get(&id).await?,
        ReplicaCommand::Fence { decision: Decision { id, reason }, seq } => {
            replicas.fence(&id, &by, &NewFence { seq, reason }).await?
        }
        ReplicaCommand::Release { decision: Decision { id, reason }, discard: false, .. } => {
            replicas.release(&id, &by, reason).await?
        }
        ReplicaCommand::Release { decision: Decision { id, reason }, discard: true, yes: true }
        | ReplicaCommand::Discard { decision: Decision { id, reason }, yes: true } => {
            replicas.discard(&id, &by, reason).await?
        }
        ReplicaCommand::Release { decision: Decision { id, .. }, discard: true, yes: false }
        | ReplicaCommand::Discard { decision: Decision { id, .. }, yes: false } => {
            output.say(Block(format!(
                "{}\nThis would discard the quarantined writes permanently, and all writes that only its node has. \
                 That node then copies the state of the others. To do it, add --yes",
                text(&replicas.get(&id).await?).0
            )));
            return Ok(());
        }
    };
    output.answer(replica, text)
}

fn text(replica: &Replica) -> Block {
    let Replica { id, seq: here, aside, fence: decided, reported, .. } = replica;
    let batches = |count| if count == 1 { "1 batch".to_owned() } else { format!("{count} batches") };
    let mut lines = vec![format!("{} of {}, applied here up to {here}", word(id), word(called(replica)))];
    if let Some(decided) = decided {
        let reason = if decided.reason.is_empty() { "" } else { ": " };
        lines.push(format!("{} (by {}){reason}{}", fence(decided), word(&decided.by), word(&decided.reason)));
    }
    if let Some(reported) = reported.filter(|reported| reported > here) {
        lines.push(format!("its node has {} more ops", reported - here));
    }
    if let Some(decided) = decided.as_ref().filter(|decided| *here > decided.seq) {
        lines.push(format!("{} ops after the fence stay, because they were applied before it", here - decided.seq));
    }
    if aside.batches != 0 {
        lines.push(format!("{} quarantined here, {} bytes", batches(aside.batches), aside.bytes));
    }
    if aside.dropped != 0 {
        lines.push(format!("{} dropped, because the quarantine was full", batches(aside.dropped)));
    }
    Block(lines.join("\n"))
}

fn fence(fence: &Fence) -> String {
    match fence.state {
        FenceState::Fenced => format!("fenced after {}", fence.seq),
        FenceState::Discarded => format!("discarded after {}", fence.seq),
        FenceState::Released => "released".to_owned(),
    }
}

fn called(replica: &Replica) -> &String {
    if replica.name.is_empty() { &replica.node } else { &replica.name }
}

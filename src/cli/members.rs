//! `members`: lists and removes the nodes of the cluster.

use clap::{Args, Subcommand};
use folkmoot_client::Client;
use folkmoot_client::view::{ClusterView, short, state_word};
use folkmoot_contract::{Evicted, MemberView, PeerView, Voters};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, bytes, word};
use serde::Serialize;
use serde_json::json;

use crate::conflicts::actor_name;
use crate::keys::rotated;
use crate::shared_args::RemoteArgs;
use crate::status::{address_list, closed_gate, member_addresses};
use crate::{connections, lock, replica, resend};

/// Manage the nodes of the cluster, their votes and their replicas.
///
/// To add a member, use `folkmoot invite`.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot members ls
  folkmoot members ls --voters   # checks the quorum
  folkmoot members show oak
  folkmoot members peers         # shows why this node cannot reach another one
  folkmoot members leave --yes   # removes this node
  folkmoot members rm oak --yes  # removes a node that is lost")]
pub enum MembersCommand {
    /// List the members, and mark the voters
    Ls {
        /// List only the voters, and check whether this node reaches a majority of them
        #[arg(long)]
        voters: bool,
    },
    /// Show a member
    Show {
        /// The node id or the name of the member
        member: String,
    },
    /// Evict a lost member from the cluster, so that nobody waits for it. Needs a quorum.
    ///
    /// If the cluster has a key, this also rotates the key, so that the member cannot come back.
    Rm {
        /// The node id or the name of the member
        member: String,
        /// Really remove the member. Without this option, the command only shows what would happen
        #[arg(long)]
        yes: bool,
        /// Do not rotate the cluster key. The member can then come back, and join strings keep working
        #[arg(long)]
        keep_key: bool,
        /// Also remove a member that still runs, for example on a host that an attacker controls. The key is rotated
        /// even if other members are off, and these then need a new join string
        #[arg(long, conflicts_with = "keep_key")]
        force: bool,
    },
    Leave(LeaveArgs),
    Resend(resend::ResendArgs),
    /// Declare that a majority of the voters is lost, and let one node decide alone
    ///
    /// Use this only if the lost voters will never come back. If they still run on the other side of a network
    /// partition, both sides decide independently: for example, two holders can get the same lock. Run this command on
    /// a voter, if one is left. The cluster forgets decisions that this node did not take part in. New tokens are
    /// higher than all old ones. The audit records the recovery. A node without the cluster's data refuses.
    /// With a client string, name the node with --api.
    Recover {
        /// The version of the list of voters, as `folkmoot --json members ls --voters` shows it
        #[arg(long, value_name = "N")]
        version: u64,
    },
    /// Use the features of this version now, although some members run an older one
    ///
    /// The cluster does this by itself when every member is upgraded, or has been away for an hour. The older members
    /// are cut off afterwards until you upgrade them, so upgrade most voters first. This cannot be undone, and no
    /// upgraded host can go back.
    OpenGate {
        /// Really open the gate. Without this option, the command only shows what would happen
        #[arg(long)]
        yes: bool,
    },
    /// List this node's links to other nodes, with their traffic and their last error
    Peers {
        /// Show its WebSocket clients instead: their number, their subscriptions, which of them are slow, and why
        /// connections have ended
        #[arg(long)]
        clients: bool,
    },
    #[command(subcommand)]
    Replica(replica::ReplicaCommand),
}

pub async fn members(RemoteArgs { api, command }: RemoteArgs<MembersCommand>, output: Output) -> Result<(), Error> {
    let client = match command {
        MembersCommand::Leave(_) | MembersCommand::Resend(_) | MembersCommand::Recover { .. } => {
            api.client_of_one_node()?
        }
        _ => api.client()?,
    };
    match command {
        MembersCommand::Ls { voters: true } => lock::voters(api, output).await,
        MembersCommand::Ls { voters: false } => {
            let view = client.cluster_view().await?;
            let voters = client.members().voters().await?;
            let mut members: Vec<_> = view.members.iter().map(|member| Member::new(member, &voters)).collect();
            members.sort_by_key(|member| &member.view.name);
            let table = Table::new(["NAME", "NODE", "STATE", "VOTER", "REGION", "API", "ADDRESSES"]).wrap(&[6]);
            output.rows(table, &members, Member::cells)
        }
        MembersCommand::Show { member } => {
            let view = client.cluster_view().await?;
            let voters = client.members().voters().await?;
            output.pretty(&Member::new(named(&view, &member)?, &voters))
        }
        MembersCommand::Rm { member, yes, keep_key, force } => {
            let view = client.cluster_view().await?;
            let node = match named(&view, &member) {
                Ok(known) if !yes => return Err(Error::Usage(eviction_preview(known, force))),
                Ok(known) => &known.node,
                // An expired member is not listed.
                Err(_) if yes && member.parse::<folkmoot_core::clock::NodeId>().is_ok() => &member,
                Err(Error::Nothing(cause)) if force => {
                    let advice = "To keep out a host that has left or expired, run `folkmoot keys rotate --ca`";
                    return Err(Error::Nothing(format!("{cause}. {advice}")));
                }
                Err(error) => return Err(error),
            };
            let evicted = client.members().evict(node, &actor_name(None), keep_key, force).await?;
            output.either(&evicted, || Block(eviction(&word(&member), &evicted)))
        }
        MembersCommand::Leave(args) => leave(args, &client, output).await,
        MembersCommand::Resend(args) => resend::resend(args, &client, output).await,
        MembersCommand::Recover { version } => {
            let voters = client.members().recover_voters(version).await?;
            output.either(&voters, || format!("this node decides alone, from version {} on", voters.version))
        }
        MembersCommand::OpenGate { yes } => {
            let gate = match client.cluster_view().await?.gate {
                Some(gate) if gate.open => gate,
                Some(gate) if !yes => {
                    let risk = "Older members are then cut off until you upgrade them, and the gate never closes again";
                    return Err(Error::Usage(format!("{}. To open it now, add --yes. {risk}", closed_gate(&gate))));
                }
                None => {
                    let cause = "this node does not have the data of its cluster yet";
                    return Err(Error::Usage(format!("{cause}: ask another member with --api")));
                }
                Some(_) => client.members().open_gate().await?,
            };
            output.either(&gate, || "the gate is open".to_owned())
        }
        MembersCommand::Peers { clients: false } => {
            let table = Table::new(["NAME", "NODE", "LINK", "IN", "OUT", "ADDRESSES", "LAST ERROR"]).wrap(&[5, 6]);
            output.rows(table.if_empty("this node has no peers"), &client.members().peers().await?.peers, peer_cells)
        }
        MembersCommand::Peers { clients: true } => connections::connections(&client, output).await,
        MembersCommand::Replica(command) => replica::replica(command, client, output).await,
    }
}

#[derive(Serialize)]
struct Member<'a> {
    #[serde(flatten)]
    view: &'a MemberView,
    voter: bool,
}

impl<'a> Member<'a> {
    fn new(view: &'a MemberView, voters: &Voters) -> Self {
        Self { view, voter: voters.voters.contains(&view.node) }
    }

    fn cells(&self) -> [String; 7] {
        let MemberView { name, node, state, region, api, .. } = self.view;
        let voter = if self.voter { "yes" } else { "no" };
        [name, short(node), state_word(state), voter, region, api, &member_addresses(self.view)].map(str::to_owned)
    }
}

fn peer_cells(peer: &PeerView) -> [String; 7] {
    let link = peer.relay.as_ref().map_or_else(|| peer.link.clone(), |relay| format!("through {relay}"));
    let link = if peer.blocked { "blocked" } else { &link };
    let inward = bytes(peer.bytes_in);
    let outward = bytes(peer.bytes_out);
    let error = peer.last_error.as_deref().unwrap_or_default();
    [&peer.name, short(&peer.node), link, &inward, &outward, &address_list(&peer.addresses), error].map(str::to_owned)
}

fn eviction_preview(member: &MemberView, force: bool) -> String {
    let who = format!("{} ({})", member.name, member.node);
    match member.state.as_str() {
        _ if member.is_self => format!("{who} cannot evict itself. Ask another node, or run `folkmoot members leave`"),
        "left" => format!("{who} has already left"),
        "alive" if !force => {
            format!("{who} is not lost. Stop it first, run `folkmoot members leave` on it, or add --force and --yes")
        }
        _ if force => format!(
            "This would remove {who} from the cluster, and rotate the cluster key. Members that are off or cut off \
             would need a new join string. To evict it, add --yes"
        ),
        _ => format!(
            "This would remove {who} from the cluster, and rotate the cluster key unless you add --keep-key. Members \
             that have expired, and ephemeral ones that are cut off, would need a new join string. If the member joins \
             again, its unreplicated writes are copied to the cluster. To evict it, add --yes"
        ),
    }
}

fn eviction(member: &str, evicted: &Evicted) -> String {
    let removed = format!("{member} is removed from the cluster");
    match (&evicted.rotation, &evicted.rotation_error) {
        (Some(rotation), _) => format!("{removed}\n{}", rotated(rotation)),
        (_, Some(error)) => format!(
            "{removed}, but it can still connect: {}\nRun `folkmoot keys rotate` when the other members are reachable, \
             or at once with --force if the host is in the wrong hands",
            word(error)
        ),
        (None, None) => removed,
    }
}

/// Finds a member by its name, its id, or the short id of tables. A member that has left is found only by its id.
fn named<'a>(view: &'a ClusterView, member: &str) -> Result<&'a MemberView, Error> {
    let is_it = |known: &&MemberView| {
        [&known.node, short(&known.node)].contains(&member) || known.name == member && known.state != "left"
    };
    let found: Vec<&MemberView> = view.members.iter().filter(is_it).collect();
    match found[..] {
        [known] => Ok(known),
        [] if view.members.iter().any(|known| known.name == member) => {
            Err(Error::Nothing(format!("{member} has already left")))
        }
        [] => {
            Err(Error::Nothing(format!("no member has the id or the name {member}: `folkmoot members ls` lists them")))
        }
        _ => Err(Error::Usage(format!(
            "several members have the name {member}: give the id of one, {}",
            found.iter().map(|known| known.node.as_str()).collect::<Vec<_>>().join(" or ")
        ))),
    }
}

/// Remove this node from its cluster permanently.
///
/// The node stops only after another member has saved all its writes. The other nodes then stop waiting for it. If it
/// is the last member, it stops at once. Its data stays on its disk. To come back, it must join again. With a client
/// string, name the node with --api.
#[derive(Debug, Clone, Args)]
pub struct LeaveArgs {
    /// Really leave the cluster. Without this option, the command only shows what would happen
    #[arg(long)]
    yes: bool,
}

async fn leave(args: LeaveArgs, client: &Client, output: Output) -> Result<(), Error> {
    let view = client.cluster_view().await?;
    let is_alone = view.has_cluster()
        && !view.lacks_data
        && view.members.iter().all(|member| member.is_self || member.state == "left");
    if is_alone {
        output.say(format!("warning: no other member remains to save the data of {}. Keep its disk", view.name));
    }
    if !args.yes {
        let name = &view.name;
        let id = short(&view.node);
        return Err(Error::Usage(format!(
            "this would remove {name} ({id}) from its cluster permanently; to do it, add --yes"
        )));
    }
    let last_copy = client.members().leave().await?.last_copy || is_alone;
    if last_copy && !is_alone {
        let cause = "the other members have left too, are ephemeral, or have no disk";
        output.say(format!("warning: {cause}, so {} may have the last copy of the data. Keep its disk", view.name));
    }
    let left = json!({ "node": view.node, "name": view.name, "state": "left", "last_copy": last_copy });
    output.either(&left, || format!("{} has left", view.name))
}

//! `invite` and `keys`: the join string and the cluster key.

use clap::{Args, Subcommand};
use folkmoot_client::view::short;
use folkmoot_contract::{ClusterKey, Invitation, Rotation};
use folkmoot_node::JoinString;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, word};

use crate::ca;
use crate::deletion::confirm_if_refused;
use crate::shared_args::RemoteArgs;

/// Print the join string for a new host.
///
/// The string contains addresses of members, the id of the cluster, and the cluster key. Keep it secret: its holder can
/// become a member, and can then read and change everything. It works until the next `folkmoot keys rotate`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot invite                      # then on the new host: folkmoot run --join fm1…
  (umask 077; folkmoot invite > join)  # then on the new host: folkmoot run --join-file join
  folkmoot invite --new 10.0.0.5:7118 10.0.0.6:7118 10.0.0.7:7118")]
pub struct InviteArgs {
    /// Make a string for a new cluster, without asking a node. Give the address of each host. The hosts create the
    /// cluster as soon as all of them run with the string
    #[arg(long, value_name = "HOST:PORT", num_args = 1..)]
    new: Vec<String>,
    #[command(flatten)]
    api: ApiArg,
}

pub async fn invite(args: InviteArgs, output: Output) -> Result<(), Error> {
    let invitation = if args.new.is_empty() {
        args.api.client()?.keys().invite().await?
    } else {
        let string = JoinString::for_new_cluster(&args.new).map_err(|error| Error::Usage(format!("--new: {error}")))?;
        Invitation::from(&string)
    };
    output.either(&invitation, || &invitation.join)?;
    if !output.json && output.stdout_is_terminal() {
        output.say("Keep this string secret. Give it to `folkmoot run --join` on each host that should join.");
    }
    Ok(())
}

/// Show or replace the cluster key, and print the CA certificate.
#[derive(Debug, Subcommand)]
pub enum KeysCommand {
    /// Show the number and the fingerprint of the key, and which key each member has. Prints no secret
    #[command(after_long_help = "\
Examples:
  folkmoot keys show --ca > ca.pem
  curl --cacert ca.pem https://10.0.0.5:7117/healthz")]
    Show {
        /// Print the certificate of the authority (CA) that signs the certificates of all nodes. curl and browsers need
        /// it for TLS, but a client string already has it
        #[arg(long)]
        ca: bool,
    },
    /// Replace the key on all members, while they run. Needs a quorum.
    ///
    /// Earlier join strings stop working. A member that is off or cut off would need a new string from `folkmoot
    /// invite`, so the command names such members and asks. Without a terminal, it then needs --force.
    Rotate {
        /// Also replace the certificate authority of the API. Do this if the old key has leaked. All clients on other
        /// hosts then need a new client string
        #[arg(long)]
        ca: bool,
        /// Lock out the members that are off or cut off without asking
        #[arg(long, visible_alias = "yes")]
        force: bool,
    },
}

pub async fn keys(RemoteArgs { api, command }: RemoteArgs<KeysCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    match command {
        KeysCommand::Show { ca: false } => output.answer(client.keys().status().await?, shown),
        KeysCommand::Rotate { ca, force } => {
            let rotation =
                confirm_if_refused(force, output, async |force| client.keys().rotate(ca, force).await).await?;
            output.answer(rotation, |done| Block(rotated(done)))
        }
        KeysCommand::Show { ca: true } => ca::ca(&client, output).await,
    }
}

fn shown(key: &ClusterKey) -> Block {
    let mut members: Vec<_> = key.members.iter().collect();
    members.sort_by_key(|member| &member.name);
    let mut table = Table::new(["NAME", "NODE", "KEY"]);
    for member in members {
        let mut has = member.number.map_or("unknown".to_owned(), |number| number.to_string());
        if let Some(next) = member.next {
            has += &format!(" (also has key {next} of an unfinished rotation)");
        }
        table.add_row([member.name.as_str(), short(&member.node), &has]);
    }
    Block(format!("cluster key {}, fingerprint {}\n{table}", key.number, word(&key.fingerprint)))
}

pub fn rotated(rotation: &Rotation) -> String {
    let mut text = format!("the cluster now uses key {}. Earlier join strings no longer work", rotation.number);
    text += "\nif your hosts have a join file, write the output of `folkmoot invite` into it on each host";
    if rotation.ca_replaced {
        text += "\nthe API has a new certificate authority. Clients on other hosts need a new client string: each \
                 client that connects over TLS fails from now on, even with a valid token. `folkmoot token ls` lists \
                 them. Clients that use the socket are not affected";
    }
    for name in rotation.missed.iter().filter(|name| !rotation.missed_ephemeral.contains(name)) {
        let advice = "write the new string into its join file, or give it to --join. Then restart that node";
        text += &format!("\n{} missed the rotation: {advice}", word(name));
    }
    if !rotation.missed_ephemeral.is_empty() {
        let advice = "an ephemeral host that has ended needs nothing. If one was only cut off, it cannot connect when \
                      it returns, and refuses writes. Replace it, or restart it with the new string to save its last \
                      writes";
        text += &format!("\n{} missed the rotation: {advice}", word(&rotation.missed_ephemeral.join(", ")));
    }
    text
}

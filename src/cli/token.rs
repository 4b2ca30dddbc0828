//! `token`: the access tokens of clients.

use std::num::NonZeroU32;

use clap::Subcommand;
use folkmoot_contract::{AccessToken, ClientString, CreatedToken, NewToken, Role, Scope, TokenState};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, each};

use crate::conflicts::actor_name;
use crate::selection::Documents;
use crate::settings::age_ms;
use crate::shared_args::RemoteArgs;

/// Create, list and revoke the access tokens of clients.
///
/// A client on another host needs a token. Every node of the cluster accepts the token, also during a partition.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot token create dashboard --role read
  folkmoot token create ci --role write --collections tasks,locks --ttl 30d
  folkmoot token create eu --role write --collections 'vms/eu-*' --rate 100 > eu.connect
  folkmoot token ls
  folkmoot token rm ci
  folkmoot timeline --kind token_changed

Give the printed client string to the client: in the variable FOLKMOOT_CONNECT,
or in a file that --connect-file names.")]
pub enum TokenCommand {
    /// Create a token, and print its client string. You cannot print it again later
    Create {
        /// A name for the user of the token: a-z, 0-9 and `-`. A new token can have the name of an old one
        name: String,
        /// `read` sees documents, the status, alerts and the dashboard. `write` also changes documents, and uses locks,
        /// tasks and VMs. `admin` does everything
        #[arg(long, value_name = "read|write|admin")]
        role: Role,
        /// Limit the token to these collections (vms), prefixes (vms/eu-*) or documents (vms/vm-1), separated by
        /// commas. Queues belong to `tasks`, and locks to `locks`. Such a token sees neither the status nor alerts
        /// [default: all, except the system collections]
        #[arg(long, value_name = "DOCUMENTS", value_delimiter = ',')]
        collections: Option<Vec<Documents>>,
        /// The token expires after this time
        #[arg(long, value_name = "DURATION|never", default_value = "90d", value_parser = ttl)]
        ttl: Ttl,
        /// The maximum number of requests per second at each node [default: no limit]
        #[arg(long, value_name = "N")]
        rate: Option<NonZeroU32>,
        /// Print only the secret, for the header `Authorization: Bearer SECRET` of other HTTP clients
        #[arg(long)]
        bearer: bool,
    },
    /// List the active tokens
    Ls {
        /// Also list expired and revoked tokens
        #[arg(long)]
        all: bool,
    },
    /// Revoke a token on all nodes
    Rm {
        /// The id of one token, or a name. A name revokes all tokens with that name
        token: String,
    },
}

/// Milliseconds. `None` means that the token never expires.
#[derive(Debug, Clone, Copy)]
pub struct Ttl(Option<u64>);

fn ttl(text: &str) -> Result<Ttl, &'static str> {
    match text {
        "never" => Ok(Ttl(None)),
        _ => age_ms(text).map(|ms| Ttl(Some(ms))).map_err(|_| "write it as 12h, 30d or never"),
    }
}

pub async fn token(RemoteArgs { api, command }: RemoteArgs<TokenCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let tokens = client.access_tokens();
    // With the package, all admins run this command as root.
    let by = actor_name(std::env::var("SUDO_USER").ok());
    match command {
        TokenCommand::Create { name, role, collections, ttl: Ttl(ttl_ms), rate, bearer } => {
            let scopes = collections.map(|all| all.iter().map(Documents::to_scope).collect::<Result<Vec<Scope>, _>>());
            let collections = scopes.transpose().map_err(Error::Usage)?;
            let created = tokens.create(&by, &NewToken { name, role, collections, ttl_ms, rate }).await?;
            output.say(describe(&created, bearer));
            if !bearer && is_only_local(&created.connect) {
                output.say("this string works only on this host. For other hosts, run a node with --api 0.0.0.0:7117");
            }
            if !created.missing.is_empty() {
                output.say(format!("these members do not accept the token yet: {}", created.missing.join(", ")));
            }
            output.either(&created, || if bearer { created.secret.clone() } else { created.connect.clone() })
        }
        TokenCommand::Ls { all } => {
            let mut table =
                Table::new(["ID", "ROLE", "COLLECTIONS", "RATE", "EXPIRES", "STATE"]).wrap(&[2]).if_empty("no tokens");
            let show = |token: AccessToken| match all || token.state == TokenState::Active {
                true => output.row(&mut table, &token, row(&token)),
                false => Ok(()),
            };
            each(async |after| tokens.list(after).await, show).await?;
            output.table(table)
        }
        TokenCommand::Rm { token } => {
            let revoked = tokens.revoke(&token, &by).await?;
            if !revoked.missing.is_empty() {
                let members = revoked.missing.join(", ");
                output.say(format!("these members accept the token until the revocation reaches them: {members}"));
            }
            output.either(&revoked, || format!("revoked {}", revoked.revoked.join(", ")))
        }
    }
}

fn is_only_local(connect: &str) -> bool {
    let is_local = |url: &String| ["//127.", "//[::1]:"].iter().any(|start| url.contains(start));
    connect.parse::<ClientString>().is_ok_and(|string| string.addresses.iter().all(is_local))
}

fn describe(CreatedToken { token, .. }: &CreatedToken, bearer: bool) -> Block {
    let [id, role, collections, _, expires, _] = row(token);
    let usage = match bearer {
        true => "You cannot print the secret again. Send it in the header `Authorization: Bearer SECRET`",
        false => "You cannot print the client string again. Put it into FOLKMOOT_CONNECT. For curl, use --bearer",
    };
    Block(format!("created the token {id} (role: {role}; collections: {collections}; expires: {expires})\n{usage}"))
}

fn row(token: &AccessToken) -> [String; 6] {
    let list = |scopes: &Vec<Scope>| scopes.iter().map(Scope::to_string).collect::<Vec<_>>().join(", ");
    let time = |ms: u64| Some(format!("{:.0}", jiff::Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok()?));
    let state = match token.state {
        TokenState::Active => "active",
        TokenState::Expired => "expired",
        TokenState::Revoked => "revoked",
    };
    [
        token.id.clone(),
        token.role.to_string(),
        token.collections.as_ref().map_or_else(|| "all".to_owned(), list),
        token.rate.map_or_else(|| "-".to_owned(), |rate| format!("{rate}/s")),
        token.expires_ms.and_then(time).unwrap_or_else(|| "never".to_owned()),
        state.to_owned(),
    ]
}

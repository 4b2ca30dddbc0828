//! Arguments and output that several commands share.

use clap::{Arg, Args, Command, Subcommand};
use folkmoot_contract::IdempotencyKey;
use folkmoot_core::clock::Millis;
use folkmoot_core::engine::paxos::LeaseState;
use folkmoot_terminal::api::ApiArg;

// A command whose subcommands send requests to a node. This is not a doc comment, because clap would print it as the
// help of every such command. `command` must be the last field: clap takes the help from the type of the last field.
#[derive(Debug, Args)]
pub struct RemoteArgs<C: Subcommand> {
    #[command(flatten)]
    pub api: ApiArg,
    #[command(subcommand)]
    pub command: C,
}

/// The default help text of an id. `describe_id` replaces it.
const ID: &str = "The id or the name";

/// Says what the id of [`Id`] and [`HoldArgs`] means in a subcommand.
pub fn describe_id(name: &'static str, help: &'static str) -> impl Fn(Command) -> Command {
    let is_id = |argument: &Arg| argument.get_help().is_some_and(|help| help.to_string() == ID);
    move |command| command.mut_args(|arg| if is_id(&arg) { arg.value_name(name).help(help) } else { arg })
}

#[derive(Debug, Args)]
pub struct Id {
    #[arg(help = ID)]
    pub id: String,
}

// The option of commands that are safe to repeat with a key. This is not a doc comment, for the same reason as above.
#[derive(Debug, Args)]
pub struct IdempotencyKeyArg {
    /// A unique name for this write, such as a UUID. If you repeat the command with the same key, it changes nothing
    /// and prints the first result. Keys expire, by default after 24 hours
    #[arg(long, value_name = "KEY")]
    pub idempotency_key: Option<IdempotencyKey>,
}

/// Identifies a lock or a VM that the caller holds.
#[derive(Debug, Args)]
pub struct HoldArgs {
    #[arg(help = ID)]
    pub id: String,
    /// The fencing token that the holder got
    #[arg(long)]
    pub token: u64,
}

/// A worker's claim on a task.
#[derive(Debug, Args)]
pub struct ClaimArgs {
    /// The worker that gets the lease
    #[arg(long)]
    pub worker: String,
    /// The length of the lease
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    pub lease: Millis,
}

/// Parses a resource and its amount: `memory_mb=512`.
pub fn amount(text: &str) -> Result<(String, u64), String> {
    let split = text.split_once('=').and_then(|(name, amount)| Some((name.to_owned(), amount.parse().ok()?)));
    split.ok_or_else(|| "write a name and a whole number, as in memory_mb=512".to_owned())
}

/// The text for a lease that is expired or unknown.
pub fn lease(state: Option<LeaseState>) -> &'static str {
    match state {
        Some(LeaseState::Expired) => "lease expired",
        Some(LeaseState::Unknown) => "lease unknown",
        Some(LeaseState::Held) | None => "",
    }
}

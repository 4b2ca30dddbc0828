//! `config`, `config completions` and `--version`.

use clap::{Args, Command, CommandFactory, Subcommand};
use clap_complete::Shell;
use folkmoot_node::net::ProtocolRange;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local::SERVICE_CONFIG_FILE;
use folkmoot_terminal::output::{Block, Output, Table};
use serde_json::{Map, Value, json};

use crate::args::Cli;
use crate::encryption;
use crate::encryption::{ChangeKeyArgs, NewKeyArgs};
use crate::settings::{SETTINGS, Setting, SettingArgs, hide_most_settings, keys};

/// Show settings; set up encryption, completions and man pages.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    Show(Box<ShowArgs>),
    NewKey(NewKeyArgs),
    ChangeKey(Box<ChangeKeyArgs>),
    /// Print the address that commands use. The Python client finds the node on its host in this way.
    #[command(hide = true)]
    Address,
}

/// Print each setting that `run` would use with the same flags.
///
/// `folkmoot run --help` explains all settings.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot config show --origin
  FOLKMOOT_STORE=redb folkmoot config show --origin --name w7 --json")]
#[command(mut_args = hide_most_settings)]
pub struct ShowArgs {
    /// Also print the source of each value: a flag, an environment variable, a line of a file, or the default
    #[arg(long)]
    origin: bool,
    #[command(flatten)]
    settings: SettingArgs,
}

pub fn config(command: ConfigCommand, output: Output) -> Result<(), Error> {
    match command {
        ConfigCommand::Show(args) => show(&args, output),
        ConfigCommand::Address => output.compact(&ApiArg::default().client()?.api()),
        ConfigCommand::NewKey(args) => encryption::new_key(&args, output),
        ConfigCommand::ChangeKey(args) => encryption::change_key(&args, output),
    }
}

fn show(args: &ShowArgs, output: Output) -> Result<(), Error> {
    let config = args.settings.load()?;
    if args.settings.means_service() {
        output.say(format!("these are not the settings of the service. For those, add --config {SERVICE_CONFIG_FILE}"));
    }
    let values = serde_json::to_value(&config.settings).map_err(|error| Error::Failed(error.to_string()))?;
    let origin = |key: &str| config.given.get(key).map(|given| given.origin.as_str()).unwrap_or_default();
    if output.json {
        let one = |key: &'static str| match args.origin {
            true => (key.to_owned(), json!({ "value": values[key], "origin": origin(key) })),
            false => (key.to_owned(), values[key].clone()),
        };
        return output.compact(&keys().map(one).collect::<Map<_, _>>());
    }
    let mut table = Table::new([""; 0]);
    for &Setting { key, none, .. } in SETTINGS {
        let mut row = vec![key.to_owned(), plain(none, &values[key])];
        if args.origin {
            row.push(origin(key).to_owned());
        }
        table.add_row(row);
    }
    output.table(table)
}

fn plain(none: &str, value: &Value) -> String {
    match value {
        Value::Null => none.to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) if items.is_empty() => String::from("none"),
        Value::Array(items) => items.iter().map(|item| plain(none, item)).collect::<Vec<_>>().join(" "),
        Value::Bool(flag) => String::from(if *flag { "on" } else { "off" }),
        other => other.to_string(),
    }
}

/// Print a completion script for a shell.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot config completions bash > /etc/bash_completion.d/folkmoot
  folkmoot config completions zsh > ~/.zfunc/_folkmoot")]
pub struct CompletionsArgs {
    /// The shell
    shell: Shell,
}

pub fn completions(args: &CompletionsArgs, output: Output) -> Result<(), Error> {
    // Generate the script in memory first. The generator panics if its writer fails, and stdout may be a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut without_hidden(&Cli::command()), "folkmoot", &mut script);
    output.line(Block(String::from_utf8_lossy(&script).into_owned()))
}

/// Copies what completion needs of a command. The generator would also offer the hidden subcommands.
fn without_hidden(command: &Command) -> Command {
    // clap wants a static name, and the process ends right after this.
    let name: &'static str = command.get_name().to_owned().leak();
    let mut shown: Vec<_> = command.get_subcommands().filter(|below| !below.is_hide_set()).collect();
    shown.sort_by_key(|below| below.get_display_order());
    Command::new(name)
        .about(command.get_about().cloned().unwrap_or_default())
        .version(command.get_version().map(|_| env!("CARGO_PKG_VERSION")))
        .args(command.get_arguments())
        .groups(command.get_groups())
        .subcommands(shown.into_iter().map(without_hidden))
}

const PROFILE: &str = if cfg!(debug_assertions) { "debug" } else { "release" };

pub fn version(output: Output) -> Result<(), Error> {
    output.either(&build(), || format!("folkmoot {} ({PROFILE})", env!("CARGO_PKG_VERSION")))
}

/// Describes this program.
pub fn build() -> Value {
    json!({
        "name": "folkmoot",
        "version": env!("CARGO_PKG_VERSION"),
        "protocols": { "oldest": ProtocolRange::SUPPORTED.oldest, "newest": ProtocolRange::SUPPORTED.newest },
        "profile": PROFILE,
        "quic": cfg!(feature = "quic"),
        "s3": cfg!(feature = "s3"),
    })
}

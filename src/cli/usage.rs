//! Adds a usage hint to an error of the argument parser.

use clap::Command;
use clap::error::{ContextKind, ErrorKind};

use crate::flags::CONNECTION;
use crate::guesses;

/// An error shows at most this many examples.
const EXAMPLES_MAX: usize = 3;

/// The text for an error. `arguments` must have the names of the commands first.
pub(super) fn explain(root: &Command, error: &clap::Error, arguments: &[String]) -> String {
    let path = named_commands(root, arguments);
    let name = path.iter().fold("folkmoot".to_owned(), |name, command| format!("{name} {}", command.get_name()));
    let rest = arguments.get(path.len() + 1..).unwrap_or_default();
    let unknown = error.get(ContextKind::InvalidArg).filter(|_| error.kind() == ErrorKind::UnknownArgument);
    let unknown = unknown.map(ToString::to_string);
    let mut meant = guesses::meant(root, &path, rest, error.kind() == ErrorKind::InvalidSubcommand);
    if let Some((argument, command)) = unknown.as_ref().zip(name.strip_prefix("folkmoot ")) {
        meant.extend(guesses::meant_by_argument(command, argument));
    }
    let meant = (!meant.is_empty()).then(|| format!("You may mean:\n  folkmoot {}", meant.join("\n  folkmoot ")));
    let own = match error.kind() {
        ErrorKind::InvalidSubcommand => rest
            .first()
            .zip(meant.as_ref())
            .map(|(typed, meant)| format!("error: `{name}` has no subcommand '{typed}'. {meant}")),
        // The parser would suggest passing the option as a value.
        ErrorKind::UnknownArgument => unusable_flag(path.last().unwrap_or(&root), &name, error).or_else(|| {
            meant.as_ref().and(unknown).map(|argument| format!("error: `{name}` does not take '{argument}'"))
        }),
        _ => None,
    };
    let mut text = own.unwrap_or_else(|| error.render().to_string().trim_end().to_owned());
    if error.kind() != ErrorKind::InvalidSubcommand {
        text.extend(meant.map(|meant| format!("\n\n{meant}")));
    } else if path.is_empty() {
        text += "\n\n`folkmoot --help` lists all commands.";
    }
    text.extend(hint(&path, &name, error.kind()).map(|hint| format!("\n\n{hint}")));
    text
}

fn unusable_flag(command: &Command, name: &str, error: &clap::Error) -> Option<String> {
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    let advice = if command.is_subcommand_required_set() {
        " without a subcommand"
    } else if command.get_arguments().any(|argument| argument.get_long() == Some("api")) {
        ". Its --help says how to name the node"
    } else {
        ", because it does not connect to a running node. Leave the flag out"
    };
    CONNECTION.contains(&flag.as_str()).then(|| format!("error: `{name}` cannot use {flag}{advice}"))
}

/// All visible commands below `parent`, each with the words that name it.
pub(super) fn descendants(parent: &Command) -> Vec<(String, &Command)> {
    let mut all = Vec::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        all.push((name.to_owned(), command));
        all.extend(descendants(command).into_iter().map(|(words, below)| (format!("{name} {words}"), below)));
    }
    all
}

/// Lists the subcommands after an unknown subcommand, and examples after a missing or unexpected argument.
fn hint(path: &[&Command], name: &str, kind: ErrorKind) -> Option<String> {
    let command = path.last()?;
    match kind {
        ErrorKind::InvalidSubcommand => {
            let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
            let names: Vec<_> = visible.map(Command::get_name).collect();
            Some(format!("The subcommands of `{name}` are: {}", names.join(", ")))
        }
        ErrorKind::UnknownArgument | ErrorKind::MissingRequiredArgument => {
            // A subcommand may have its examples in the help of its parent.
            let helps = path.iter().rev().filter_map(|command| command.get_after_long_help());
            helps.map(ToString::to_string).find_map(|help| examples(&help, name))
        }
        _ => None,
    }
}

/// Returns the chain of subcommands in the arguments, outermost first. The list does not include `root`.
fn named_commands<'c>(root: &'c Command, arguments: &[String]) -> Vec<&'c Command> {
    let mut path = Vec::new();
    for argument in arguments.iter().skip(1) {
        let parent: &Command = path.last().copied().unwrap_or(root);
        let Some(command) = parent.find_subcommand(argument) else { break };
        path.push(command);
    }
    path
}

fn examples(help: &str, name: &str) -> Option<String> {
    let start = format!("  {name} ");
    let whole = help.lines().filter(|line| line.starts_with(&start) && !line.ends_with('\\'));
    let lines: Vec<_> = whole.take(EXAMPLES_MAX).collect();
    (!lines.is_empty()).then(|| format!("Examples:\n{}", lines.join("\n")))
}

//! Adds a usage hint to an error of the argument parser.

use clap::Command;
use clap::error::ErrorKind;

/// An error shows at most this many examples.
const EXAMPLES_MAX: usize = 3;

/// Lists the subcommands after an unknown subcommand, and examples after a missing or unexpected argument.
pub(super) fn hint(root: &Command, kind: ErrorKind, arguments: &[String]) -> Option<String> {
    let path = named_commands(root, arguments);
    let command = path.last()?;
    let name = path.iter().fold("folkmoot".to_owned(), |name, command| format!("{name} {}", command.get_name()));
    match kind {
        ErrorKind::InvalidSubcommand => {
            let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
            let names: Vec<_> = visible.map(Command::get_name).collect();
            Some(format!("The subcommands of `{name}` are: {}", names.join(", ")))
        }
        ErrorKind::UnknownArgument | ErrorKind::MissingRequiredArgument => {
            // A subcommand may have its examples in the help of its parent.
            let helps = path.iter().rev().filter_map(|command| command.get_after_long_help());
            helps.map(ToString::to_string).find_map(|help| examples(&help, &name))
        }
        _ => None,
    }
}

/// Returns the chain of subcommands in the arguments, outermost first. The list does not include `root`.
fn named_commands<'c>(root: &'c Command, arguments: &[String]) -> Vec<&'c Command> {
    let mut path = Vec::new();
    for argument in arguments.iter().skip(1).filter(|argument| *argument != "--json") {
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

//! The list of commands in `folkmoot --help`, grouped by what people want to do.

use clap::{Command, Subcommand};

const GROUPS: [(&str, &[&str]); 9] = [
    ("Run a node", &["run", "config", "version"]),
    ("Manage members and access", &["members", "voters", "invite", "keys", "token"]),
    (
        "Read and write documents",
        &["get", "ls", "nearest", "put", "patch", "rm", "incr", "set", "watch", "schema", "export", "import"],
    ),
    ("Look back and undo", &["history", "restore", "checkpoint"]),
    ("Coordinate hosts", &["lock", "vm", "task", "queue", "worker", "service", "template", "message", "cache"]),
    ("Connect AI agents", &["mcp", "agent"]),
    ("Resolve conflicts", &["conflicts", "partition"]),
    ("Inspect the cluster", &["status", "top", "alerts", "doctor"]),
    ("Try and test", &["demo", "cluster", "sim", "chaos"]),
];

/// Builds the help template. It is needed because clap cannot group commands.
pub fn template<C: Subcommand>() -> String {
    let program = C::augment_subcommands(Command::new("folkmoot"));
    let heading = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let mut groups = String::new();
    for (title, names) in GROUPS {
        groups += &format!("{heading}{title}:{heading:#}\n");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            groups += &format!("  {literal}{:<11}{literal:#}  {}\n", command.get_name(), summary(command));
        }
        groups += "\n";
    }
    let head = "{before-help}{about-with-newline}\n{usage-heading} {usage}\n\n";
    format!("{head}{groups}{heading}Options:{heading:#}\n{{options}}{{after-help}}")
}

/// The first sentence of the command's own description.
fn summary(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    about.split(". ").next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let program = Cli::command();
        let shown = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut known: Vec<&str> = shown.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        known.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, known);
    }

    #[test]
    fn all_groups_use_the_same_verbs() {
        let synonyms =
            ["list", "query", "describe", "info", "inspect", "remove", "delete", "forget", "evict", "revoke"];
        for (name, command) in crate::usage::descendants(&Cli::command()) {
            assert!(!synonyms.contains(&command.get_name()), "call `{name}` ls, show or rm");
            assert!(name.split(' ').count() <= 3, "`{name}` is nested too deeply");
        }
    }

    #[test]
    fn the_help_fits_a_terminal() {
        let help = Cli::command().term_width(80).render_long_help().to_string();
        assert!(help.contains("\n  get          Read a document\n"), "{help}");
        let wide: Vec<&str> = help.lines().filter(|line| line.chars().count() > 80).collect();
        assert!(wide.is_empty(), "{wide:#?}");
    }

    #[test]
    fn every_command_and_argument_has_a_description() {
        let mut missing = Vec::new();
        undescribed(&Cli::command(), &mut missing);
        assert!(missing.is_empty(), "{missing:#?}");
    }

    fn undescribed(command: &Command, missing: &mut Vec<String>) {
        if command.get_about().is_none() {
            missing.push(command.get_name().to_owned());
        }
        let arguments = command.get_arguments().filter(|argument| argument.get_help().is_none());
        missing.extend(arguments.map(|argument| format!("{}: {}", command.get_name(), argument.get_id())));
        for command in command.get_subcommands().filter(|command| !command.is_hide_set()) {
            undescribed(command, missing);
        }
    }
}

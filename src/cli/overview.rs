//! The lists of commands in `folkmoot -h` and `folkmoot --help`, grouped by what people want to do.

use clap::Command;

/// The commands for the first day, which `folkmoot -h` shows.
const FIRST_PAGE: [(&str, &[&str]); 4] = [
    ("Run a cluster", &["demo", "run", "invite", "status"]),
    ("Read and write documents", &["get", "ls", "put", "patch", "rm", "watch"]),
    ("Look back and undo", &["timeline", "history", "restore", "conflicts"]),
    ("Coordinate hosts", &["lock", "task"]),
];

const ELSEWHERE: &str = "\
`folkmoot --help` lists all commands, also those for members, backups, VMs,
services, AI agents and tests. `folkmoot COMMAND --help` explains one of them.
Wherever there is `ls` or `rm`, you can also type `list` or `delete`.";

/// All commands, which `folkmoot --help` shows.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Run a node", &["run", "config"]),
    ("Manage members and access", &["members", "invite", "keys", "token"]),
    (
        "Read and write documents",
        &["get", "ls", "nearest", "put", "patch", "rm", "incr", "set", "watch", "schema", "export", "import"],
    ),
    ("Look back and undo", &["timeline", "history", "restore", "checkpoint"]),
    ("Coordinate hosts", &["lock", "vm", "task", "queue", "worker", "service", "template", "message", "cache"]),
    ("Connect AI agents", &["mcp", "agent"]),
    ("Resolve conflicts", &["conflicts", "partition"]),
    ("Inspect the cluster", &["status", "delivery", "top", "alerts", "doctor"]),
    ("Try and test", &["demo", "cluster", "sim", "chaos"]),
];

/// Sets up the help and the aliases of the whole program. It is a trait, so that `#[command(…)]` can call it.
pub trait Layout {
    fn arrange_commands(self) -> Self;
}

impl Layout for Command {
    /// clap cannot group commands, so the lists take the place of the text before the help.
    fn arrange_commands(self) -> Self {
        let first_page = format!("{}\n\n{ELSEWHERE}", list(&self, &FIRST_PAGE));
        let all = list(&self, &GROUPS);
        let heading = *self.get_styles().get_header();
        let head = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}";
        self.help_template(format!("{head}{heading}Options:{heading:#}\n{{options}}{{after-help}}"))
            .before_help(first_page)
            .before_long_help(all)
            .mut_subcommands(|command| add_aliases(set_order(command)))
    }
}

/// The man page and the completions list the commands in the order of the groups.
fn set_order(command: Command) -> Command {
    let mut names = GROUPS.iter().flat_map(|(_, names)| names.iter());
    let place = names.position(|name| *name == command.get_name());
    command.display_order(place.unwrap_or(usize::MAX))
}

fn add_aliases(command: Command) -> Command {
    let aliases: &[&str] = match command.get_name() {
        "ls" => &["list"],
        // Users of etcd and Redis type `del`.
        "rm" => &["delete", "del"],
        _ => &[],
    };
    command.aliases(aliases).mut_subcommands(add_aliases)
}

fn list(program: &Command, groups: &[(&str, &[&str])]) -> String {
    let heading = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let mut text = String::new();
    for (title, names) in groups {
        text += &format!("{heading}{title}:{heading:#}\n");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            text += &format!("  {literal}{:<11}{literal:#}  {}\n", command.get_name(), summary(command));
        }
        text += "\n";
    }
    text.trim_end().to_owned()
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

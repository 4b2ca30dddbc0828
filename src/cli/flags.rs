//! What holds for the arguments of all commands: the place of the connection flags, and the meaning of a path.
//!
//! The connection flags can stand anywhere on the command line. They cannot be global options of clap, because `run`
//! and `doctor` have an `--api` of their own.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Arg, Command};
use folkmoot_node::store::location::{self, Base};

/// The flags of [`ApiArg`](folkmoot_terminal::api::ApiArg). Each takes one value.
pub const CONNECTION: [&str; 3] = ["--api", "--connect-file", "--ca-file"];

/// Moves `--json` and the connection flags behind the names of the command and its subcommands.
pub fn move_behind_command(mut command: &Command, arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut rest = arguments.peekable();
    let mut names = Vec::from_iter(rest.next());
    let mut flags = Vec::new();
    while let Some(next) = rest.peek().map(|next| next.to_string_lossy().into_owned()) {
        if let Some(subcommand) = command.find_subcommand(&next) {
            command = subcommand;
            names.extend(rest.next());
        } else if CONNECTION.contains(&next.as_str()) {
            flags.extend(rest.by_ref().take(2));
        } else if next == "--json" || next.split_once('=').is_some_and(|(flag, _)| CONNECTION.contains(&flag)) {
            flags.extend(rest.next());
        } else if command.is_subcommand_required_set() {
            // This is a request for help, or a mistake. An error about the flags would hide it.
            return names.into_iter().chain(rest).collect();
        } else {
            break;
        }
    }
    names.into_iter().chain(flags).chain(rest).collect()
}

/// Makes each argument of the type `PathBuf` a [`location::path`]. A shell leaves the `~` in `--dir=~/a`, for example.
pub fn with_checked_paths(command: Command) -> Command {
    command.mut_args(check_if_path).mut_subcommands(with_checked_paths)
}

fn check_if_path(argument: Arg) -> Arg {
    if argument.get_value_parser().type_id() != TypeId::of::<PathBuf>() {
        return argument;
    }
    // A file that exists can have any name.
    let parse = |path: PathBuf| if path.exists() { Ok(path) } else { location::path(path, &Base::WorkingDir) };
    argument.value_parser(PathBufValueParser::new().try_map(parse))
}

/// True if the arguments have `--json`, even if the parser refuses them. What follows `--` is the command of a user.
pub fn asks_for_json(arguments: impl Iterator<Item = OsString>) -> bool {
    arguments.take_while(|argument| argument != "--").any(|argument| argument == "--json")
}

#[cfg(test)]
mod tests {
    use clap::{Args, CommandFactory};
    use folkmoot_terminal::api::ApiArg;

    use super::*;
    use crate::Cli;
    use crate::usage::descendants;

    fn moved(program: &Command, line: &str) -> String {
        let arguments = ["folkmoot"].into_iter().chain(line.split(' ')).map(OsString::from);
        move_behind_command(program, arguments)[1..].join(" ".as_ref()).into_string().unwrap()
    }

    #[test]
    fn the_list_has_all_connection_flags() {
        let command = ApiArg::augment_args(Command::new("x"));
        let flags: Vec<_> = command.get_arguments().map(|flag| format!("--{}", flag.get_long().unwrap())).collect();
        assert_eq!(flags, CONNECTION);
    }

    #[test]
    fn the_flags_reach_every_command_from_every_position() {
        let program = Cli::command();
        for (name, _) in descendants(&program) {
            let words: Vec<&str> = name.split(' ').collect();
            let flags = "--api status --json --ca-file=ls";
            for at in 0..=words.len() {
                let line = [&words[..at], &[flags], &words[at..]].concat().join(" ");
                assert_eq!(moved(&program, &line), format!("{name} {flags}"));
            }
        }
    }

    /// Such an option would end the search for the subcommand, and the connection flags before it would be lost.
    #[test]
    fn a_group_has_no_option_of_its_own() {
        let program = Cli::command();
        for (name, group) in descendants(&program).into_iter().filter(|(_, it)| it.is_subcommand_required_set()) {
            assert!(group.get_arguments().all(|flag| flag.get_help_heading() == Some("Connection")), "{name}");
        }
    }

    #[test]
    fn the_flags_of_a_child_process_stay() {
        assert_eq!(moved(&Cli::command(), "--api a lock run l -- job --api b"), "lock run --api a l -- job --api b");
    }
}

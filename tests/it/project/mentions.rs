//! Each `folkmoot` command in backticks, in a message or in the documentation, must exist. The commands and options
//! in the examples of the help must also exist.

use std::fs;
use std::path::Path;

use clap::{Command, CommandFactory};
use folkmoot_cli::Cli;

use crate::harness::files::below;

const FOLDERS: [&str; 5] = ["src", "simulations", "benches", "docs", "packaging"];
/// These words continue a string or a comment on the next line, or they can stand before a subcommand.
const IGNORED: [&str; 7] = ["", "//", "///", "//!", "#", "*", "--json"];

/// Says why the words after `folkmoot` name no command. A group needs a subcommand, `--help` or `…`, unless
/// `may_be_group` is true.
fn problem(mut command: &Command, words: &str, may_be_group: bool) -> Option<&'static str> {
    for word in words.split_whitespace().map(|word| word.trim_matches('\\')).filter(|word| !IGNORED.contains(word)) {
        let Some(subcommand) = command.find_subcommand(word) else {
            let is_name = word.starts_with(|first: char| first.is_ascii_lowercase()) && word != "help";
            let takes_only_subcommands = command.has_subcommands() && command.get_positionals().next().is_none();
            return (is_name && takes_only_subcommands).then_some("does not exist");
        };
        command = subcommand;
    }
    (command.is_subcommand_required_set() && !may_be_group).then_some("needs a subcommand")
}

#[test]
fn each_command_in_a_message_or_a_page_exists() {
    let program = Cli::command();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    assert_eq!(problem(&program, "config check", false), Some("does not exist"));
    assert_eq!(problem(&program, "members", false), Some("needs a subcommand"));
    let files = FOLDERS.iter().flat_map(|folder| below(&root.join(folder))).chain([root.join("README.md")]);
    let files = files.filter(|file| !file.iter().any(|part| part == "node_modules"));
    let mut count = 0;
    let mut wrong = Vec::new();
    for file in files {
        // Pictures are not text.
        let Ok(text) = fs::read_to_string(&file) else { continue };
        for (at, start) in ["`folkmoot ", "`sudo folkmoot "].into_iter().flat_map(|start| text.match_indices(start)) {
            let words = text[at + start.len()..].split('`').next().unwrap();
            // The comment of a module names the group that the module implements. It gives no advice.
            let is_module_comment = text[..at].rsplit('\n').next().unwrap().starts_with("//!");
            if let Some(problem) = problem(&program, words, is_module_comment) {
                wrong.push(format!("{}: `folkmoot {words}` {problem}", file.display()));
            }
            count += 1;
        }
    }
    assert!(count > 100, "found only {count} commands");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// clap wraps the help at this width if it does not write to a terminal. A wrapped example cannot be pasted.
const HELP_WIDTH: usize = 100;

/// Returns the first word of an example that is neither a subcommand nor an option of its command.
fn unknown_word<'w>(mut command: &Command, words: &'w str) -> Option<&'w str> {
    for word in words.split_whitespace().take_while(|word| !["--", "|", "#"].contains(word)) {
        let word = word.trim_end_matches([')', '"']);
        if let Some(option) = word.strip_prefix("--") {
            if !command.get_arguments().any(|argument| argument.get_long() == Some(option)) {
                return Some(word);
            }
        } else if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else if command.is_subcommand_required_set() {
            return Some(word);
        }
    }
    None
}

#[test]
fn each_example_of_the_help_fits_and_uses_only_existing_options() {
    let mut program = Cli::command();
    program.build();
    assert_eq!(unknown_word(&program, "task extend t1"), Some("extend"));
    assert_eq!(unknown_word(&program, "conflicts resolve ID --preview"), Some("--preview"));
    let mut commands = vec![&program];
    let mut count = 0;
    let mut wrong = Vec::new();
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands());
        for line in command.get_after_long_help().map(ToString::to_string).unwrap_or_default().lines() {
            if line.chars().count() > HELP_WIDTH {
                wrong.push(format!("too wide: {line}"));
            }
            if let Some(words) = line.strip_prefix("  folkmoot ") {
                wrong.extend(unknown_word(&program, words).map(|word| format!("`{word}` does not exist: {line}")));
                count += 1;
            }
        }
    }
    assert!(count > 100, "found only {count} examples");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

//! Reads files with secrets, and keeps secrets out of the process list and out of error messages.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use folkmoot_node::net::parse_swarm_key;
use folkmoot_node::runtime::huge_pages;
use folkmoot_node::secret::Secret;
use folkmoot_node::{JoinString, RunError};
use folkmoot_terminal::private;
use zeroize::Zeroizing;

/// Enough for the longest join string.
const FILE_BYTES_MAX: u64 = 16 << 10;

pub fn read_join_file(path: &Path) -> Result<JoinString, RunError> {
    let text = read_private(path, "join file")?;
    // The Debian package creates an empty file.
    if text.trim().is_empty() {
        return Err(RunError::Settings(format!(
            "the join file {} is empty. Write the output of `folkmoot invite` into it, or of `folkmoot invite --new` \
             for a new cluster. For a cluster with a single host, remove the setting join_file",
            path.display()
        )));
    }
    text.parse().map_err(|error| RunError::Settings(format!("{}: {error}", path.display())))
}

pub fn read_swarm_key(path: &Path) -> Result<Secret, RunError> {
    let text = read_private(path, "pre-shared key")?;
    parse_swarm_key(&text).map_err(|error| RunError::Settings(format!("{}: {error}", path.display())))
}

fn read_private(path: &Path, what: &str) -> Result<Zeroizing<String>, RunError> {
    private::read(path, what, Some("folkmoot keys rotate --ca"), FILE_BYTES_MAX)
}

/// Starts this program again in the same process, with the values of a setting in its variable. All users can read the
/// arguments of a process, but only its owner can read its variables. Returns only after an error.
pub fn move_to_variable(key: &str, values: &[String]) -> std::io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let kept = without_flag(key, arguments);
    let variable = format!("FOLKMOOT_{}", key.to_uppercase());
    // Otherwise the new program would assume that its parent has turned huge pages off.
    huge_pages::resume();
    match std::env::current_exe() {
        Ok(path) => Command::new(path).arg0(name).args(kept).env(variable, values.join(",")).exec(),
        Err(error) => error,
    }
}

fn without_flag(name: &str, mut arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut kept = Vec::new();
    let flag = format!("--{name}");
    let with_value = format!("--{name}=");
    while let Some(argument) = arguments.next() {
        if argument == *flag {
            arguments.next();
        } else if !argument.as_encoded_bytes().starts_with(with_value.as_bytes()) {
            kept.push(argument);
        }
    }
    kept
}

/// Hides the arguments that follow a join string, in an error of the argument parser. A line break can split a pasted
/// string into several arguments, and [`redact`](folkmoot_contract::redact) recognizes only the first one.
pub fn hide_in_usage_error(error: &str, arguments: impl Iterator<Item = String>) -> String {
    let is_string = |argument: &String| argument.trim_start_matches("--join=").starts_with("fm1");
    let following = arguments.skip_while(|argument| !is_string(argument)).skip(1);
    let pieces = following.take_while(|argument| !argument.starts_with("--"));
    pieces.fold(error.to_owned(), |text, piece| text.replace(&format!("'{piece}'"), "'…'"))
}

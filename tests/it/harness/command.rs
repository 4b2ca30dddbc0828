//! Runs the program to its end.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use super::wait::until;

/// The exit code and the output of a process.
#[derive(Debug)]
pub struct Ended {
    /// `None` if a signal ended the process.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Ended {
    /// Checks that the command succeeded. Returns its stdout.
    #[track_caller]
    pub fn ok(&self) -> &str {
        assert_eq!(self.code, Some(0), "{self:?}");
        &self.stdout
    }

    /// Checks that the command succeeded. Returns its stdout as one JSON value.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(self.ok()).unwrap_or_else(|error| panic!("no JSON ({error}): {self:?}"))
    }

    /// Checks that the command succeeded. Returns the JSON value of each line.
    #[track_caller]
    pub fn json_lines(&self) -> Vec<Value> {
        self.ok().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Checks that the command succeeded. Returns its table without the header, and with one tab between the cells.
    #[track_caller]
    pub fn rows(&self) -> String {
        let row = |line: &str| {
            let cells: Vec<&str> = line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect();
            cells.join("\t") + "\n"
        };
        self.ok().lines().skip(1).map(row).collect()
    }

    /// Checks that the command failed with this exit code. Returns its stderr.
    #[track_caller]
    pub fn failed(&self, code: i32) -> &str {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert!(!self.stderr.trim().is_empty(), "the command failed without an error message");
        &self.stderr
    }
}

/// The program under test.
pub fn program_path() -> PathBuf {
    std::env::var_os("FOLKMOOT_PROGRAM").unwrap_or_else(|| env!("CARGO_BIN_EXE_folkmoot").into()).into()
}

/// The program, without the settings of this shell.
pub fn program() -> Command {
    program_at(&program_path())
}

/// Like [`program`], for any version.
pub fn program_at(path: &Path) -> Command {
    without_settings(Command::new(path))
}

/// Like [`program_at`], in a network namespace. `ip` replaces itself with the program, so signals reach the program.
pub fn program_in(namespace: &str, path: &Path) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace]).arg(path);
    without_settings(command)
}

fn without_settings(mut command: Command) -> Command {
    for (variable, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("FOLKMOOT_")) {
        command.env_remove(variable);
    }
    command.current_dir(std::env::temp_dir());
    command
}

/// Runs `folkmoot <args>` to its end.
pub async fn run(args: &[&str], limit: Duration) -> Ended {
    run_with_input(args, &[], "", limit).await
}

/// Like [`run`], with environment variables, and with text for stdin.
pub async fn run_with_input(args: &[&str], variables: &[(&str, &str)], input: &str, limit: Duration) -> Ended {
    run_command(program(), args, variables, input, limit).await
}

pub(super) async fn run_command(
    mut command: Command,
    args: &[&str],
    variables: &[(&str, &str)],
    input: &str,
    limit: Duration,
) -> Ended {
    let dir = tempfile::tempdir().unwrap();
    let stream = |name: &str| std::fs::File::create(dir.path().join(name)).unwrap();
    command.args(args).envs(variables.iter().copied());
    command.stdin(Stdio::piped()).stdout(stream("out")).stderr(stream("err"));
    let mut child = Reaped(command.spawn().unwrap());
    // Ignore errors, because a process that ends early does not read the whole text.
    let mut stdin = child.0.stdin.take().unwrap();
    let _ = stdin.write_all(input.as_bytes());
    // Keep stdin open, because a node that watches its parent ends when stdin is closed.
    let _held = (!args.contains(&"-")).then_some(stdin);
    let status = until("the end of a command", limit, async || {
        child.0.try_wait().unwrap().ok_or_else(|| format!("{args:?}: {}", read(dir.path(), "err")))
    })
    .await;
    Ended { code: status.code(), stdout: read(dir.path(), "out"), stderr: read(dir.path(), "err") }
}

fn read(dir: &Path, name: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(dir.join(name)).unwrap()).into_owned()
}

/// A child process that is killed at the end of the test.
pub struct Reaped(pub std::process::Child);

impl Drop for Reaped {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

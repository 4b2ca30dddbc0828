//! Starts a node in the background, and stops it.
//!
//! Several MCP clients can start at the same moment. The one that locks the file `mcp.pid` starts the node, and the
//! others wait for the API. The node inherits the locked file as its stdin. So the lock lasts exactly as long as the
//! node, even if its starter is killed, and the id in a locked file is never stale.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use folkmoot_client::Client;
use folkmoot_contract::unix::probe;
use folkmoot_node::runtime::huge_pages;
use folkmoot_node::store::ownership;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local;
use folkmoot_terminal::output::Output;
use rustix::process::{Pid, Signal, kill_process, setsid};
use serde_json::json;
use tokio::process::{Child, Command};

use super::privacy::{local_client, node_flags};
use crate::config;
use crate::daemon::{NO_SOCKET, check_owner};
use crate::settings::SettingArgs;

const PID_FILE: &str = "mcp.pid";
/// Each start appends to this file, so the cause of a crash survives the next start. The node limits its size.
const LOG_FILE: &str = "mcp.log";
/// A node starts within seconds, and stops within 10 s. MCP clients usually give up after 60 s.
const WAIT_MAX: Duration = Duration::from_secs(50);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// A client of the node on this host. Starts the node if none answers.
pub(super) async fn connect(api: &ApiArg, output: Output) -> Result<Client, Error> {
    // MCP clients run this command in the directory of any project.
    config::check_working_dir()?;
    let started = Instant::now();
    let mut child = None::<Child>;
    let mut log_start = 0;
    loop {
        let unreachable = match local_client(api)?.get("/healthz").await {
            // A node opens its port before its socket. The socket exists by now, and we need no token there.
            Ok(_) => return local_client(api),
            Err(error @ folkmoot_client::Error::Unreachable { .. }) if !local::means_service() => error,
            Err(error) => return Err(error.into()),
        };
        let dir = data_dir()?;
        let log = dir.join(LOG_FILE);
        let failed = |error: io::Error| Error::Failed(format!("cannot start a node in {}: {error}", dir.display()));
        match &mut child {
            None => {
                local::node()?.socket.as_deref().map_or(Ok(()), |socket| check_access(socket, probe(socket)))?;
                log_start = log.metadata().map_or(0, |log| log.len() as usize);
                child = start(&dir).map_err(failed)?;
                if child.is_some() {
                    let dir = dir.display();
                    output.say(format!("starting a node in {dir}. It keeps running until `folkmoot mcp stop`"));
                }
            }
            Some(child) => {
                let has_ended = child.try_wait().map_err(failed)?.is_some();
                let bytes = std::fs::read(&log).unwrap_or_default();
                // The log is shorter than before if the node has rotated it.
                let text = String::from_utf8_lossy(bytes.get(log_start..).unwrap_or(&bytes));
                let text: String = text.lines().map(as_text).collect();
                let cause = match has_ended {
                    true => Some(text.rsplit_once("folkmoot: ").map_or("", |(_, cause)| cause.trim())),
                    // Without its socket, the node is of no use to this command.
                    false => text.lines().find_map(|line| line.find(NO_SOCKET).map(|at| &line[at..])),
                };
                if let Some(cause) = cause {
                    let _ = child.kill().await;
                    return Err(Error::Failed(format!("the node did not start (see {}): {cause}", log.display())));
                }
            }
        }
        if started.elapsed() > WAIT_MAX {
            return Err(Error::Failed(format!("{unreachable}. The node is still starting: see {}", log.display())));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Runs in the new process. Without its own session, the node would get the signals that end the MCP client.
pub(super) fn detach(log: &Path) -> Error {
    let flags = match SettingArgs::default().load() {
        Ok(config) => node_flags(&config),
        Err(error) => return error,
    };
    huge_pages::resume();
    let error = match setsid().map_err(io::Error::from).and_then(|_| program()) {
        Ok(program) => std::process::Command::new(program).args(["run", "--rotate-log"]).arg(log).args(flags).exec(),
        Err(error) => error,
    };
    Error::Failed(format!("cannot run the node: {error}"))
}

pub(super) async fn stop(output: Output) -> Result<(), Error> {
    let dir = data_dir()?;
    let path = dir.join(PID_FILE);
    let failed = |error: io::Error| Error::Failed(format!("cannot stop the node in {}: {error}", dir.display()));
    let started = Instant::now();
    let mut stopped = false;
    while path.exists() && lock(&path).map_err(failed)?.is_none() {
        // The file is empty for a moment while the node starts.
        let id = std::fs::read_to_string(&path).map_err(failed)?.trim().parse::<i32>().ok();
        if !stopped && let Some(pid) = id.filter(|id| *id > 0).and_then(Pid::from_raw) {
            kill_process(pid, Signal::TERM).map_err(|error| failed(error.into()))?;
            stopped = true;
        }
        if started.elapsed() > WAIT_MAX {
            return Err(Error::Failed(format!("the node has not stopped: see {}", dir.join(LOG_FILE).display())));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    match (output.json, stopped) {
        (true, _) => output.compact(&json!({ "stopped": stopped })),
        (false, true) => output.line("the node has stopped"),
        (false, false) => output.line(format!("`folkmoot mcp` runs no node in {}", dir.display())),
    }
}

/// A socket that this process may not open can belong to a running node. A second node must not start beside it.
fn check_access(socket: &Path, probed: io::Result<()>) -> Result<(), Error> {
    match probed {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(Error::Failed(format!(
            "cannot open the node's socket {}: {error}. Run this command as the user of that node and outside any \
             sandbox, or name a node with --api",
            socket.display()
        ))),
        _ => Ok(()),
    }
}

fn data_dir() -> Result<PathBuf, Error> {
    let dir = config::data_dir()?;
    check_owner(&dir)?;
    Ok(dir)
}

/// Turns a line of a JSON log into the text that the node would otherwise have printed, as far as a search needs it.
fn as_text(line: &str) -> String {
    let record: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
    record["message"].as_str().map_or_else(|| format!("{line}\n"), |message| format!("folkmoot: {message}\n"))
}

/// Returns `None` if another process has started the node.
fn start(dir: &Path) -> io::Result<Option<Child>> {
    ownership::create_secure_dir(dir).map_err(io::Error::other)?;
    let Some(mut pid_file) = lock(&dir.join(PID_FILE))? else { return Ok(None) };
    pid_file.set_len(0)?;
    let log = dir.join(LOG_FILE);
    let mut command = Command::new(program()?);
    command.args(["mcp", "detach", "--"]).arg(&log);
    // Do not run the node in the project's directory, where a check command could name the script of a stranger.
    // Without `/dev/null`, the node would refuse to start if there is a `/folkmoot.toml`.
    let file = local::named_config().map_err(io::Error::other)?.unwrap_or_else(|| "/dev/null".into());
    let settings_dir = file.canonicalize().ok().filter(|file| file.is_file()).map(|file| file.with_file_name(""));
    command.env("FOLKMOOT_CONFIG", &file).current_dir(settings_dir.unwrap_or_else(|| "/".into()));
    // The MCP client reads this process's stdout until all copies are closed. So the node must not inherit it.
    command.stdin(pid_file.try_clone()?).stdout(Stdio::null()).stderr(open(&log)?);
    let child = huge_pages::with_original_setting(|| command.spawn())?;
    pid_file.write_all(format!("{}\n", child.id().unwrap_or_default()).as_bytes())?;
    Ok(Some(child))
}

/// The path of this program. If an upgrade has replaced the file, Linux adds a suffix to the path.
fn program() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    Ok(path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map_or_else(|| path.clone(), PathBuf::from))
}

/// Returns `None` if another process has the lock.
fn lock(path: &Path) -> io::Result<Option<File>> {
    let file = open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::{ConnectionRefused, NotFound, PermissionDenied};

    use super::*;

    #[test]
    fn a_node_is_started_for_a_missing_or_dead_socket_but_not_for_a_forbidden_one() {
        let may_start = |kind: io::ErrorKind| check_access(Path::new("/api.sock"), Err(kind.into())).is_ok();
        assert_eq!([NotFound, ConnectionRefused, PermissionDenied].map(may_start), [true, true, false]);
    }
}

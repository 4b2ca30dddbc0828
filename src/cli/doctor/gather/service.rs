//! Facts that only the service has. Its sandbox can refuse what this command may do.

use std::path::{Path, PathBuf};

use folkmoot_system::process::Process;
use folkmoot_terminal::local::SERVICE_CONFIG_FILE;
use rustix::fs::StatVfsMountFlags;

use super::bounded::{bounded, output_of};
use super::process::Presence;
use crate::config::Config;

/// The status of a node has at most 4,000 bytes.
const ANSWER_BYTES_MAX: u64 = 8 << 10;

/// Returns the reason why the service has failed. Asks systemd only about a stopped node with the service's settings.
pub(super) async fn failure(config: &Config, presence: &Presence) -> Option<String> {
    if !presence.is_absent() || !config.given.values().any(|given| given.origin.starts_with(SERVICE_CONFIG_FILE)) {
        return None;
    }
    let arguments = ["show", "--property=Result,ExecMainStatus,StatusText", "folkmoot.service"];
    parse_failure(&output_of("systemctl", &arguments, ANSWER_BYTES_MAX).await.ok()?)
}

fn parse_failure(answer: &str) -> Option<String> {
    let value = |name: &str| answer.lines().find_map(|line| line.strip_prefix(name));
    let result = value("Result=").filter(|result| *result != "success")?;
    Some(match value("StatusText=failed: ") {
        Some(reason) => reason.to_owned(),
        None => format!("systemd reports `{result}` with the status {}", value("ExecMainStatus=")?),
    })
}

/// True if the running node sees the directory of its checkpoints as read-only.
pub(super) async fn has_read_only_checkpoints(config: &Config, presence: &Presence) -> bool {
    let (Presence::Runs { pid: Some(pid) }, Some(place)) = (presence, &config.settings.checkpoint_to) else {
        return false;
    };
    let root = Process::of(*pid).kernel_file("root");
    let place = PathBuf::from(place);
    bounded(move || Ok(root.and_then(|root| is_read_only(&root, &place)))).await == Ok(Some(true))
}

/// `root` leads into the mounts of another process. The directory may not exist yet, and a link would lead back out.
fn is_read_only(root: &Path, dir: &Path) -> Option<bool> {
    let real = dir.ancestors().filter(|dir| dir.is_absolute()).find_map(|dir| dir.canonicalize().ok())?;
    let seen = rustix::fs::statvfs(root.join(real.strip_prefix("/").ok()?)).ok()?;
    Some(seen.f_flag.contains(StatVfsMountFlags::RDONLY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_has_the_words_of_the_node_or_of_systemd() {
        let parse = |result, text| parse_failure(&format!("StatusText={text}\nResult={result}\nExecMainStatus=9\n"));
        assert_eq!(parse("success", "stopped"), None);
        assert_eq!(parse("exit-code", "failed: no disk").unwrap(), "no disk");
        assert_eq!(parse("oom-kill", "ready").unwrap(), "systemd reports `oom-kill` with the status 9");
    }
}

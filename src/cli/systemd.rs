//! Tells systemd the state of the node (`sd_notify`). Without `$NOTIFY_SOCKET`, nothing is sent.
//!
//! `READY=1` means that the API answers. It does not wait for the cluster: otherwise `systemctl start` on the first
//! host would block until all hosts run. The status line says whether the node is ready for requests.

use std::time::Duration;

use folkmoot_contract::{ClusterView, redact};
use folkmoot_node::Node;
use folkmoot_node::runtime::supervisor::TaskLifetime;
use folkmoot_terminal::escape;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::many;
use sd_notify::NotifyState;
use tokio::task::JoinHandle;

/// The time between two reports. `WatchdogSec` must be much longer.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// While the status stays the same, the time doubles up to this, or up to a third of `WatchdogSec`.
const REPORT_EVERY_MAX: Duration = Duration::from_secs(8);
/// systemd drops a message of more than 4,096 bytes. A character has up to 4 bytes.
const STATUS_CHARS_MAX: usize = 1_000;

pub fn starting() {
    send("starting: loading the store", None);
}

/// Reports how the node has ended. `systemctl status` still shows this line after the exit.
pub fn ended(outcome: &Result<(), Error>) {
    send(&outcome.as_ref().map_or_else(|error| format!("failed: {error}"), |()| "stopped".to_owned()), None);
}

/// Shows that a supervisor works. systemd ends it if the next call takes longer than `limit`. Zero means no limit.
pub async fn feed_watchdog(limit: Duration) {
    let limit_us = u32::try_from(limit.as_micros()).unwrap_or(u32::MAX);
    let states = [NotifyState::WatchdogUsec(limit_us), NotifyState::Watchdog];
    // Sending blocks while systemd does not read its socket.
    let _ = tokio::task::spawn_blocking(move || sd_notify::notify(&states)).await;
}

/// Reports the state of a running node.
#[derive(Debug)]
pub struct Reporter(Option<JoinHandle<()>>);

impl Reporter {
    /// Call this when the API accepts requests.
    pub fn start(node: &Node) -> Self {
        Self(std::env::var_os("NOTIFY_SOCKET").map(|_| {
            send(&status(node), Some(NotifyState::Ready));
            node.data().supervisor().spawn("systemd", TaskLifetime::UntilNodeStops, report(node.clone()))
        }))
    }

    pub fn stop(self) {
        self.0.iter().for_each(JoinHandle::abort);
        send("stopping: saving the last writes", Some(NotifyState::Stopping));
    }
}

/// A report needs the runtime and the lock of the replica. So if one of them hangs, the watchdog restarts the node. A
/// node without peers or without disk space still reports, because a restart would not help it.
async fn report(node: Node) {
    let watchdog = sd_notify::watchdog_enabled();
    let pause_max = watchdog.map_or(REPORT_EVERY_MAX, |limit| (limit / 3).clamp(REPORT_EVERY, REPORT_EVERY_MAX));
    let has_watchdog = watchdog.is_some();
    let mut pause = REPORT_EVERY;
    let mut last = String::new();
    loop {
        tokio::time::sleep(pause).await;
        let status = status(&node);
        pause = if status == last { pause_max.min(2 * pause) } else { REPORT_EVERY };
        last.clone_from(&status);
        // Sending blocks while systemd does not read its socket.
        let _ = tokio::task::spawn_blocking(move || send(&status, has_watchdog.then_some(NotifyState::Watchdog))).await;
    }
}

fn status(node: &Node) -> String {
    describe(&node.readiness(), &node.cluster().status_without_size(), node.quorum().voters().quorum)
}

fn describe(reasons: &[String], view: &ClusterView, has_quorum: bool) -> String {
    let failed = view.joining.iter().filter(|seed| seed.last_error.is_some());
    let failed: Vec<&str> = failed.map(|seed| seed.address.as_str()).collect();
    let mut parts = vec![match reasons {
        [] => "ready".to_owned(),
        _ => format!("not ready: {}", reasons.join("; ")),
    }];
    if view.cluster_id.is_some() {
        let count = |wanted: fn(&str) -> bool| view.members.iter().filter(|member| wanted(&member.state)).count();
        let watched = count(|state| !matches!(state, "left" | "unlinked"));
        parts.push(format!("{} of {watched} members alive", count(|state| state == "alive")));
        parts.extend((!has_quorum).then(|| "no majority of the voters".to_owned()));
    } else if !failed.is_empty() {
        parts.push(format!("cannot join at {}", failed.join(", ")));
    }
    if !view.alerts.is_empty() {
        parts.push(format!("{}: see `folkmoot alerts`", many(view.alerts.len() as u64, "alert")));
    }
    parts.join("; ")
}

fn send(status: &str, event: Option<NotifyState<'_>>) {
    let line = one_line(status);
    let states: Vec<_> = [NotifyState::Status(&line)].into_iter().chain(event).collect();
    if let Err(error) = sd_notify::notify(&states) {
        tracing::debug!(%error, "cannot send the state of the node to systemd");
    }
}

/// Every user of the host can read the status. systemd would read the text after a line break as another command.
fn one_line(status: &str) -> String {
    escape(&redact(status), &[]).chars().take(STATUS_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_answers::answer;

    #[test]
    fn the_status_counts_members_and_names_what_is_wrong() {
        let view = json!({
            "node": "n", "clock_digest": "c", "state_digest": "s", "cluster_id": "x",
            "members": [{ "state": "alive" }, { "state": "down" }, { "state": "left" }],
            "alerts": [{ "at": 1, "text": "voter elm is unreachable" }],
        });
        let view = answer(view);
        let expected = "ready; 1 of 2 members alive; no majority of the voters; 1 alert: see `folkmoot alerts`";
        assert_eq!(describe(&[], &view, false), expected);
        assert!(describe(&["disk full".to_owned()], &view, true).starts_with("not ready: disk full; 1 of 2 "));
    }

    #[test]
    fn a_status_is_one_short_line() {
        assert!(!one_line("failed: a\nMAINPID=1").contains('\n'));
        assert!(one_line(&"𝄞".repeat(5_000)).len() <= 4_000);
    }
}

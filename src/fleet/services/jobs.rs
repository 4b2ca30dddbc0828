//! The running checks and recovery commands of a node, and their limits.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use super::answer::Answer;
use crate::host::{Host, either};

/// The maximum number of checks that a node runs at once. Above this limit, checks are late, and their services may
/// show as stale.
pub const CHECKS_AT_ONCE_MAX: usize = 200;
/// The maximum number of these checks that are slow. The rest is reserved for quick checks. If 1,000 services are
/// checked every 30 s, and all time out after 5 s, 167 checks run at once.
pub const SLOW_CHECKS_AT_ONCE_MAX: usize = 175;
/// The maximum number of checks that are commands. Each command is a process.
pub const COMMANDS_AT_ONCE_MAX: usize = 16;
/// The maximum number of these commands that are slow.
pub const SLOW_COMMANDS_AT_ONCE_MAX: usize = 12;
/// The maximum number of recovery commands that a node runs at once.
pub const RECOVERIES_AT_ONCE_MAX: usize = 4;
/// A check is slow, unless the last check of its service ended within this time.
pub const QUICK_MS: u64 = 1_000;
/// A timeout is split into this many sleeps. The node must act several times during an HTTP check (lookup, connection,
/// TLS and request), and each action can be late.
const TIMEOUT_STEPS: u32 = 8;

/// A running check or recovery command.
pub(super) struct Job {
    pub service: Arc<str>,
    pub kind: JobKind,
    /// Returns the answer, and the time that it took in ms.
    pub answer: Pin<Box<dyn Future<Output = (Answer, u64)> + Send>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JobKind {
    Check { ticket: u64, cost: Cost, was_recovering: bool },
    Recovery,
}

/// The limits that a check counts against.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Cost {
    pub is_command: bool,
    pub is_slow: bool,
}

/// Counts the running checks.
#[derive(Default)]
pub(super) struct Load {
    pub checks: usize,
    slow_checks: usize,
    commands: usize,
    slow_commands: usize,
}

impl Load {
    pub fn of(jobs: &[Job]) -> Self {
        let mut load = Self::default();
        for job in jobs {
            if let JobKind::Check { cost, .. } = job.kind {
                load.admit(cost);
            }
        }
        load
    }

    /// Counts one more check. Returns false if a limit does not allow it.
    pub fn admit(&mut self, Cost { is_command, is_slow }: Cost) -> bool {
        let is_full = self.checks >= CHECKS_AT_ONCE_MAX
            || is_slow && self.slow_checks >= SLOW_CHECKS_AT_ONCE_MAX
            || is_command && self.commands >= COMMANDS_AT_ONCE_MAX
            || is_slow && is_command && self.slow_commands >= SLOW_COMMANDS_AT_ONCE_MAX;
        if is_full {
            return false;
        }
        self.checks += 1;
        self.slow_checks += usize::from(is_slow);
        self.commands += usize::from(is_command);
        self.slow_commands += usize::from(is_slow && is_command);
        true
    }
}

/// Returns the result of `work`, or `None` after the timeout.
///
/// A slow node must not make the service time out. So the timeout is split into steps, and a step that ends late does
/// not shorten the next one. A pause or an overload of the node uses up only one step.
pub async fn within<H: Host, T>(host: &H, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
    let steps = async {
        for _ in 0..TIMEOUT_STEPS {
            host.sleep(timeout / TIMEOUT_STEPS).await;
        }
    };
    either(work, steps).await.ok()
}

/// Waits until a job ends, and removes it.
pub(super) async fn next_done(jobs: &mut Vec<Job>) -> (Job, Answer, u64) {
    poll_fn(|context| {
        for at in 0..jobs.len() {
            if let Poll::Ready((answer, took_ms)) = jobs[at].answer.as_mut().poll(context) {
                return Poll::Ready((jobs.remove(at), answer, took_ms));
            }
        }
        Poll::Pending
    })
    .await
}

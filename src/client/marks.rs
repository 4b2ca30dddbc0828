//! Marks each request with the locks under which it was made. The nodes then protect a write, and let a read wait for
//! the writes of the earlier holders.
//!
//! The marks come from the options of the request, from `Lock::run` and `LockGuard::protect` around it, and from each
//! `folkmoot lock run` around the program.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use folkmoot_contract::UNDER_LOCK;
use folkmoot_handles::backend::lock_marks;

use super::Problem;
use super::nodes::Request;

/// The variable in which a program inherits the marks of its locks.
pub const HELD_LOCKS: &str = "FOLKMOOT_HELD_LOCKS";
/// A queued write waits this long for a quorum, which is enough for a node that has just restarted. It must not wait
/// through a partition, because the writes behind it need no quorum.
const QUORUM_WAIT: Duration = Duration::from_secs(5);

static INHERITED: LazyLock<Option<Arc<str>>> = LazyLock::new(|| join([std::env::var(HELD_LOCKS).ok().as_deref()]));

/// The value of [`HELD_LOCKS`] for a child process that runs under the locks of this code, and under a further one.
#[doc(hidden)]
pub fn held_locks_with(mark: Option<&str>) -> Option<Arc<str>> {
    join([INHERITED.as_deref(), lock_marks().as_deref(), mark])
}

impl Request {
    /// Adds the marks of the running task, because another task will send the request.
    pub(super) fn marked(self) -> Self {
        self.marked_with(lock_marks().as_deref())
    }

    pub(super) fn marked_with(mut self, marks: Option<&str>) -> Self {
        self.options.lock_marks = join([self.options.lock_marks.as_deref(), marks]);
        self
    }

    /// The value of the header, if the running task sends the request.
    pub(super) fn all_marks(&self) -> Option<Arc<str>> {
        held_locks_with(self.options.lock_marks.as_deref())
    }
}

/// True if a node has refused a read because it lacks writes of earlier holders. A new session does not help then.
pub(super) fn is_behind_lock(problem: &Problem) -> bool {
    problem.extensions.contains_key(UNDER_LOCK)
}

/// The wait of a session for a quorum. All writes under the same locks share it.
#[derive(Debug, Default)]
pub(super) struct QuorumWait {
    /// The marks of the last request.
    sent: Option<Arc<str>>,
    /// The marks of the last write that has found no quorum, and the time of their first such refusal.
    outage: Option<(Arc<str>, Instant)>,
    /// The refusals of the present write since the time is up.
    late_refusals: usize,
}

impl QuorumWait {
    pub(super) fn on_send(&mut self, request: &Request) {
        self.sent = request.all_marks().filter(|_| !request.is_decision());
    }

    pub(super) fn on_success(&mut self) {
        if self.sent.is_some() {
            *self = Self::default();
        }
    }

    /// Call this after the refusal `no-quorum`. When the time is up, each of the nodes still gets one attempt.
    pub(super) fn gives_up(&mut self, nodes: usize) -> bool {
        let Some(sent) = &self.sent else { return true };
        self.outage.take_if(|(marks, _)| marks != sent);
        let (_, since) = self.outage.get_or_insert_with(|| (sent.clone(), Instant::now()));
        if since.elapsed() < QUORUM_WAIT {
            return false;
        }
        self.late_refusals = (self.late_refusals + 1) % nodes;
        self.late_refusals == 0
    }
}

/// Each mark appears once, and in a fixed order, so that equal locks give an equal text.
fn join<const N: usize>(headers: [Option<&str>; N]) -> Option<Arc<str>> {
    let marks = headers.into_iter().flatten().flat_map(|header| header.split(',')).map(str::trim);
    let marks: BTreeSet<&str> = marks.filter(|mark| !mark.is_empty()).collect();
    (!marks.is_empty()).then(|| Vec::from_iter(marks).join(",").into())
}

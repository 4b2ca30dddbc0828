//! Makes sure that a *drained* worker, which an operator has taken out of service, gets no new tasks, VMs or
//! reservations. Each workflow that gives work to a worker calls [`admit`] first.

use std::time::Duration;

use folkmoot_base::shell;
use folkmoot_core::engine::Replica;

use super::{COLLECTION, Status};
use crate::host::Host;
use crate::workers::worker_of;

/// A node that is behind waits this long for the writes of its peers. Then it goes on, so a slow link stops no work.
const CATCH_UP_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why a worker gets no new work. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Withheld {
    /// The worker with this name is drained.
    #[error(
        "worker `{0}` is drained, and gets no new work until `folkmoot worker drain {undo}`",
        undo = shell::operand_with(.0, "--undo")
    )]
    Drained(String),
    /// The worker runs on the host with this name, which is drained.
    #[error(
        "host `{0}` is drained, and its workers get no new work until `folkmoot worker drain {undo}`",
        undo = shell::operand_with(.0, "--undo")
    )]
    HostDrained(String),
    /// The worker with this name has left.
    #[error(
        "worker `{0}` has left, and gets no new work until `folkmoot worker register {worker}`",
        worker = shell::operand(.0)
    )]
    Gone(String),
    /// Only the node of the worker's host hands out its resources.
    #[error(
        "only the node `{node}` hands out tasks that need the resources of `{pool}`: let the worker use the node of \
         its own host, and give the workers of different hosts different names"
    )]
    OtherNode {
        /// The worker whose capacity counts.
        pool: String,
        /// The name of its node.
        node: String,
    },
}

/// Like [`check_takes_work`]. But a node that is back from a restart or a partition first catches up: it reaches the
/// voters before it has the writes that it missed, and one of those may be a drain.
pub async fn admit<H: Host>(host: &H, worker: &str) -> Result<(), Withheld> {
    let name = format!("{COLLECTION}/{worker}");
    let deadline = host.monotonic_now() + CATCH_UP_WAIT;
    let is_behind = |replica: &Replica| {
        replica.state().is_visible(&name)
            && replica.membership().has_quorum()
            && !replica.membership().is_up_to_date(host.now())
    };
    while host.read_replica(is_behind) && host.monotonic_now() < deadline {
        host.sleep(POLL_INTERVAL).await;
    }
    host.read_replica(|replica| check_takes_work(replica, worker))
}

/// Fails if the worker or its host is drained, or if the worker has left. An unknown worker takes work.
pub fn check_takes_work(replica: &Replica, worker: &str) -> Result<(), Withheld> {
    let read = |id: &str| Some(worker_of(id, &replica.view(&format!("{COLLECTION}/{id}"))?.fields, true));
    let Some(worker) = read(worker) else { return Ok(()) };
    let drained_host = worker.hosts().filter_map(read).find(|host| host.status == Status::Draining);
    match (worker.status, drained_host) {
        (Status::Gone, _) => Err(Withheld::Gone(worker.id)),
        (_, Some(host)) => Err(Withheld::HostDrained(host.id)),
        (Status::Draining, _) => Err(Withheld::Drained(worker.id)),
        _ => Ok(()),
    }
}

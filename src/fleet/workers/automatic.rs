//! Adds and removes the workers that never registered. A worker that asks for tasks needs no registration and no
//! heartbeats: its requests count as both. Such a worker is *automatic*. It often has a new name after each restart, so
//! it is removed after a long silence.

use folkmoot_core::document::{Address, Document, Edit};
use folkmoot_core::engine::{Now, Replica};
use serde_json::json;

use super::{COLLECTION, Status, heartbeat_edit, set_status};
use crate::presence::PresenceFields;
use crate::workers::worker_of;

pub(super) const FIELD: &str = "automatic";
/// The paths at which an automatic worker names its host, and the node on that host.
pub const HOST_PATHS: &[&str] = &["automatic.host", "automatic.node"];
/// The field in which a node names its host, if the two names differ.
pub const HOSTNAME: &str = "hostname";
/// Claims add no worker if there are this many. It is half of the number that one request reads, so that a request
/// still finds the registered workers.
pub const AUTOMATIC_MAX: usize = 5_000;
/// A silent worker stays for this many times the time to live of its heartbeat: by default, for 10 minutes.
const KEPT_TTLS: u64 = 40;

/// A request of a worker, such as the claim of a task, that also counts as its heartbeat. If the worker is unknown, the
/// request adds it to the list of workers.
#[derive(Clone, Copy, Debug)]
pub struct ImplicitHeartbeat<'a> {
    /// The name of the worker.
    pub worker: &'a str,
    /// The host that the worker names.
    pub host: Option<&'a str>,
    /// The name of this node, if the worker runs on its host. The name of the host does not tell that among clones.
    pub node: Option<&'a str>,
    /// True if the caller may write the worker's document. Others cannot keep a registered worker alive, and cannot
    /// move a worker to another host: that would lift a drain.
    pub may_write: bool,
}

impl ImplicitHeartbeat<'_> {
    /// The edits that add the worker or renew its heartbeat. `None` if the request does not count as a heartbeat.
    pub fn edits(&self, replica: &Replica, address: &Address, now: Now) -> Option<Vec<Edit>> {
        let state = replica.state();
        let name = address.as_str();
        if !state.is_visible(name) {
            let has_room = state.visible_in(COLLECTION).nth(AUTOMATIC_MAX - 1).is_none();
            return has_room.then(|| vec![self.mark(replica), set_status(Status::Active), heartbeat_edit(now.wall_ms)]);
        }
        let worker = worker_of(self.worker, &replica.view(name)?.fields, true);
        let has_moved = worker.automatic && self.host.is_some() && self.host != worker.host.as_deref();
        // The heartbeat of a host shows that its node runs.
        let may_beat = worker.automatic && !has_moved || self.may_write && worker.node.is_none();
        may_beat
            .then(|| has_moved.then(|| self.mark(replica)).into_iter().chain([heartbeat_edit(now.wall_ms)]).collect())
    }

    fn mark(&self, replica: &Replica) -> Edit {
        let node = self.host.and_then(|host| node_on(replica, host)).or(self.node);
        Edit::Set { field: FIELD.into(), value: json!({ "host": self.host, "node": node }) }
    }
}

/// True if the document is that of an automatic worker which has been silent for too long. `uptime_ms` is the age of
/// this process.
pub fn is_abandoned(replica: &Replica, name: &str, document: &Document, uptime_ms: u64, now: Now) -> bool {
    let presence = PresenceFields::WORKER;
    let silent_ms = |now| {
        let age_ms = |field| replica.arrival_times().age_ms(document, field, now);
        let added_ms = age_ms(FIELD)?;
        let written_ms = [presence.heartbeat, presence.nodes].into_iter().filter_map(age_ms).min().unwrap_or(added_ms);
        // A node that has failed could not record the silence.
        let off_work_ms = |holder| replica.membership().not_live_for_ms(&holder, now).unwrap_or(uptime_ms);
        Some(presence.heartbeat_receivers(replica, name).into_iter().map(off_work_ms).fold(written_ms, u64::min))
    };
    silent_ms(now) > Some(presence.ttl_ms(replica, name).saturating_mul(KEPT_TTLS))
        && replica.documents().view_of(name, document).is_some_and(|view| {
            let worker = worker_of(name, &view.fields, false);
            // The removal ends the drain, so no wall clock may cause it.
            let is_drain_over = || silent_ms(Now { wall_ms: 0, ..now }) > Some(replica.config().limits.departed_ms);
            worker.automatic && (worker.status != Status::Draining || is_drain_over())
        })
}

/// The name of the node on a host. `None` if the host has several nodes.
fn node_on<'r>(replica: &'r Replica, host: &str) -> Option<&'r str> {
    let mut nodes = replica.state().visible_in(COLLECTION).filter(|(name, document)| {
        document.cells_of(HOSTNAME).next().is_some()
            && replica
                .documents()
                .view_of(name, document)
                .is_some_and(|view| view.fields.get(HOSTNAME).is_some_and(|it| it == host))
    });
    let (name, _) = nodes.next().filter(|_| nodes.next().is_none())?;
    name.split_once('/').map(|(_, id)| id)
}

//! Decides which tasks fit a worker.
//!
//! A registered worker has its own capacity and labels. The automatic workers of a host share those of the host. In
//! both cases, the worker whose capacity counts is the *pool*. Only the node of a pool's host hands out tasks that need
//! resources, so it alone knows what is free, without a quorum: see [`admissions`](super::admissions).

use std::collections::BTreeMap;

use folkmoot_base::requirements::Requirements;
use folkmoot_core::engine::Replica;
use serde_json::Map;

use super::TaskError;
use crate::capacity::{self, Capacity};
use crate::workers::{COLLECTION, Resources, Withheld, Worker, worker_of};

/// The pending tasks of a queue, by the reason why they cannot come to a worker soon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unreachable {
    /// They do not fit the worker.
    pub unfit: u64,
    /// They are due after the longest pause between two attempts.
    pub delayed: u64,
    /// They wait for a prerequisite that will not be done soon.
    pub blocked: u64,
}

/// What a worker can offer to tasks.
#[derive(Clone, Debug, Default)]
pub struct Offer {
    /// The names by which a task can ask for this worker.
    names: Vec<String>,
    /// The worker whose capacity and labels count.
    pub pool: String,
    labels: BTreeMap<String, String>,
    /// The capacity of the pool.
    pub capacity: Resources,
    /// The part of it that VMs and reservations leave to tasks.
    pub room: Resources,
    /// The name of the member that hands out the pool's resources, if that is not this node.
    other_node: Option<String>,
}

impl Offer {
    /// The offer of a worker, as this node knows it.
    pub fn of(replica: &Replica, worker: &str) -> Self {
        let read = |id: &str| Some(worker_of(id, &replica.view(&format!("{COLLECTION}/{id}"))?.fields, true));
        let Some(own) = read(worker) else {
            return Self { names: vec![worker.to_owned()], pool: worker.to_owned(), ..Self::default() };
        };
        let names = own.hosts().chain([worker]).map(str::to_owned).collect();
        let host = own.hosts().filter_map(read).filter(|host| !host.automatic).max_by_key(|host| host.node.is_some());
        // A host whose node does not report it can still have limits.
        let has_limits = |id: &&str| replica.state().is_visible(&format!("{}/{id}", capacity::COLLECTION));
        let host = host.or_else(|| own.hosts().find(has_limits).map(|id| worker_of(id, &Map::new(), true)));
        let Worker { id: pool, labels, capacity: declared, node, .. } = host.unwrap_or(own);

        let reservations = replica.view(&format!("{}/{pool}", capacity::COLLECTION));
        let reservations = reservations.and_then(|view| Capacity::of(&pool, &view.fields, false).ok());
        let (capacity, room) = capacity::room_for_tasks(replica, &pool, declared, reservations);
        let other = node.and_then(|node| node.parse().ok()).filter(|node| *node != replica.id().node);
        let other_node = other.map(|node| replica.members().get(&node).map_or(pool.clone(), |it| it.name.clone()));
        Self { names, pool, labels, capacity, room, other_node }
    }

    /// True if the task could run here once nothing else does.
    pub fn could_take(&self, wanted: &Requirements) -> bool {
        self.is_meant(wanted) && self.capacity.covers(&wanted.needs)
    }

    /// True if this node would hand out the task once the other tasks of the pool have ended.
    pub(super) fn has_room_for(&self, wanted: &Requirements) -> bool {
        self.room.covers(&wanted.needs) && self.is_meant(wanted) && self.refers_elsewhere(wanted).is_none()
    }

    /// Says which node the worker must ask for such a task, if it is another one.
    pub(super) fn refers_elsewhere(&self, wanted: &Requirements) -> Option<Withheld> {
        let node = self.other_node.as_ref().filter(|_| !wanted.needs.is_empty() && self.could_take(wanted))?;
        Some(Withheld::OtherNode { pool: self.pool.clone(), node: node.clone() })
    }

    /// Says why the worker cannot have this task now. Its other tasks have `used` this much.
    pub(super) fn check(&self, wanted: &Requirements, used: &Resources) -> Result<(), TaskError> {
        let unfit = |reason: String| Err(TaskError::Unfit { worker: self.pool.clone(), reason });
        if let Some(name) = wanted.worker.as_ref().filter(|name| !self.names.contains(name)) {
            return unfit(format!("the task is only for `{name}`"));
        }
        if let Some((label, value)) = wanted.labels.0.iter().find(|(label, value)| !self.has_label(label, value)) {
            return unfit(format!("it lacks the label {label}={value}"));
        }
        if let Some((resource, needed)) = self.capacity.shortfall(&wanted.needs) {
            return unfit(format!("it has {resource}={}, and the task needs {needed}", self.capacity.get(resource)));
        }
        self.refers_elsewhere(wanted).map_or(Ok(()), Err)?;
        let free = self.room.less(used);
        match free.shortfall(&wanted.needs) {
            Some((resource, needed)) => Err(TaskError::NoRoom {
                worker: self.pool.clone(),
                resource: resource.to_owned(),
                needed,
                free: free.get(resource),
            }),
            None => Ok(()),
        }
    }

    fn is_meant(&self, wanted: &Requirements) -> bool {
        wanted.worker.as_ref().is_none_or(|name| self.names.contains(name))
            && wanted.labels.0.iter().all(|(label, value)| self.has_label(label, value))
    }

    fn has_label(&self, label: &str, value: &str) -> bool {
        self.labels.get(label).is_some_and(|own| own == value)
    }
}

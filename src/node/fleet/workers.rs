//! The Rust API for workers. [`folkmoot_fleet::workers`] describes how their documents merge.
//!
//! Each host is a worker, and its node reports for it. A program can also be a worker. Such a program registers, and
//! then sends a heartbeat every few seconds. For a client that only claims tasks, the server does both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_contract::WorkerWork;
use folkmoot_core::document::{Address, AddressError, Edit};
use folkmoot_core::engine::Replica;
use folkmoot_fleet::capacity::Amounts;
use folkmoot_fleet::presence::PresenceFields;
use folkmoot_fleet::tasks::fit::Offer;
use folkmoot_fleet::upkeep::free_worker_name;
pub use folkmoot_fleet::upkeep::workers::record_implicit_heartbeat;
use folkmoot_fleet::workers::automatic::ImplicitHeartbeat;
use folkmoot_fleet::workers::metrics::{Ranking, Summary, rank};
use folkmoot_fleet::workers::{
    Assignment, COLLECTION, HOST_METRICS, Needs, Resources, STATES, Selector, Status, Withheld, Worker, WorkerError,
    WorkerSpec, assign, change_status, check_takes_work, figures, heartbeat, leave, measurements, metrics, register,
    update, worker_of,
};
use folkmoot_fleet::{Host, vms};

use crate::Error;
use crate::data::DataNode;
use crate::data::read::ResolvedDocument;
use crate::data::write::{DocumentWrite, Durability, Missing, Receipt, Unchanged, WriteBody};
use crate::fleet::capacity::Capacities;
use crate::fleet::hosted_workers::HostedWorkers;
use crate::fleet::presence::Heartbeat;
use crate::fleet::tasks::Tasks;
use crate::fleet::vms::Vms;
use crate::fleet::worker_figures::WorkerFigures;

/// The maximum number of workers or VMs that one request reads. This is ten times the size of the largest cluster so
/// far.
pub const SCANNED_MAX: usize = 10_000;
/// The longest wait for the measurements of the hosts.
const MEASUREMENTS_WAIT: Duration = Duration::from_secs(1);

/// A handle to the workers of the cluster, which are the hosts and programs that take tasks and VMs. It registers,
/// lists and drains them, and finds candidates for a piece of work.
#[derive(Clone, Debug)]
pub struct Workers {
    node: DataNode,
}

/// The conditions by which a list selects workers. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkerFilter {
    /// Only workers with this status.
    pub status: Option<Status>,
    /// Only workers that are alive and take work.
    pub active: bool,
    /// Only workers with these labels.
    pub labels: Selector,
}

impl WorkerFilter {
    fn wants(&self, worker: &Worker) -> bool {
        self.status.is_none_or(|status| worker.status == status)
            && (!self.active || worker.is_active())
            && self.labels.selects(worker)
    }
}

impl Workers {
    pub(crate) fn of(node: &DataNode) -> Self {
        Self { node: node.clone() }
    }

    /// Registers a worker with the capacity and labels in `spec`. The worker accepts work unless it is draining. It
    /// must send each heartbeat before the previous heartbeat expires.
    pub async fn register(&self, id: &str, spec: &WorkerSpec) -> Result<Receipt, Error> {
        let address = address(id)?;
        let now_ms = self.node.wall_ms();
        // A wrong `spec` must remove nothing.
        update(None, spec)?;
        free_worker_name(&self.node, id, true).await?;
        self.change_limits(id, spec).await?;
        let beat = Heartbeat::new(&self.node, PresenceFields::WORKER, &address);
        let change = |resolved: Option<ResolvedDocument>| {
            let worker = resolved.map(|resolved| self.worker(id, &resolved));
            Ok(WriteBody::Edits(beat.record(register(worker.as_ref(), spec, now_ms)?)))
        };
        self.node.read_modify_write(&address, Missing::Create, Unchanged::Write, Durability::Local, change).await
    }

    /// Changes the capacity and labels. Does not count as a heartbeat.
    pub async fn update(&self, id: &str, spec: &WorkerSpec) -> Result<Receipt, Error> {
        update(None, spec)?;
        free_worker_name(&self.node, id, false).await?;
        self.without_figures(id)?;
        // The update would register the worker, and tasks would no longer count against its host.
        let Offer { pool, capacity, .. } = self.node.read_replica(|replica| Offer::of(replica, id));
        if pool != id && !capacity.is_empty() {
            return Err(WorkerError::SharesHost(pool).into());
        }
        self.change_limits(id, spec).await?;
        self.edit(id, Unchanged::Write, |worker| update(Some(worker), spec)).await
    }

    /// Once a worker has limits, only a quorum can change its capacity.
    async fn change_limits(&self, id: &str, spec: &WorkerSpec) -> Result<(), Error> {
        if let Some((wanted, _)) = spec.capacity.as_ref().zip(self.limits(id)).filter(|(wanted, now)| *wanted != now) {
            Capacities::of(&self.node).decide_limits(id, &wanted.0.clone().into_iter().collect()).await?;
        }
        Ok(())
    }

    fn limits(&self, id: &str) -> Option<Resources> {
        let limits = Capacities::of(&self.node).read(id).ok()?.escrow.limits;
        Some(resources_of(&limits)).filter(|limits| !limits.0.is_empty())
    }

    /// Records a heartbeat. Only the first one after a silence needs a write. If the worker lists its running tasks,
    /// this also updates the counters of started and finished tasks, and waits for the disk.
    pub async fn heartbeat(&self, id: &str, running: Option<&BTreeSet<String>>) -> Result<Receipt, Error> {
        let address = address(id)?;
        let now_ms = self.node.wall_ms();
        let beat = Heartbeat::new(&self.node, PresenceFields::WORKER, &address);
        if let Some(running) = running {
            let tasks = Tasks::of(&self.node).0;
            let edits = |worker: &Worker| {
                let mut edits = heartbeat(worker, Some(running), now_ms)?;
                edits.extend(tasks.with_index(|index| figures::count_listed_claims(worker, running, index.tally())));
                Ok(beat.record(edits))
            };
            return self.edit(id, Unchanged::Skip, edits).await;
        }
        let edits = beat.record(heartbeat(&self.without_figures(id)?, None, now_ms)?);
        Ok(self.node.write(vec![DocumentWrite::edit(address.clone(), edits)], Durability::Memory).await?)
    }

    /// Fetches the current measurements of all hosts, such as `cpu_percent`. Call this before you read them. In a
    /// cluster of over five members, a node gets them only on request. It waits for a second at most, and each
    /// measurement that you read afterwards says how old it is.
    #[doc(hidden)]
    pub async fn fetch_measurements(&self) {
        self.request_measurements();
        let has_all = || !self.node.read_replica(|replica| replica.membership().awaits_host_metrics());
        self.node.inner.wait_until(MEASUREMENTS_WAIT, has_all).await;
    }

    /// Like [`Workers::fetch_measurements`], for a caller that reads them again soon.
    pub(crate) fn request_measurements(&self) {
        if self.node.read_replica(|replica| replica.membership().may_request_host_metrics(self.node.now())) {
            let _ = self.node.inner.with_replica(Replica::request_host_metrics);
        }
    }

    /// Publishes metrics of a worker. `None` removes a metric, and all other metrics stay unchanged. This is not a
    /// heartbeat. The call does not wait for the disk, because the next values replace lost ones.
    pub async fn publish(&self, id: &str, values: &BTreeMap<String, Option<f64>>) -> Result<Receipt, Error> {
        let now_ms = self.node.wall_ms();
        let change = |resolved: Option<ResolvedDocument>| {
            let resolved = resolved.ok_or_else(|| WorkerError::NotFound(id.to_owned()))?;
            Ok(WriteBody::Edits(metrics::publish(&resolved.view.fields, values, now_ms)?))
        };
        self.node.read_modify_write(&address(id)?, Missing::Refuse, Unchanged::Skip, Durability::Memory, change).await
    }

    /// Each metric of the workers that have these labels: the values with their ages, and their sum, mean and extremes.
    /// For the measurements of hosts, call [`Workers::fetch_measurements`] first.
    #[doc(hidden)]
    pub fn metrics(&self, labels: &Selector) -> Result<BTreeMap<String, Summary>, Error> {
        let filter = WorkerFilter { labels: labels.clone(), ..WorkerFilter::default() };
        Ok(metrics::summarize(&self.list_without_figures(&filter)?))
    }

    /// Gives a worker no new tasks, VMs or reservations. It keeps those that it has: see [`Workers::work`].
    pub async fn drain(&self, id: &str) -> Result<Receipt, Error> {
        free_worker_name(&self.node, id, false).await?;
        // A host without a node is known only through its workers.
        if self.document(id).is_err() && !HostedWorkers::of(&self.node).on(id).is_empty() {
            record_implicit_heartbeat(
                &self.node,
                ImplicitHeartbeat { worker: id, host: None, node: None, may_write: true },
            );
        }
        self.edit(id, Unchanged::Write, |worker| change_status(worker, Status::Draining)).await
    }

    /// Lets a drained worker take work again.
    pub async fn undrain(&self, id: &str) -> Result<Receipt, Error> {
        if let Some(Withheld::HostDrained(host)) = self.withheld(id) {
            return Err(WorkerError::HostDrained(host).into());
        }
        self.edit(id, Unchanged::Write, |worker| change_status(worker, Status::Active)).await
    }

    /// The reason why a worker gets no new work, if there is one.
    #[doc(hidden)]
    pub fn withheld(&self, id: &str) -> Option<Withheld> {
        self.node.read_replica(|replica| check_takes_work(replica, id)).err()
    }

    /// Counts the tasks and VMs that a worker has. A host also has those of its automatic workers.
    pub fn work(&self, id: &str) -> Result<WorkerWork, Error> {
        let mut workers = vec![(id.to_owned(), self.document(id)?)];
        workers.extend(HostedWorkers::of(&self.node).on(id));
        let stale = !self.node.read_replica(|replica| replica.membership().is_up_to_date_with_quorum(self.node.now()));
        let mut names = BTreeSet::new();
        let mut tasks = BTreeSet::new();
        for (name, resolved) in workers {
            let worker = self.worker(&name, &resolved);
            // A dead worker never corrects its last report.
            if worker.alive {
                tasks.extend(worker.running_tasks);
            }
            tasks.extend(self.claimed_by(&name));
            names.insert(name);
        }
        // A VM may still run after its lease has ended. It counts until its worker reports the stop.
        let vms = self.node.documents(vms::COLLECTION, None).filter(|(id, resolved)| {
            let vm = vms::Vm::of(id, &resolved.view.fields, Vec::new());
            vm.host.iter().chain(&vm.running_on).any(|host| names.contains(host))
        });
        let drained = self.withheld(id).is_some();
        Ok(WorkerWork { tasks: tasks.len() as u64, vms: vms.count() as u64, drained, stale })
    }

    /// The part of a worker's capacity that tasks, VMs and reservations leave.
    pub fn free(&self, worker: &Worker) -> Resources {
        if worker.capacity.is_empty() {
            return Resources::default();
        }
        let Offer { pool, room, .. } = self.node.read_replica(|replica| Offer::of(replica, &worker.id));
        let free = room.less(&Tasks::of(&self.node).0.with_index(|index| index.used_by_tasks(&pool)));
        // The room has no entry for a resource that is used up.
        Resources(worker.capacity.0.keys().map(|resource| (resource.clone(), free.get(resource))).collect())
    }

    /// Records that the worker leaves. The worker returns when it registers again, or when the node on its host
    /// restarts.
    pub async fn leave(&self, id: &str) -> Result<Receipt, Error> {
        self.edit(id, Unchanged::Write, |worker| Ok(leave(worker))).await
    }

    /// The worker as this node knows it.
    pub fn get(&self, id: &str) -> Result<Worker, Error> {
        let resolved = self.document(id)?;
        let worker = self.with_metrics(self.with_claims(id, &resolved), &resolved);
        Ok(WorkerFigures::of(&self.node).add_to(worker, &resolved.view.fields))
    }

    /// Like [`Workers::get`], but without the counts of its tasks, for which a host must read its automatic workers.
    pub(crate) fn without_figures(&self, id: &str) -> Result<Worker, Error> {
        let resolved = self.document(id)?;
        Ok(self.with_metrics(self.with_claims(id, &resolved), &resolved))
    }

    fn document(&self, id: &str) -> Result<ResolvedDocument, Error> {
        Ok(self.node.read(&address(id)?)?.document.ok_or_else(|| WorkerError::NotFound(id.to_owned()))?)
    }

    /// Reads a worker from its document. The worker is alive while a node gets its heartbeats.
    fn worker(&self, id: &str, resolved: &ResolvedDocument) -> Worker {
        worker_of(id, &resolved.view.fields, resolved.is_current("heartbeat"))
    }

    /// Reads a worker, with its claims, its limits and the drain of its host. Like `with_metrics`, this locks the
    /// replica.
    fn with_claims(&self, id: &str, resolved: &ResolvedDocument) -> Worker {
        let mut worker = self.worker(id, resolved);
        let claimed = self.claimed_by(id);
        // With a long lease, minutes can pass between two requests of a busy worker.
        worker.alive |= worker.automatic && !claimed.is_empty();
        worker.running_tasks.extend(claimed);
        worker.capacity = self.limits(id).unwrap_or(worker.capacity);
        if worker.host.is_some() && matches!(self.withheld(id), Some(Withheld::HostDrained(_))) {
            worker.status = Status::Draining;
        }
        worker
    }

    /// True if the worker's host is a member that has expired or was forgotten. Lists hide such a worker. The document
    /// of an expired host stays, so that the host is still drained if it returns.
    fn has_expired(&self, worker: &Worker) -> bool {
        let node = worker.node.as_ref().filter(|_| !worker.alive).and_then(|node| node.parse().ok());
        node.is_some_and(|node| self.node.read_replica(|replica| replica.members().is_hidden(&node)))
    }

    fn claimed_by(&self, id: &str) -> BTreeSet<String> {
        Tasks::of(&self.node).0.with_index(|index| index.held_by().get(id).cloned()).unwrap_or_default()
    }

    /// Locks the replica, so a write must not call it while it plans its edits.
    fn with_metrics(&self, mut worker: Worker, resolved: &ResolvedDocument) -> Worker {
        let contact =
            address(&worker.id).ok().and_then(|address| self.node.state.tables.heartbeats.last_heartbeat(&address));
        worker.heartbeat_ms = worker.heartbeat_ms.max(contact.map(|at| at.wall_ms));
        self.node.read_replica(|replica| {
            worker.metrics = metrics::read(replica, &worker.id, &resolved.view.fields, self.node.now());
            measurements::add_to(&mut worker, replica, self.node.now());
        });
        worker
    }

    /// Lists the workers that `filter` selects, sorted by id. Starts after the id `after`, and also returns the value
    /// of `after` for the next page.
    pub fn list(
        &self,
        filter: &WorkerFilter,
        after: Option<&str>,
        limit: usize,
    ) -> Result<(Vec<Worker>, Option<String>), Error> {
        self.page(filter, after, limit, Some(&WorkerFigures::of(&self.node)))
    }

    fn list_without_figures(&self, filter: &WorkerFilter) -> Result<Vec<Worker>, Error> {
        Ok(self.page(filter, None, SCANNED_MAX, None)?.0)
    }

    fn page(
        &self,
        filter: &WorkerFilter,
        after: Option<&str>,
        limit: usize,
        figures: Option<&WorkerFigures>,
    ) -> Result<(Vec<Worker>, Option<String>), Error> {
        Ok(self.node.if_intact(|| {
            let mut found = Vec::new();
            let mut last = after.map(str::to_owned);
            for (scanned, (id, resolved)) in self.node.documents(COLLECTION, after).enumerate() {
                let worker = self.with_claims(&id, &resolved);
                let is_wanted = filter.wants(&worker) && !self.has_expired(&worker);
                if scanned == SCANNED_MAX || is_wanted && found.len() == limit {
                    return (found, last);
                }
                if is_wanted {
                    let worker = self.with_metrics(worker, &resolved);
                    found.push(match figures {
                        Some(figures) => figures.add_to(worker, &resolved.view.fields),
                        None => worker,
                    });
                }
                last = Some(id);
            }
            (found, None)
        })?)
    }

    /// Lists the active workers that have these labels. A worker is active if it is alive and accepts work.
    pub fn active(&self, labels: &Selector) -> Result<Vec<Worker>, Error> {
        let filter = WorkerFilter { active: true, labels: labels.clone(), ..WorkerFilter::default() };
        Ok(self.list(&filter, None, SCANNED_MAX)?.0)
    }

    /// Returns the active workers that meet `needs`. The worker with room for the most such jobs comes first. The
    /// result also says why the other workers were rejected. VMs and reservations reduce the free capacity. Nothing is
    /// reserved: two requests at the same time may get the same worker.
    pub fn assign(&self, needs: &Needs, limit: usize) -> Result<Assignment, Error> {
        let workers = self.list_without_figures(&WorkerFilter::default())?;
        Ok(assign(&workers, &self.node.if_intact(|| self.used_resources())?, needs, limit)?)
    }

    /// Like [`Workers::assign`], but ranks the workers by a metric. A worker without a fresh value gets no work. Give
    /// the work to the first candidate: it is chosen at random, with a preference for good values.
    pub async fn assign_by(&self, needs: &Needs, ranking: &Ranking, limit: usize) -> Result<Assignment, Error> {
        if HOST_METRICS.contains(&ranking.metric.as_str()) {
            self.fetch_measurements().await;
        }
        let workers = self.list_without_figures(&WorkerFilter::default())?;
        let mut assignment = assign(&workers, &self.node.if_intact(|| self.used_resources())?, needs, SCANNED_MAX)?;
        rank(ranking, &mut assignment, &workers, rand::random())?;
        assignment.candidates.truncate(limit);
        Ok(assignment)
    }

    /// The number of workers in each of [`STATES`].
    #[doc(hidden)]
    pub fn counts(&self) -> Result<BTreeMap<&'static str, u64>, Error> {
        Ok(self.node.if_intact(|| {
            let mut counts: BTreeMap<_, _> = STATES.into_iter().map(|state| (state, 0)).collect();
            for (id, resolved) in self.node.documents(COLLECTION, None).take(SCANNED_MAX) {
                let worker = self.with_claims(&id, &resolved);
                *counts.entry(worker.state()).or_default() += u64::from(!self.has_expired(&worker));
            }
            counts
        })?)
    }

    /// The resources that VMs and other reservations use on each worker.
    fn used_resources(&self) -> BTreeMap<String, Resources> {
        let vms = Vms::of(&self.node);
        let mut taken = BTreeMap::<String, Resources>::new();
        for (id, resolved) in self.node.documents(vms::COLLECTION, None).take(SCANNED_MAX) {
            let vm = vms.0.parse_vm(&id, &resolved.view.fields, resolved.stale);
            if let (true, Some(host), Some(size)) = (vm.is_held(), vm.host, vm.size) {
                taken.entry(host).or_default().add(&size.into());
            }
        }
        for capacity in Capacities::of(&self.node).list_usage(None, SCANNED_MAX).unwrap_or_default().0 {
            let others = capacity.placements().0.into_iter().filter(|placed| !placed.thing.starts_with("vms/"));
            others.for_each(|it| taken.entry(capacity.worker.clone()).or_default().add(&resources_of(&it.amounts)));
        }
        Tasks::of(&self.node).0.with_index(|index| {
            index.resources_in_use().for_each(|(pool, used)| taken.entry(pool.to_owned()).or_default().add(&used));
        });
        taken
    }

    /// Edits a worker that registered before.
    async fn edit(
        &self,
        id: &str,
        unchanged: Unchanged,
        edits: impl Fn(&Worker) -> Result<Vec<Edit>, WorkerError>,
    ) -> Result<Receipt, Error> {
        let change = |resolved: Option<ResolvedDocument>| {
            let resolved = resolved.ok_or_else(|| WorkerError::NotFound(id.to_owned()))?;
            Ok(WriteBody::Edits(edits(&self.worker(id, &resolved))?))
        };
        self.node.read_modify_write(&address(id)?, Missing::Refuse, unchanged, Durability::Local, change).await
    }
}

pub(super) fn resources_of(amounts: &Amounts) -> Resources {
    Resources(amounts.iter().map(|(resource, amount)| (resource.to_owned(), amount)).collect())
}

fn address(id: &str) -> Result<Address, AddressError> {
    Address::new(COLLECTION, id)
}

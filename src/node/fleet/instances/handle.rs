//! The Rust API for service discovery, which registers and lists the instances of services, and the background task
//! that keeps their catalog up to date.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use folkmoot_contract::boot_clock::boot_time;
use folkmoot_core::document::{Address, Write};
use folkmoot_fleet::Host;
use folkmoot_fleet::host::either;
use folkmoot_fleet::name::shortened;
use folkmoot_fleet::services::{
    Downtime, INSTANCES, INSTANCES_MAX, Instance, InstanceSpec, ServiceError, ServiceEvent, events, instance,
};
use futures::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::unconstrained;

use super::catalog::{CatalogPart, InstanceCatalog, ListedInstance, PREFIX};
use super::hosts::MemberHost;
use super::last_pass::LastPass;
use crate::Error;
use crate::data::DataNode;
use crate::data::watch::watch_change_signal;
use crate::fleet::services::{NodeProber, Services};
use crate::runtime::metrics::{Metric, gauge, labelled};
use crate::runtime::supervisor::run_blocking;

/// After a change of the members, the node looks at their liveness at this interval.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);
/// The interval once the hosts have settled.
const IDLE_LIVENESS_INTERVAL: Duration = Duration::from_secs(30);
/// After a start, the node answers after this time at the latest, if it has the data of its cluster.
const START_WAIT_MAX: Duration = Duration::from_secs(10);
/// The shortest time between two records of a passed check.
const RECORD_PAUSE: Duration = Duration::from_secs(1);

/// The state of service discovery that all [`Instances`] handles of a node share, above all the catalog of instances.
/// Take the locks in this order: `registering`, `catalog`, the replica.
#[derive(Debug)]
struct Discovery {
    /// Keeps the ids of this node's instances unique.
    registering: Mutex<()>,
    catalog: Mutex<InstanceCatalog>,
    index: watch::Sender<u64>,
    started: Instant,
    is_ready: AtomicBool,
    last_pass: LastPass,
}

impl Discovery {
    fn new(node: &DataNode, data_dir: Option<&Path>) -> Self {
        let last_pass = LastPass::new(data_dir);
        let downtime = Downtime {
            boot_ms: node.wall_ms().saturating_sub(boot_time().as_millis() as u64),
            unchecked_ms: last_pass.elapsed().unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX),
        };
        Self {
            registering: Mutex::default(),
            catalog: Mutex::new(InstanceCatalog::new(downtime)),
            index: watch::Sender::new(0),
            started: Instant::now(),
            is_ready: AtomicBool::new(false),
            last_pass,
        }
    }
}

/// A handle for service discovery. It registers the instances of services that run on this node, and lists and watches
/// those of the whole cluster. See `docs/fleet/discovery.md`.
#[derive(Clone, Debug)]
pub struct Instances {
    node: DataNode,
    prober: NodeProber,
    discovery: Arc<Discovery>,
}

impl Instances {
    pub(crate) fn new(services: &Services, data_dir: Option<&Path>) -> Self {
        let discovery = Arc::new(Discovery::new(&services.node, data_dir));
        Self { node: services.node.clone(), prober: NodeProber::new(services), discovery }
    }

    /// Reads the stored instances, and withdraws the outdated results of this node.
    ///
    /// Call this before the node announces itself, because the others then trust its results again. An ephemeral node
    /// must also know its instances before a catch-up removes them, so that it can register them again.
    pub(crate) async fn load(&self) {
        let instances = self.clone();
        run_blocking(move || drop(instances.catalog())).await;
    }

    /// Registers an instance on this node, or replaces the service's instance with this id. All services of a node
    /// share the ids, so this fails if another service has it.
    pub async fn register(&self, service: &str, id: &str, spec: InstanceSpec) -> Result<Instance, Error> {
        if self.own(id).is_some_and(|old| !old.service.eq_ignore_ascii_case(service)) {
            // The caller may have no access to the other service, so the error does not name it.
            let cause = format!(
                "another service has an instance with the id `{id}` on this node: choose another id, or remove that \
                 instance with `folkmoot service rm`"
            );
            return Err(ServiceError::Instance(cause).into());
        }
        self.replace(service, id, spec).await
    }

    /// Like [`Instances::register`], but also replaces the instance of another service, as Consul does.
    #[doc(hidden)]
    pub async fn replace(&self, service: &str, id: &str, spec: InstanceSpec) -> Result<Instance, Error> {
        let instance = instance::new(service, self.node.name(), id, spec)?;
        self.write_registration(instance.clone())?;
        let registered = self.own(id).unwrap_or(instance);
        if registered.spec.is_checked() {
            self.catalog().own.on_registered();
        }
        self.node.wait_durable().await?;
        Ok(registered)
    }

    /// Removes an instance of any node, and returns it.
    pub async fn remove(&self, service: &str, node: &str, id: &str) -> Result<Instance, Error> {
        let (address, instance) = self.read(service, node, id)?;
        self.node.write_with(|_| vec![(address, Write::Delete)])?;
        self.node.wait_durable().await?;
        Ok(instance)
    }

    /// Takes the heartbeat of an instance of this node, for the check with this id, or else for all its checks that
    /// have a TTL. Writes only if the health changes. If that write fails, the heartbeat still counts at this node.
    pub fn heartbeat(&self, id: &str, check_id: Option<&str>, is_healthy: bool) -> Result<Instance, Error> {
        self.node.check_has_data()?;
        let own = self.catalog().own.get(id).ok_or_else(|| ServiceError::NoInstance(shortened(id)))?;
        let checks = own.instance.spec.checks.iter().zip(own.instance.check_ids()).enumerate();
        let meant = checks.filter(|(_, (check, id))| check.ttl_ms.is_some() && check_id.is_none_or(|it| it == id));
        let indexes: Vec<_> = meant.map(|(index, _)| index).collect();
        if indexes.is_empty() {
            let name = check_id.map_or_else(|| own.instance.to_string(), shortened);
            return Err(ServiceError::Instance(format!("`{name}` takes no heartbeats: register it with a TTL")).into());
        }
        // A failed write must not keep the heartbeat from the other checks.
        let mut written = Ok(());
        for index in indexes {
            written = written.and(own.on_heartbeat(&self.node, &self.prober, index, is_healthy));
        }
        written?;
        Ok(own.current())
    }

    /// The instance of this node with this id.
    pub fn own(&self, id: &str) -> Option<Instance> {
        self.catalog().own.get(id).map(|own| own.current())
    }

    /// The instance of this node whose check has this id.
    #[doc(hidden)]
    pub fn own_by_check(&self, check_id: &str) -> Option<Instance> {
        self.catalog().own.get_by_check(check_id).map(|own| own.current())
    }

    /// The names under which the instances of a service are registered. They differ only in case.
    #[doc(hidden)]
    pub fn spellings(&self, service: &str) -> BTreeSet<String> {
        self.catalog().spellings(service)
    }

    /// The latest changes of an instance, oldest first.
    pub fn events(&self, service: &str, node: &str, id: &str) -> Result<Vec<ServiceEvent>, Error> {
        let (address, _) = self.read(service, node, id)?;
        Ok(self.node.read_replica(|replica| events(replica, &address)))
    }

    /// The instances of one service, or of all services, that have all these tags. Names and tags ignore case.
    ///
    /// An instance is *available* if it is passing and its host is reachable. If that leaves none of the selected
    /// instances of a service, all passing ones are available: perhaps only this node is cut off, and not its clients.
    /// But a host that the voters have not reached for a minute is never available.
    pub fn list(&self, service: Option<&str>, tags: &[&str]) -> Result<Vec<ListedInstance>, Error> {
        self.check_ready()?;
        Ok(self.catalog().list(service, tags))
    }

    /// The members, in the order of their names.
    #[doc(hidden)]
    pub fn hosts(&self) -> Result<Vec<Arc<MemberHost>>, ServiceError> {
        self.check_ready()?;
        Ok(self.catalog().hosts.by_name.values().cloned().collect())
    }

    /// A number that rises when this part changes. It is never 0, and has a meaning only at this node. Read it before
    /// the instances, so that you miss no change.
    #[doc(hidden)]
    pub fn index(&self, part: CatalogPart<'_>) -> u64 {
        self.catalog().index(part)
    }

    /// Waits until the index of this part differs from `index`. Fails if the node stops.
    #[doc(hidden)]
    pub async fn changed(&self, part: CatalogPart<'_>, index: u64) -> Result<(), crate::Broken> {
        let mut changes = self.state().index.subscribe();
        let changed = async { while self.index(part) == index && changes.changed().await.is_ok() {} };
        self.node.supervisor().while_intact(changed).await
    }

    /// Fails until this node has its data, knows which members it reaches, and has repeated its outdated probes. A
    /// short list would make each restart of a node reload its proxies. After an error, they keep their lists.
    #[doc(hidden)]
    pub fn check_ready(&self) -> Result<(), ServiceError> {
        self.node.check_intact()?;
        let state = self.state();
        if state.is_ready.load(Ordering::Relaxed) {
            return Ok(());
        }
        let catalog = self.catalog();
        let now = self.node.now();
        let knows_results = !catalog.own.awaits_probes();
        let is_overdue = state.started.elapsed() >= START_WAIT_MAX;
        let is_ready = self.node.read_replica(|replica| {
            let knows_members = replica.membership().synced_until(now).is_some() && catalog.hosts.is_settled(replica);
            knows_members && knows_results || is_overdue
        });
        state.is_ready.fetch_or(is_ready, Ordering::Relaxed);
        if is_ready { Ok(()) } else { Err(ServiceError::Starting) }
    }

    /// The number of instances of this node, and their limit.
    pub(crate) fn usage(&self) -> (usize, usize) {
        (self.catalog().own.count(), INSTANCES_MAX)
    }

    pub(crate) fn metrics(&self) -> [Metric; 3] {
        let listed = self.catalog().list(None, &[]);
        let state_of = |it: &ListedInstance| match (it.host.reachable, it.available) {
            (false, _) => "unreachable",
            (true, true) => "available",
            (true, false) => "unavailable",
        };
        ["available", "unavailable", "unreachable"].map(|state| {
            let count = listed.iter().filter(|it| state_of(it) == state).count();
            labelled(gauge("folkmoot_instances", "Instances of services by state", count as f64), [("state", state)])
        })
    }

    fn write_registration(&self, instance: Instance) -> Result<(), ServiceError> {
        let _registering = self.state().registering.lock();
        let old = self.own(&instance.id);
        let refuse = |cause| Err(ServiceError::Instance(cause));
        let is_taken = |id: &String| self.own_by_check(id).is_some_and(|other| other.id != instance.id);
        // The caller may have no access to the other instance, so the error does not name it.
        if let Some(check_id) = instance.check_ids().find(is_taken) {
            return refuse(format!("another instance of this node has the check id `{check_id}`: choose another one"));
        }
        if old.is_none() && self.catalog().own.count() >= INSTANCES_MAX {
            return refuse(format!("a node can have {INSTANCES_MAX} instances: remove one with `folkmoot service rm`"));
        }
        let is_inherited = self.node.read_replica(|replica| instance::is_inherited(replica, &instance));
        let old = old.filter(|old| !is_inherited || old.service != instance.service);
        let writes = instance::plan_registration(instance, old.as_ref())?;
        Ok(self
            .node
            .write_with(|replica| if is_inherited { instance::take_ownership(replica, writes) } else { writes })?)
    }

    fn read(&self, service: &str, node: &str, id: &str) -> Result<(Address, Instance), ServiceError> {
        let address = Address::new(INSTANCES, &format!("{service}/{node}/{id}")).map_err(ServiceError::from)?;
        let instance = instance::read(&*self.node.read_data()?, address.as_str());
        let instance = instance.ok_or_else(|| ServiceError::NoInstance(address.id().to_owned()))?;
        Ok((address, instance))
    }

    fn state(&self) -> &Discovery {
        &self.discovery
    }

    /// The catalog with all changes so far. So a client reads its own writes.
    fn catalog(&self) -> MutexGuard<'_, InstanceCatalog> {
        let mut catalog = self.state().catalog.lock();
        catalog.update(&self.node);
        let index = catalog.index(CatalogPart::All);
        self.state().index.send_if_modified(|known| std::mem::replace(known, index) != index);
        catalog
    }

    /// Updates which hosts are reachable. Returns true if the next look will find the same, unless the members change.
    fn update_reachability(&self) -> bool {
        let mut catalog = self.catalog();
        if self.node.read_replica(|replica| catalog.hosts.update_liveness(replica, self.node.now())) {
            catalog.read_hosts(&self.node);
        }
        // Without the voters, no event tells of a member to which this node has no link.
        let is_settled = !catalog.hosts.has_pending_loss()
            && self.node.read_replica(|replica| replica.membership().has_quorum() && catalog.hosts.is_settled(replica));
        drop(catalog);
        // Readiness must not depend on the moment of the first request.
        self.check_ready().is_ok() && is_settled
    }
}

/// Wakes the readers that wait for a change, and checks the instances of this node, until the node stops.
pub(crate) async fn run_discovery(instances: Instances) {
    instances.load().await;
    let checks = instances.discovery.catalog.lock().own.run_checks(instances.node.clone(), instances.prober.clone());
    let changes = either(follow_documents(&instances), follow_unwritten(&instances));
    let changes = either(changes, record_passes(&instances));
    // The workflow yields by itself. With tokio's budget, it would poll thousands of due timers again and again.
    let _ = either(either(changes, follow_hosts(&instances)), unconstrained(checks)).await;
}

async fn record_passes(instances: &Instances) {
    let mut has_failed = false;
    loop {
        let shared = instances.clone();
        let pass = run_blocking(move || shared.state().catalog.lock().own.until_pass()).await;
        pass.await;
        let last_pass = instances.state().last_pass.clone();
        let recorded = run_blocking(move || last_pass.record()).await;
        if let (Err(error), false) = (&recorded, has_failed) {
            tracing::warn!(%error, "cannot record that a check has passed, so the next start may misjudge its age");
        }
        has_failed = recorded.is_err();
        tokio::time::sleep(RECORD_PAUSE).await;
    }
}

async fn follow_documents(instances: &Instances) {
    // This fails only on a broken node.
    let Ok(mut changes) = watch_change_signal(&instances.node, PREFIX, |_| true) else { return };
    while changes.next().await.is_some() {
        let instances = instances.clone();
        // A start or a catch-up can bring thousands of documents.
        run_blocking(move || drop(instances.catalog())).await;
    }
}

/// No document changes if this node cannot write a result, but its readers must still wake up.
async fn follow_unwritten(instances: &Instances) {
    loop {
        let instances = instances.clone();
        let change = run_blocking(move || instances.catalog().own.until_unwritten_change()).await;
        change.await;
    }
}

/// Keeps the reachability of the hosts up to date. It also keeps the catalog's positions in the ring of changes current
/// while other documents change.
async fn follow_hosts(instances: &Instances) {
    let inner = &instances.node.inner;
    let mut due = tokio::time::interval(LIVENESS_INTERVAL);
    // The time of the look at which the hosts had settled, and the changes of the members until then.
    let mut settled: Option<(Instant, u64)> = None;
    while inner.tick(&mut due).await {
        let activity = inner.activity_count();
        let members = inner.member_change_count();
        let instances = instances.clone();
        let known = settled.filter(|(at, before)| at.elapsed() < IDLE_LIVENESS_INTERVAL && *before == members);
        let look = move || {
            let settled = known.or_else(|| instances.update_reachability().then(|| (Instant::now(), members)));
            drop(instances.catalog());
            settled
        };
        settled = run_blocking(look).await;
        if settled.is_some()
            && inner.wait_for_activity(activity, IDLE_LIVENESS_INTERVAL).await
            && inner.member_change_count() != members
        {
            // The tick after this one can come early, and a host must not count as lost too soon.
            due.reset_after(LIVENESS_INTERVAL / 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use folkmoot_fleet::services::InstanceCheck;
    use futures::FutureExt;
    use tokio::time::timeout;

    use super::*;
    use crate::{Node, StorageTrouble};

    const WAIT: Duration = Duration::from_secs(20);
    const WEB: CatalogPart<'static> = CatalogPart::Service("web");

    /// Starts a node with a passing instance that has two checks. Then its disk fails.
    async fn with_failed_disk() -> Node {
        let node = Node::builder().start().await.unwrap();
        let spec = InstanceSpec { checks: vec![InstanceCheck::with_ttl(3_600_000); 2], ..InstanceSpec::new(80) };
        node.instances().register("web", "a", spec).await.unwrap();
        node.instances().heartbeat("a", None, true).unwrap();
        assert!(is_offered(&node) && is_stored_as_passing(&node));
        *node.data().inner.store_error.lock() = Some(StorageTrouble { is_full: false, cause: "it has failed".into() });
        node
    }

    fn is_offered(node: &Node) -> bool {
        node.instances().list(Some("web"), &[]).unwrap()[0].available
    }

    fn is_stored_as_passing(node: &Node) -> bool {
        node.instances().read("web", node.name(), "a").unwrap().1.status.is_passing()
    }

    #[tokio::test]
    async fn an_instance_without_a_port_is_not_offered_beside_one_with_a_port() {
        let node = Node::builder().start().await.unwrap();
        node.instances().register("web", "a", InstanceSpec::new(0)).await.unwrap();
        assert!(is_offered(&node));
        node.instances().register("web", "b", InstanceSpec::new(80)).await.unwrap();
        assert!(!is_offered(&node));
    }

    #[tokio::test]
    async fn a_passed_check_outlasts_a_restart_of_the_node_but_no_boot_of_its_host() {
        let dir = tempfile::tempdir().unwrap();
        let start = async || Node::builder().data_dir(dir.path()).store(crate::store::StoreKind::Redb).start().await;
        let node = start().await.unwrap();
        let spec = InstanceSpec { checks: vec![InstanceCheck::with_ttl(3_600_000)], ..InstanceSpec::new(80) };
        node.instances().register("web", "a", spec).await.unwrap();
        let before_ms = node.data().wall_ms();
        node.instances().heartbeat("a", None, true).unwrap();
        node.shutdown().await.unwrap();
        drop(node);

        let node = start().await.unwrap();
        let withdraw = |boot_ms| {
            let stored = node.instances().own("a").unwrap();
            let downtime = Downtime { boot_ms, unchecked_ms: 0 };
            node.instances().catalog().own.withdraw_outdated_results(node.data(), &stored, downtime).is_some()
        };
        assert!(!withdraw(before_ms) && is_stored_as_passing(&node));
        assert!(withdraw(node.data().wall_ms()) && !is_stored_as_passing(&node));
        node.instances().heartbeat("a", None, true).unwrap();
        assert!(is_stored_as_passing(&node));
    }

    #[tokio::test]
    async fn a_node_that_cannot_write_follows_its_checks_and_wakes_its_readers() {
        let node = with_failed_disk().await;
        let instances = node.instances();
        let mut changed = pin!(instances.changed(WEB, instances.index(WEB)));
        assert!(changed.as_mut().now_or_never().is_none());
        assert!(instances.heartbeat("a", None, false).is_err());
        timeout(WAIT, changed).await.unwrap().unwrap();
        assert!(!is_offered(&node) && is_stored_as_passing(&node));
        assert!(instances.own("a").unwrap().checks.iter().all(|check| !check.is_passing()));

        // The document has this result already.
        instances.heartbeat("a", None, true).unwrap();
        assert!(is_offered(&node));
    }

    #[tokio::test]
    async fn a_result_is_written_when_the_disk_works_again_without_a_further_check() {
        let node = with_failed_disk().await;
        assert!(node.instances().heartbeat("a", None, false).is_err());
        *node.data().inner.store_error.lock() = None;
        let written = async {
            while is_stored_as_passing(&node) {
                assert!(!is_offered(&node));
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(WAIT, written).await.unwrap();
        assert!(!is_offered(&node));
    }
}

//! The catalog for service discovery: an in-memory view of the service instances on all members, parsed and grouped by
//! service. It is updated from the changes of their documents, and stores nothing. For the instances of this node, it
//! also includes the results of checks that the node could not write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use folkmoot_contract::InstanceStatus;
use folkmoot_core::clock::NodeId;
use folkmoot_fleet::Host;
use folkmoot_fleet::services::{Downtime, Instance, InstanceHealth, OwnInstances, instance};

use super::hosts::{MemberHost, MemberHosts};
use crate::data::DataNode;

pub(super) const PREFIX: &str = "instances/";

/// A service instance as discovery lists it: with the member that it runs on, and whether clients should use it. It is
/// cheap to clone.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ListedInstance {
    /// The definition and the health.
    pub instance: Arc<Instance>,
    /// The member that it runs on.
    pub host: Arc<MemberHost>,
    /// True if clients should use it. See [`Instances::list`](crate::Instances::list).
    pub available: bool,
}

/// A part of the catalog of service instances whose changes a client can wait for. Each part has its own *index*, a
/// version number that rises when the part changes, as in Consul's blocking queries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CatalogPart<'a> {
    /// All instances and hosts.
    All,
    /// The same, without the results of checks.
    Definitions,
    /// The instances of one service, and their hosts.
    Service(&'a str),
}

/// The service instances of all members, grouped by service, with the version numbers that watchers wait on.
#[derive(Debug, Default)]
pub(super) struct InstanceCatalog {
    pub hosts: MemberHosts,
    pub own: OwnInstances,
    downtime: Downtime,
    /// The services, by their names in lower case.
    services: BTreeMap<String, ServiceInstances>,
    /// The positions in the ring for instances and for members. `None` before the first read.
    positions: Option<(u64, u64)>,
    index: u64,
    definitions_index: u64,
    /// The index of each service without instances.
    empty_index: u64,
    /// How often this node had expired at the last update.
    own_expiries: u64,
    /// The documents that cannot be read as an instance now. The return of their member can change that.
    unreadable: BTreeSet<Arc<str>>,
}

/// The registered instances of one service in the catalog for service discovery, with the version number (`index`) of
/// their last change, on which watchers wait.
#[derive(Debug, Default)]
struct ServiceInstances {
    index: u64,
    /// By the names of their documents.
    instances: BTreeMap<Arc<str>, StoredInstance>,
}

/// An instance, with the nodes that have written the results of its checks.
#[derive(Debug, PartialEq, Eq)]
struct StoredInstance {
    instance: Arc<Instance>,
    checked_by: Vec<NodeId>,
}

impl StoredInstance {
    /// The instance on `host`, without the results of a lost host that `host` has replaced. The new host withdraws them
    /// itself, but only once it has downloaded the data.
    fn on_host(&self, host: &MemberHost) -> Arc<Instance> {
        if !self.instance.spec.is_checked() || self.checked_by.contains(&host.id) {
            return self.instance.clone();
        }
        let withdrawn = |it: &InstanceHealth| if it.is_passing() { InstanceHealth::initial(false) } else { *it };
        let results = self.instance.checks.iter().map(withdrawn).collect();
        Arc::new(Instance::clone(&self.instance).with_results(results))
    }
}

impl ListedInstance {
    /// The IP address or the host name that clients connect to.
    pub fn address(&self) -> &str {
        self.instance.spec.address.as_deref().unwrap_or(&self.host.address)
    }

    /// The address with the port, if the instance has one.
    pub fn endpoint(&self) -> String {
        let address = self.address();
        match self.instance.spec.port {
            0 => address.to_owned(),
            port if address.contains(':') => format!("[{address}]:{port}"),
            port => format!("{address}:{port}"),
        }
    }
}

impl From<&ListedInstance> for InstanceStatus {
    fn from(listed: &ListedInstance) -> Self {
        Self {
            instance: Instance::clone(&listed.instance),
            address: listed.address().to_owned(),
            endpoint: listed.endpoint(),
            reachable: listed.host.reachable,
            available: listed.available,
        }
    }
}

impl InstanceCatalog {
    pub fn new(downtime: Downtime) -> Self {
        Self { downtime, ..Self::default() }
    }

    pub fn index(&self, part: CatalogPart<'_>) -> u64 {
        match part {
            CatalogPart::All => self.index,
            CatalogPart::Definitions => self.definitions_index,
            CatalogPart::Service(name) => self.group(name).map_or(self.empty_index, |group| group.index),
        }
    }

    pub fn list(&self, service: Option<&str>, tags: &[&str]) -> Vec<ListedInstance> {
        match service {
            Some(name) => self.group(name).map(|group| self.select(group, tags)).unwrap_or_default(),
            None => self.services.values().flat_map(|group| self.select(group, tags)).collect(),
        }
    }

    pub fn spellings(&self, service: &str) -> BTreeSet<String> {
        let instances = self.group(service).into_iter().flat_map(|group| group.instances.values());
        BTreeSet::from_iter(instances.map(|stored| &stored.instance.service)).into_iter().cloned().collect()
    }

    /// Reads the documents that have changed.
    pub fn update(&mut self, node: &DataNode) {
        self.register_again(node);
        let changed = self.positions.as_mut().and_then(|(instances, members)| {
            Some((changed(node, instances, PREFIX)?, changed(node, members, "members/")?))
        });
        let Some((mut instances, members)) = changed else { return self.read_all(node) };
        instances.append(&mut self.own.take_unwritten_changes());
        if !members.is_empty() {
            self.read_hosts(node);
            instances.append(&mut self.unreadable);
        }
        instances.into_iter().for_each(|name| self.read(node, name));
    }

    /// Registers this node's instances again after it has expired. The cluster removes the instances of an ephemeral
    /// member that has expired, but the programs still run. Returns true if this node has just learned of its expiry.
    fn register_again(&mut self, node: &DataNode) -> bool {
        let (expiries, is_ephemeral) = node
            .read_replica(|replica| (replica.membership().own_expiry_count(), replica.config().expiry.is_ephemeral));
        if std::mem::replace(&mut self.own_expiries, expiries) == expiries || !is_ephemeral {
            return false;
        }
        let mut writes = self.own.all().filter_map(|own| instance::plan_registration(own, None).ok());
        if let Err(error) =
            writes.try_for_each(|writes| node.write_with(|replica| instance::take_ownership(replica, writes)))
        {
            tracing::error!(%error, "cannot register the instances of this node again");
        }
        true
    }

    pub fn read_hosts(&mut self, node: &DataNode) {
        let changed = node.read_replica(|replica| self.hosts.reload(replica));
        if changed.is_empty() {
            return;
        }
        self.index += 1;
        self.definitions_index = self.index;
        for group in self.services.values_mut() {
            if group.instances.values().any(|stored| changed.binary_search(&stored.instance.node).is_ok()) {
                group.index = self.index;
            }
        }
    }

    fn read_all(&mut self, node: &DataNode) {
        if self.positions.replace((node.change_count(), node.change_count())).is_none() {
            // A client may come with the index of an earlier run. Microseconds still fit into a number of JavaScript.
            self.index = node.wall_ms().saturating_mul(1_000).max(1);
            self.definitions_index = self.index;
            self.empty_index = self.index;
        }
        self.read_hosts(node);
        let mut names: BTreeSet<_> = self.services.values().flat_map(|group| group.instances.keys().cloned()).collect();
        names.extend(node.document_names(PREFIX));
        names.into_iter().for_each(|name| self.read(node, name));
    }

    fn read(&mut self, node: &DataNode, name: Arc<str>) {
        let (is_visible, mut new, checked_by) = node.read_replica(|replica| {
            let checked_by = Vec::from_iter(instance::result_writes(replica, &name).map(|(writer, _)| writer.node));
            (replica.state().is_visible(&name), instance::read(replica, &name).map(Arc::new), checked_by)
        });
        // The catch-up that has removed this document may have come during this update.
        if new.is_none() && self.register_again(node) {
            return self.read(node, name);
        }
        match is_visible && new.is_none() {
            true => self.unreadable.insert(name.clone()),
            false => self.unreadable.remove(&name),
        };
        let service = name.split('/').nth(1).unwrap_or_default().to_ascii_lowercase();
        let old = self.services.get(&service).and_then(|group| group.instances.get(&name));
        let old_instance = old.map(|old| &old.instance);
        if old_instance.or(new.as_ref()).is_some_and(|instance| instance.node == node.name()) {
            self.own.on_document_changed(old_instance, new.as_ref());
            new = new.map(|stored| self.current_own_instance(node, stored));
        }
        let new = new.map(|instance| StoredInstance { instance, checked_by });
        if old == new.as_ref() {
            return;
        }
        self.index += 1;
        if old_instance.map(|old| &old.spec) != new.as_ref().map(|new| &new.instance.spec) {
            self.definitions_index = self.index;
        }
        let group = self.services.entry(service.clone()).or_default();
        group.index = self.index;
        match new {
            Some(new) => group.instances.insert(name, new),
            None => group.instances.remove(&name),
        };
        if group.instances.is_empty() {
            self.services.remove(&service);
            self.empty_index = self.index;
        }
    }

    /// An instance of this node without its outdated results, and with those that the node could not write.
    fn current_own_instance(&self, node: &DataNode, stored: Arc<Instance>) -> Arc<Instance> {
        match self.own.withdraw_outdated_results(node, &stored, self.downtime) {
            Some(current) => Arc::new(current),
            None => self.own.with_latest_results(stored),
        }
    }

    fn group(&self, service: &str) -> Option<&ServiceInstances> {
        self.services.get(&service.to_ascii_lowercase())
    }

    /// Leaves out the instances of nodes that are no longer members.
    fn select(&self, group: &ServiceInstances, tags: &[&str]) -> Vec<ListedInstance> {
        let with_host = |stored: &StoredInstance| {
            let host = self.hosts.by_name.get(&stored.instance.node)?.clone();
            let instance = stored.on_host(&host);
            let available = instance.status.is_passing() && !host.is_lost;
            Some(ListedInstance { available, instance, host })
        };
        let mut listed: Vec<_> = group.instances.values().filter_map(with_host).collect();
        // A service may need no ports. But if it does, an instance without one cannot work.
        if listed.iter().any(|it| it.available && it.instance.spec.port != 0) {
            listed.iter_mut().for_each(|it| it.available &= it.instance.spec.port != 0);
        }
        listed.retain(|it| tags.iter().all(|tag| it.instance.spec.has_tag(tag)));
        // Prefer hosts that are reachable, and then hosts that can write. A host that cannot write cannot tell the
        // others that an instance fails.
        let tests: [fn(&MemberHost) -> bool; 2] = [|host| host.reachable, |host| !host.cannot_write];
        for is_good in tests {
            if listed.iter().any(|it| it.available && is_good(&it.host)) {
                listed.iter_mut().for_each(|it| it.available &= is_good(&it.host));
            }
        }
        listed
    }
}

/// The names of the changed documents. `None` if the ring has dropped some.
fn changed(node: &DataNode, position: &mut u64, prefix: &str) -> Option<BTreeSet<Arc<str>>> {
    std::iter::from_fn(|| node.next_changed(position, prefix).transpose()).collect::<Result<_, _>>().ok()
}

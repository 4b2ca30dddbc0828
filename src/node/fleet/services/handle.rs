//! The Rust API for services with health checks: it defines and removes them, and reads their status.

use std::sync::Arc;

use folkmoot_contract::Durability;
use folkmoot_fleet::Host;
use folkmoot_fleet::services::{
    BreakerState, COLLECTION, Health, SERVICES_MAX, Service, ServiceError, ServiceEvent, ServiceSpec, address, events,
    is_service, names, plan_definition, read_service,
};

use super::commands::NamedCommand;
use super::targets::CheckTarget;
use crate::data::DataNode;
use crate::runtime::metrics::{Metric, gauge, labelled};
use crate::{DocumentWrite, Error, Missing, Receipt, WriteBody};

/// The settings that limit what the health checks of this node may do: the addresses that they may connect to, and the
/// commands that they may run. Documents cannot change these settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckSettings {
    /// The addresses that HTTP and TCP checks may connect to. The default is [`CheckTarget::INTERNAL`].
    pub targets: Vec<CheckTarget>,
    /// The commands that a service can name as its check.
    pub check_commands: Vec<NamedCommand>,
    /// The commands that a service can name as its recovery. They have their own list, so that a writer cannot run a
    /// restart as a check.
    pub recovery_commands: Vec<NamedCommand>,
}

impl Default for CheckSettings {
    fn default() -> Self {
        let targets = vec![CheckTarget::INTERNAL];
        Self { targets, check_commands: Vec::new(), recovery_commands: Vec::new() }
    }
}

/// The node's current [`CheckSettings`], which can be replaced while the node runs. Each check reads them anew.
#[derive(Debug, Default)]
pub(super) struct ActiveSettings(pub(super) parking_lot::Mutex<Arc<CheckSettings>>);

/// A handle to the services of the cluster. It defines their health checks, and reads their status. See
/// `docs/fleet/services.md`.
#[derive(Clone, Debug)]
pub struct Services {
    pub(in crate::fleet) node: DataNode,
    pub(super) checks: Arc<ActiveSettings>,
}

impl Services {
    pub(crate) fn new(node: &DataNode, settings: CheckSettings) -> Self {
        Self { node: node.clone(), checks: Arc::new(ActiveSettings(Arc::new(settings).into())) }
    }

    /// The same handle, for the request that `node` belongs to.
    pub(crate) fn with_node(&self, node: &DataNode) -> Self {
        Self { node: node.clone(), checks: self.checks.clone() }
    }

    /// Defines a service, or replaces its definition. The owner starts the first check within a second.
    pub async fn add(&self, name: &str, spec: &ServiceSpec) -> Result<Receipt, Error> {
        let address = address(name)?;
        let now = self.node.now();
        let edit = self.node.read_replica(|replica| plan_definition(replica, &address, spec, now))?;
        let write = DocumentWrite { missing: Missing::Create, ..DocumentWrite::edit(address, vec![edit]) };
        Ok(self.node.write_differences(vec![write], Durability::Local).await?)
    }

    /// Deletes the document of a service. This ends its checks.
    pub async fn remove(&self, name: &str) -> Result<Receipt, Error> {
        let address = address(name)?;
        if !is_service(&*self.node.read_data()?, address.as_str()) {
            return Err(ServiceError::NotFound(name.to_owned()).into());
        }
        Ok(self.node.write(vec![DocumentWrite::new(address, WriteBody::Delete)], Durability::Local).await?)
    }

    /// The service and its status, as this node knows them.
    pub fn get(&self, name: &str) -> Result<Service, Error> {
        let address = address(name)?;
        let now = self.node.now();
        Ok(read_service(&*self.node.read_data()?, &address, now)?)
    }

    /// The latest changes of a service, oldest first.
    pub fn events(&self, name: &str) -> Result<Vec<ServiceEvent>, Error> {
        Ok(self.node.if_intact(|| {
            let address = address(name)?;
            let found = self
                .node
                .read_replica(|replica| is_service(replica, address.as_str()).then(|| events(replica, &address)));
            found.ok_or_else(|| ServiceError::NotFound(name.to_owned()))
        })??)
    }

    /// Lists the services by name, starting after the name `after`. Also returns the value of `after` for the next
    /// page. A service with an invalid definition is left out.
    pub fn list(&self, after: Option<&str>, limit: usize) -> Result<(Vec<Service>, Option<String>), Error> {
        Ok(self.node.if_intact(|| {
            let documents = self.node.read_replica(names);
            let names = documents.iter().filter_map(|document| document.get(COLLECTION.len() + 1..));
            let mut rest = names.filter(|name| Some(*name) > after).filter_map(|name| self.get(name).ok());
            let page: Vec<Service> = rest.by_ref().take(limit).collect();
            let next = rest.next().and(page.last()).map(|last| last.name.clone());
            (page, next)
        })?)
    }

    /// Replaces the settings of this node. They apply from the next check. Returns the old settings.
    pub fn configure(&self, settings: CheckSettings) -> CheckSettings {
        Arc::unwrap_or_clone(std::mem::replace(&mut *self.checks.0.lock(), Arc::new(settings)))
    }

    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let services = self.list(None, SERVICES_MAX).unwrap_or_default().0;
        let mut metrics = Vec::new();
        for health in Health::ALL {
            let count = services.iter().filter(|service| service.health == health).count();
            let metric = gauge("folkmoot_services", "Services by the result of their last check", count as f64);
            metrics.push(labelled(metric, [("health", health.name())]));
        }
        let mut each = |name, help, value: fn(&Service) -> Option<f64>| {
            for service in &services {
                let metric = value(service).map(|value| gauge(name, help, value));
                metrics.extend(metric.map(|metric| labelled(metric, [("service", service.name.as_str())])));
            }
        };
        each("folkmoot_service_available", "1 if a recent check confirms that the breaker is closed", |service| {
            Some(service.is_available().into())
        });
        each("folkmoot_service_breaker_open", "1 if the breaker is open or half-open", |service| {
            Some((service.breaker != BreakerState::Closed).into())
        });
        each("folkmoot_service_stale", "1 if the next report is overdue", |service| Some(service.stale.into()));
        each("folkmoot_service_failures", "Failed checks in a row", |service| Some(service.failures.into()));
        each("folkmoot_service_check_seconds", "Time that the last check took", |service| {
            service.last_check.as_ref().map(|check| check.took_ms as f64 / 1e3)
        });
        metrics
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use folkmoot_fleet::services::Check;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;
    use crate::{Node, StorageTrouble};

    const WAIT: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn a_node_that_can_write_again_repeats_its_checks_at_once() {
        let node = Node::builder().start().await.unwrap();
        let service = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let check = Check::Http(format!("http://{}/", service.local_addr().unwrap()));
        let spec = ServiceSpec { interval_ms: 3_600_000, timeout_ms: Some(60_000), ..ServiceSpec::new(check) };
        node.services().add("db", &spec).await.unwrap();
        let (mut first, _) = timeout(WAIT, service.accept()).await.unwrap().unwrap();

        *node.data().inner.store_error.lock() = Some(StorageTrouble { is_full: false, cause: "it has failed".into() });
        let cannot_write = || node.data().read_replica(|replica| replica.membership().cannot_write(&node.id()));
        assert!(node.data().inner.wait_until(WAIT, cannot_write).await);
        // The check fails, and the node closes the connection.
        first.shutdown().await.unwrap();
        let _ = timeout(WAIT, first.read_to_end(&mut Vec::new())).await.unwrap();
        assert!(!node.services().get("db").unwrap().is_available());

        *node.data().inner.store_error.lock() = None;
        timeout(WAIT, service.accept()).await.unwrap().unwrap();
    }
}

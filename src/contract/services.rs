//! `/v1/services` and `/v1/instances`: services, their health checks, and their circuit breakers.

use std::collections::BTreeMap;

use folkmoot_base::instances::Instance;
use folkmoot_base::services::{Service, ServiceEvent};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Page;

/// A service as one node sees it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ServiceStatus {
    /// The definition and the health of the service.
    #[serde(flatten)]
    pub service: Service,
    /// True if clients should use the service: it has passed a check, the breaker is closed, and a recent check
    /// confirms this.
    pub available: bool,
}

impl From<Service> for ServiceStatus {
    fn from(service: Service) -> Self {
        Self { available: service.is_available(), service }
    }
}

/// A page of services, in the order of their names.
pub type ServicePage = Page<ServiceStatus>;

/// The latest changes of a service, oldest first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ServiceEvents {
    /// The recorded changes of the service.
    pub items: Vec<ServiceEvent>,
}

/// An instance of a service as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InstanceStatus {
    /// The definition and the health of the instance.
    #[serde(flatten)]
    pub instance: Instance,
    /// The IP address or the host name that clients connect to.
    pub address: String,
    /// The address with the port, as in `10.0.0.7:80` or `[fd00::7]:80`. Only the address if there is no port.
    pub endpoint: String,
    /// False if the answering node cannot reach the node of the instance. The health may then be outdated.
    pub reachable: bool,
    /// True if clients should use the instance: it is healthy, its breaker is closed, and it is reachable. If no
    /// instance of the service with the requested tag is all three, the first two are enough.
    pub available: bool,
}

/// Selects instances.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct InstanceQuery {
    /// Only the instances of this service.
    pub service: Option<String>,
    /// Only the instances with this tag.
    pub tag: Option<String>,
    /// Only the instances that are available, or only the others.
    pub available: Option<bool>,
    /// The `index` of an earlier answer. The node waits up to 30 s for a change.
    pub index: Option<u64>,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// The maximum number of instances on the page.
    pub limit: Option<usize>,
}

/// A page of instances, in the order of their services, nodes and ids.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct InstancePage {
    /// The instances of this page.
    pub items: Vec<InstanceStatus>,
    /// Send this with the next request to get the next page. Null on the last page.
    pub next: Option<String>,
    /// Changes when the instances change. It has a meaning only at this node.
    pub index: u64,
}

/// The heartbeat of an instance with a TTL.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InstanceHeartbeat {
    /// False if the instance runs, but cannot serve clients.
    pub healthy: bool,
}

/// A target in the format of Prometheus's HTTP service discovery.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct TargetGroup {
    /// One `host:port`.
    pub targets: Vec<String>,
    /// The labels of the target.
    pub labels: BTreeMap<String, String>,
}

//! `/v1/services`: health checks of services, and their circuit breakers.

use folkmoot_fleet::services::{Service, ServiceEvent};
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
pub type Services = Page<ServiceStatus>;

/// The latest changes of a service, oldest first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ServiceEvents {
    /// The recorded changes of the service.
    pub items: Vec<ServiceEvent>,
}

//! Health checks of services, with a circuit breaker for each service.
//!
//! A service is the document `services/<name>`. Programs may store their own fields in the same document.
//!
//! | field | merges | content |
//! |---|---|---|
//! | `health_check` | `contested`, last writer wins | the [`ServiceSpec`] |
//! | `health_reports` | `map`, without history | the latest result of each node that checks the service |
//! | `health_events` | `map` | the latest [`EVENTS_MAX`] changes |
//!
//! One node *owns* a service and checks it. If the reports of the owner stop, a *standby* takes over. This needs no
//! quorum, because two nodes can check a service at once without harm: each node counts only its own failures, and
//! writes only its own report.
//!
//! | file | content |
//! |---|---|
//! | `spec` | the definition of a service, and the order of its standbys |
//! | `breaker` | the circuit breaker |
//! | `watcher` | decides when one node checks one service, and which failures count |
//! | `monitor` | the workflow that checks the services of a node |
//! | `scheduler`, `executor` | runs the checks of services and of instances: their times, limits and timeouts |
//! | `status`, `events` | the reports and events in the document |
//! | `instance` | a service that runs on members: each member checks its own instances, and nobody takes over |
//! | `own_instances` | the workflow that checks the instances of a node |

mod breaker;
mod events;
mod executor;
pub mod instance;
mod monitor;
mod own_instances;
mod scheduler;
mod spec;
mod status;
#[cfg(test)]
mod tests;
mod watcher;

pub use breaker::BreakerState;
pub use events::{EVENTS_MAX, EventKind, ServiceEvent, events};
pub use folkmoot_base::check_answer::{Answer, CheckOutcome};
pub use instance::{INSTANCES, INSTANCES_MAX, Instance, InstanceCheck, InstanceHealth, InstanceSpec};
pub use monitor::monitor;
pub use own_instances::{Downtime, OwnInstance, OwnInstances};
pub use scheduler::{CHECKS_AT_ONCE_MAX, Prober};
pub use spec::{Check, ServiceError, ServiceSpec, TIMEOUT_MS_MAX, precedence, split_host};
pub use status::{
    COLLECTION, Health, LastCheck, SERVICES_MAX, SPEC, Service, address, is_service, names, plan_definition,
    read_service,
};

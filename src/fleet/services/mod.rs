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
//! | `answer` | the result of one check |
//! | `breaker` | the circuit breaker |
//! | `watcher` | decides when one node checks one service, and which failures count |
//! | `monitor` | the workflow that runs the checks of a node |
//! | `jobs` | the running checks, their limits and their timeouts |
//! | `status`, `events` | the reports and events in the document |
//! | `instance` | a service that runs on members: each member checks its own instances, and nobody takes over |

mod answer;
mod breaker;
mod events;
mod instance;
mod jobs;
mod monitor;
mod spec;
mod status;
#[cfg(test)]
mod tests;
mod watcher;

pub use answer::{Answer, CheckOutcome};
pub use breaker::BreakerState;
pub use events::{EVENTS_MAX, EventKind, ServiceEvent, events};
pub use instance::{INSTANCES, INSTANCES_MAX, Instance, InstanceBreaker, InstanceCheck, InstanceHealth, InstanceSpec};
pub use jobs::{
    CHECKS_AT_ONCE_MAX, COMMANDS_AT_ONCE_MAX, QUICK_MS, RECOVERIES_AT_ONCE_MAX, SLOW_CHECKS_AT_ONCE_MAX,
    SLOW_COMMANDS_AT_ONCE_MAX, within,
};
pub use monitor::{Prober, RECOVERY_MS_MAX, monitor};
pub use spec::{Check, ServiceError, ServiceSpec, TIMEOUT_MS_MAX, split_host};
pub use status::{COLLECTION, Health, LastCheck, SERVICES_MAX, SPEC, Service, address, define, is_service, names};

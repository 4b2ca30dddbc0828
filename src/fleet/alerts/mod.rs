//! Alerts: the problems that a node reports to its operator. Each node has its own alerts.
//!
//! A [`Sampler`] looks at the replica, and returns the [`Condition`]s that hold now. The [`Evaluator`] turns conditions
//! into [`Alert`]s, which are pending, firing or resolved. The node and the simulator use both in the same way.
//!
//! | | |
//! |---|---|
//! | `builtin` | the table of the built-in alerts |
//! | `rules` | the settings of the built-in alerts, and the user's rules |
//! | `sampler`, `lag`, `recurrence` | finds the conditions of the built-in alerts |
//! | `window` | checks a metric against a threshold, or against its own past |
//! | `evaluator` | decides when an alert fires, and when it is resolved |
//! | `health` | the health score |
//!
//! Alerts change nothing: they write no document, and send no message.

mod builtin;
mod evaluator;
mod health;
mod lag;
mod recurrence;
mod rules;
mod sampler;
#[cfg(test)]
mod tests;
mod window;

pub use builtin::{BUILT_INS, BuiltIn};
pub use evaluator::{Alert, Condition, Evaluator, RESOLVED_MAX, SUBJECTS_MAX, State};
pub use health::{Area, Part, parts};
pub use recurrence::Recurrences;
pub use rules::{AlertSeverity, Check, MetricRule, Rule, RuleError, RuleSpec, Rules};
pub use sampler::{CheckpointAge, HostFacts, Sample, Sampler};
pub use window::Reading;

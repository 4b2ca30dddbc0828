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

pub use builtin::{BUILT_INS, BuiltInAlert};
pub use evaluator::{Alert, Condition, Evaluator, RESOLVED_MAX, SUBJECTS_MAX, State};
pub use health::{Area, AreaScore, area_scores};
pub use recurrence::RecurringConflicts;
pub use rules::{AlertRule, AlertSeverity, MetricRule, MetricTest, RuleError, RuleSpec, Rules};
pub use sampler::{AlertSample, CheckpointAge, HostFacts, Sampler};
pub use window::MetricStatus;

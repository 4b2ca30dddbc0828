//! The alerts of a running node. See [`folkmoot_fleet::alerts`] for the rules and the evaluator.
//!
//! `settings` reads the user's file. `handle` evaluates the rules, and `views` shows the results. `webhook` sends
//! notifications. `inspection` reads documents in the background, to find the conditions of `workload`, `jobs`,
//! `queues` and `limits`. `timeline` turns alerts, lost members and new voters into records of the audit.

mod handle;
mod inspection;
mod jobs;
pub mod limits;
mod queues;
mod settings;
mod timeline;
mod views;
mod webhook;
mod workload;

pub use handle::{Alerts, attach_api_metrics};
pub(crate) use handle::{SharedAlerts, evaluate_regularly};
pub(crate) use inspection::inspect_regularly;
pub use settings::{AlertSettings, AlertSettingsError, Webhook};
pub(crate) use webhook::deliver_notifications;

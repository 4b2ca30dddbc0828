//! The alerts of a running node. See [`folkmoot_fleet::alerts`] for the rules and the evaluator.
//!
//! `settings` reads the user's file. `handle` evaluates the rules, and `views` shows the results. `webhook` sends
//! notifications. `inspection` reads documents in the background, to find the conditions of `work`, `jobs` and
//! `limits`. `timeline` turns alerts, lost members and new voters into records of the audit.

mod handle;
mod inspection;
mod jobs;
pub mod limits;
mod settings;
mod timeline;
mod views;
mod webhook;
mod work;

pub(crate) use handle::{Alerting, evaluate_regularly};
pub use handle::{Alerts, use_metrics};
pub(crate) use inspection::inspect_regularly;
pub use settings::{AlertSettings, AlertSettingsError, Webhook};
pub(crate) use webhook::notify;

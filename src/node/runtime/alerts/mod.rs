//! The alerts of a running node. See [`folkmoot_fleet::alerts`] for the rules and the evaluator.
//!
//! `settings` reads the user's file. `handle` evaluates the rules, and `views` shows the results. `webhook` sends
//! notifications.

mod handle;
mod settings;
mod views;
mod webhook;

pub(crate) use handle::{Alerting, evaluate_regularly};
pub use handle::{Alerts, use_metrics};
pub use settings::{AlertSettings, AlertSettingsError, Webhook};
pub(crate) use webhook::notify;

//! The alerts of a running node. See [`domain::alerts`](crate::domain::alerts) for the rules and the evaluator.
//!
//! `settings` reads the user's file. `handle` evaluates the rules, and `views` shows the results. `webhook` sends
//! notifications.

mod handle;
mod settings;
mod views;
mod webhook;

pub use handle::Alerts;
pub(super) use handle::{Alerting, evaluate_regularly};
pub use settings::{AlertSettings, AlertSettingsError, Webhook};
pub(super) use webhook::notify;

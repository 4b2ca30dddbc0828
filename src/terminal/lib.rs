//! Output, exit codes and signals, which all commands share.

pub mod api;
pub mod children;
pub mod exit;
pub mod listeners;
pub mod local;
pub mod output;
pub mod private;
pub mod screen;
pub mod settings;
pub mod signals;

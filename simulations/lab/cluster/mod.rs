//! `folkmoot cluster`: runs node processes on this machine, and applies the faults that the user types.
//!
//! | | |
//! |---|---|
//! | `command` | starts the nodes, and watches them until Ctrl-C |
//! | `request` | `cut`, `heal` and the other subcommands, as faults of the driver |
//! | `cut` | the groups of a cut |
//! | `settings` | the names and the settings of the nodes |
//! | `control` | the socket that carries a subcommand to the running cluster |
//! | `advice` | tells other commands how to reach a running cluster |
//! | `screen` | the live table, and the lines of JSON |
//! | `temporary` | the directory of a run without `--dir` |

mod advice;
mod command;
mod control;
mod cut;
mod request;
mod screen;
mod settings;
mod temporary;

pub use advice::{advice, with_advice};
pub use command::{ClusterArgs, cluster, directory};
pub use settings::{CheckSetting, SettingFlag};
pub use temporary::Temporary;

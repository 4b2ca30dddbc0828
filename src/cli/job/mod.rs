//! Runs the commands of users under a lease: `lock run` (`lock`, `once`), `queue work` (`queue`, `result`) and
//! `vm run` (`vm`, `standby`).
//!
//! Three processes take part. The *holder* is the `folkmoot` process that the user has started. It renews the lease
//! (`holder`). Its child is the *guard* (`guard`), and the child of the guard is the user's command. The holder tells
//! the guard how long the command may run (`protocol`). So the command stops in time even if the holder is killed or
//! paused.
//!
//! Start reading in `holder`.

mod guard;
mod holder;
mod lock;
mod once;
mod processes;
mod protocol;
mod queue;
mod result;
mod standby;
mod vm;

pub use guard::{GuardArgs, guard};
pub use holder::VARIABLES;
pub use lock::{RunArgs, run};
pub use once::list_runs;
pub use queue::{WorkArgs, work};
pub use vm::{VmRunArgs, supervise};

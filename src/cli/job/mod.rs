//! Runs the commands of users under a lease: `lock run` (`lock`, `once`), `queue work` (`queue`, `result`,
//! `leftovers`) and `vm run` (`vm`, `standby`, `reload`).
//!
//! Three processes take part. The *holder* is the `folkmoot` process that the user has started. It renews the lease
//! (`holder`). Its child is the *guard* (`guards/guard.rs`), and the child of the guard is the user's
//! command. The holder tells the guard how long the command may run. So the command stops in time even if the holder is
//! killed or paused.
//!
//! Start reading in `holder`.

mod holder;
mod leftovers;
mod lock;
mod once;
mod queue;
mod reload;
mod result;
mod standby;
mod vm;

pub use holder::{ATTEMPT_ID, TASK, TASK_FENCING_TOKEN, VARIABLES, own_name};
pub use lock::{LockRunArgs, run};
pub use once::list_runs;
pub use queue::{WorkArgs, work};
pub use vm::{VmRunArgs, end_leftovers, supervise};

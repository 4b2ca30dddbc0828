//! The *upkeep*: the background tasks that delete, free, expire or take over replicated data. A node and the simulator
//! both run [all of them](tasks), so faults in the interplay of two tasks show in the simulator before they do on a
//! real host.
//!
//! | file | purpose |
//! |---|---|
//! | `expiry` | hides the documents whose time to live has ended, in the collections with `ttl_delete` |
//! | `cleanup` | frees them once no renewal can arrive anymore |
//! | `leftovers` | frees the edits that lost against a deletion, and the records of removed increments |
//! | `messages`, `idempotency`, `finished_tasks`, `records` | delete these after their retention |
//! | `findings` | records the work that the report of a partition must name |
//! | `lock_fences` | deletes the fences that the writes under locks have left |
//! | `leases`, `capacity` | take back the work and the rights of lost holders |
//! | `attempts` | times the leases of tasks that run without a quorum, and settles their outcomes |
//! | `workers` | reports this host, records silences, and removes automatic workers that stay silent |
//! | `departed` | removes what former members have left behind |
//! | `folding` | folds the counter shares of forgotten members and of ended starts into one |
//! | `disputes` | removes the conflicts, replacements and vectors that knowledge no longer needs |
//! | `namesakes`, `announcing` | evict a lost member with this node's name; keep this node's own document right |
//! | `ages`, `sweep`, `waiting` | what the tasks share: the ages of writes, small steps, and ways to sleep |

mod ages;
mod announcing;
mod attempts;
mod capacity;
mod cleanup;
mod departed;
mod disputes;
pub mod expiry;
mod findings;
mod finished_tasks;
mod folding;
pub mod idempotency;
mod leases;
mod leftovers;
mod lock_fences;
mod messages;
mod namesakes;
pub mod records;
pub mod sweep;
pub mod waiting;
pub mod workers;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use ages::WriteAges;
pub use cleanup::Cleanup;
pub use departed::free_worker_name;
use folkmoot_core::document::{Address, DocumentView};
use folkmoot_core::engine::write::WriteError as EngineError;
use folkmoot_core::engine::{Now, Replica};
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::cache::Cache;
use crate::host::{Host, locked, timeout_at};
use crate::presence::HeartbeatTable;
use crate::write::WriteError;

/// What the background tasks for clean-up and failover (the *upkeep*) need from their node, beyond [`Host`]: changes of
/// the members, a way to remove documents, and a little local storage. A real node and the simulator both implement it.
pub trait UpkeepHost: Host {
    /// The tables that the tasks share with each other, and with requests.
    fn upkeep_state(&self) -> &UpkeepState;

    /// Rises with each change of a member's document, of a link, of the liveness of a member, or of the voters.
    fn member_change_count(&self) -> u64;

    /// Waits until [`UpkeepHost::member_change_count`] differs from `changes`.
    fn wait_for_member_change(&self, changes: u64) -> impl Future<Output = ()> + Send;

    /// Waits at most `wait` for changes of the documents that `is_wanted` accepts, after the position `changes`.
    /// Returns their names, and moves the position. Returns `None` if some changes were dropped.
    fn wait_for_matching_changes(
        &self,
        changes: &mut u64,
        is_wanted: fn(&str) -> bool,
        wait: Duration,
    ) -> impl Future<Output = Option<BTreeSet<Arc<str>>>> + Send {
        let until = self.monotonic_now() + wait;
        let mut names = BTreeSet::<Arc<str>>::new();
        async move {
            loop {
                while let Some(name) = self.next_changed(changes, "").ok()? {
                    if is_wanted(&name) {
                        names.insert(name);
                    }
                }
                if !names.is_empty() || timeout_at(self, until, self.wait_for_change(*changes)).await.is_none() {
                    return Some(names);
                }
            }
        }
    }

    /// Reads a document that may be large. A node does so without holding up its writers.
    fn read_view(&self, name: &str) -> Option<DocumentView> {
        self.read_replica(|replica| replica.view(name))
    }

    /// False if the node takes no writes at all, not even deletions.
    fn can_write(&self) -> bool;

    /// Changes the replica without writing a document. Returns `None` if the node is broken.
    fn with_replica<R>(&self, step: impl FnOnce(&mut Replica, Now) -> R) -> Option<R>;

    /// Selects documents, and removes them or some of their cells, in one step. This works on a full disk too.
    fn remove_with(
        &self,
        select: impl FnOnce(&mut Replica, Now) -> Vec<Address>,
        remove: impl FnOnce(&mut Replica, &[Address], Now) -> Result<(), EngineError>,
    ) -> Result<(), WriteError>;

    /// What an earlier incarnation has saved. `None` if there is nothing, or if it cannot be read.
    fn load(&self, note: StateFile) -> Option<Vec<u8>>;

    /// Replaces a note, and returns the cause of a failure. A node without a data directory saves nothing.
    fn save(&self, note: StateFile, bytes: Vec<u8>) -> impl Future<Output = Result<(), String>> + Send;
}

/// Names a piece of state that an upkeep task saves in the node's data directory, so that it survives a restart. This
/// state is not replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StateFile {
    /// See [`WriteAges`].
    Ages,
    /// The ids of other members that this node has seen alive under its own name.
    Namesakes,
    /// The members for which the fold of counters still waits.
    Folding,
}

/// The in-memory state that a node's background tasks for clean-up and failover share with each other and with
/// requests: the latest heartbeats, and how long ago each write was made.
#[derive(Debug, Default)]
pub struct UpkeepState {
    /// The last heartbeats of workers and agents.
    pub heartbeats: HeartbeatTable,
    ages: Mutex<Arc<WriteAges>>,
    /// The monotonic times at which requests may expire documents, in ms. The sweep keeps extending them, so they run
    /// out while the process is suspended.
    expiry_window: Mutex<Range<u64>>,
}

impl UpkeepState {
    /// The ages as of their last note.
    pub fn ages(&self) -> Arc<WriteAges> {
        locked(&self.ages).clone()
    }
}

/// The arguments with which [`tasks`] starts a node's background tasks for clean-up and failover (the *upkeep*): the
/// parts and settings of the node that an [`UpkeepHost`] does not provide.
pub struct UpkeepOptions<H> {
    /// The node's cache.
    pub cache: Cache<H>,
    /// The time for which an idempotency key is remembered.
    pub key_age: Duration,
    /// Writes the node's own member document, unless the node is leaving.
    pub announce: Box<dyn Fn() + Send + Sync>,
}

impl<H> std::fmt::Debug for UpkeepOptions<H> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts").field("key_age", &self.key_age).finish_non_exhaustive()
    }
}

/// All tasks, with their names. They never end. Drop them when the node stops: that is safe at any point, as a crash
/// is.
pub fn tasks<H: UpkeepHost>(host: &H, parts: UpkeepOptions<H>) -> Vec<(&'static str, BoxFuture<'static, ()>)> {
    let host = || host.clone();
    vec![
        ("ages", ages::record_samples(host()).boxed()),
        ("expiry", expiry::mark_expired(host()).boxed()),
        ("cleanup", cleanup::clean_up(host()).boxed()),
        ("messages", messages::delete_expired(host()).boxed()),
        ("idempotency", idempotency::delete_expired(host(), parts.key_age).boxed()),
        ("retention", finished_tasks::delete_finished_tasks(host()).boxed()),
        ("findings", findings::record(host()).boxed()),
        ("records", records::delete_old(host()).boxed()),
        ("cache", sweep_cache(parts.cache).boxed()),
        ("leases", leases::handle_expired_leases(host()).boxed()),
        ("lack of quorum", attempts::time_lack_of_quorum(host()).boxed()),
        ("offline leases", attempts::time_leases(host()).boxed()),
        ("settlement", attempts::settle_outcomes(host()).boxed()),
        ("lock fences", lock_fences::delete_all(host()).boxed()),
        ("capacity", capacity::maintain(host()).boxed()),
        ("presence", workers::record_silences(host()).boxed()),
        ("workers", workers::remove_silent_workers(host()).boxed()),
        ("departed", departed::remove_leftovers(host()).boxed()),
        ("folding", folding::fold_shares(host()).boxed()),
        ("disputes", disputes::remove_needless(host()).boxed()),
        ("name", departed::free_own_name(host()).boxed()),
        ("namesakes", namesakes::replace_namesakes(host()).boxed()),
        ("announcement", announcing::announce_again(host(), parts.announce).boxed()),
    ]
}

/// Frees the expired entries of the cache. An expired entry is never returned, so this task only decides when its
/// memory is freed.
async fn sweep_cache<H: UpkeepHost>(cache: Cache<H>) {
    const EVERY: Duration = Duration::from_secs(2);
    let host = &cache.host;
    loop {
        waiting::tick(host, EVERY).await;
        // Finding the rank visits the members. Only copies need it.
        let turn = if waiting::has_documents(host, &[crate::cache::COLLECTION]) {
            host.read_replica(sweep::stagger_rank)
        } else {
            0
        };
        if let Err(error) = cache.remove_expired(2 * EVERY * turn as u32) {
            tracing::debug!(%error, "expired copies of the cache stay for now");
        }
    }
}

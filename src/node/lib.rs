//! A node. It drives one [`Replica`](folkmoot_core::engine::Replica) with a real clock, disk and network. Programs use
//! the replica through a [`Node`].
//!
//! Start with [`builder`], which starts a node, and [`handle`], which defines [`Node`]. The other files add methods
//! to it.
//!
//! | topic | files |
//! |---|---|
//! | starting | [`builder`], [`settings`], [`open`] |
//! | running | `driver` (outputs of the replica), `disk`, `shared` (the lock), `signatures`, `front_thread` |
//! | failures | `supervisor` (panics), `watchdog` (a disk that hangs or is full) |
//! | reading | [`read`], [`find`], [`collection`] (Rust values), [`SessionToken`] |
//! | watching | [`watch`], [`filtered`], `watchers` (which watch a change wakes) |
//! | writing | [`write`](mod@write), `plan` and `patch`, [`drafting`] (large writes), [`idempotency`], [`schemas`] |
//! | deleting old documents | `expiry`, `sweep` |
//! | conflicts | [`conflicts`], [`advisor`], [`audit`] |
//! | the quorum | [`ballots`], [`lock`], [`decide`], `workflows` |
//! | built-in collections | [`vms`], [`tasks`], [`workers`], [`host`], [`capacity`], [`agents`], [`knowledge`] |
//! | protecting them | `reserved` |
//! | messages | [`messages`] |
//! | health checks | [`services`] |
//! | memory | `huge_pages` |
//! | history | `archive` (its thread), [`past`] (`get --at`, `diff`, `restore`) |
//! | backups | [`checkpoints`], `disaster` (`run --restore`), [`import`], `parts` (large documents) |
//! | members | [`membership`], `leave`, `second_cluster`, [`replicas`], [`keys`] (the cluster key) |
//! | clients | [`access`] (their tokens) |
//! | monitoring | [`status`], [`figures`], [`alerts`] |
//!
//! The replica has one lock. A write holds it for about a microsecond, and reads share it. No thread waits for a disk,
//! a peer or a client while it holds the lock.

pub mod cluster;
pub mod data;
pub mod fleet;
pub mod net;
pub mod recovery;
pub mod runtime;
pub mod store;

pub use cluster::access::{AccessTokens, TokenRefusal, TokensError};
pub use cluster::decide::{DecideError, Decided, Decision, Take};
pub use cluster::keys::{JoinString, JoinStringError, KeysError, LISTEN_FOR_OTHER_HOSTS, Rotate, has_remote_peers};
pub use cluster::leave::LeaveError;
pub use cluster::lock::{Grant, Lock, LockError, LockGuard, LockStatus, Lost};
pub use cluster::membership::{EvictError, RecoverError};
pub use cluster::replicas::{FenceError, Replicas};
pub use data::advisor::AdvisorError;
pub use data::collection::{Collection, CollectionError};
pub use data::conflicts::{ConflictFilter, DataSources, PartitionError, Resolution, ResolveError, Resolved};
pub use data::filtered::{FilterEvent, FilterEvents};
pub use data::find::{FindError, Query};
pub use data::idempotency::{IdempotencyError, IdempotencyKey, KeyRetention};
pub use data::read::{Behind, Read, Shown};
pub use data::watch::{Change, ConflictNote, ParsePositionError, Position, WatchError, WatchEvent};
pub use data::write::{
    DocumentWrite, Durability, IfMatch, Missing, ParseDurabilityError, Receipt, WriteBody, WriteError,
};
pub use fleet::agents::{Agents, AgentsError};
pub use fleet::cache::Cache;
pub use fleet::capacity::{Capacities, EscrowError, Reclaimed, Released};
pub use fleet::knowledge::{Added, KnowledgeError};
pub use fleet::messages::{InboxEvent, Messages, MessagesError, Sent};
pub use fleet::services::{CheckSettings, CheckTarget, NamedCommand, Services, ServicesError};
pub use fleet::tasks::{Claim, Depth, Queue, Renewed, Tasks, TasksError};
pub use fleet::vms::{VmRun, VmStop, Vms, VmsError};
pub use fleet::workers::{WorkerFilter, Workers, WorkersError};
pub use folkmoot_core::engine::schemas::Origin as SchemaOrigin;
pub use folkmoot_core::engine::session::{Dropped, ParseTokenError, SessionToken};
pub use folkmoot_fleet::write::{Broken, DefinitionError, Reserved};
pub use recovery::audit::AuditError;
pub use recovery::checkpoints::{Checkpoints, CheckpointsError};
pub use recovery::disaster::was_restored;
pub use recovery::import::ImportError;
pub use recovery::past::{Moment, PastError};
pub use runtime::alerts::{AlertSettings, AlertSettingsError, Alerts};
pub use runtime::builder::Builder;
pub use runtime::driver::FREE_BYTES_MIN;
pub use runtime::figures::{Figure, FigureKind};
pub use runtime::handle::{Node, StorageTrouble};
pub use runtime::settings::{Join, Ready, RunError};
pub use runtime::status::Partitions;

//! Layer 8: a node. It drives one [`Replica`](crate::engine::Replica) with a real clock, disk and network. Programs use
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

pub mod access;
pub mod advisor;
pub mod agents;
pub mod alerts;
mod archive;
pub mod audit;
pub mod ballots;
pub(crate) mod boot_clock;
pub mod builder;
pub mod cache;
pub mod capacity;
pub mod checkpoints;
pub mod collection;
pub mod conflicts;
pub mod decide;
mod disaster;
mod disk;
pub mod drafting;
mod driver;
mod expiry;
pub mod figures;
pub mod filtered;
pub mod find;
pub(crate) mod front_thread;
pub mod handle;
pub mod host;
pub(crate) mod huge_pages;
pub mod idempotency;
pub mod import;
pub mod keys;
pub mod knowledge;
mod lag;
mod leave;
pub mod lock;
pub mod membership;
pub mod messages;
mod namesakes;
pub mod open;
mod parts;
pub mod past;
mod patch;
mod plan;
pub mod read;
pub mod replicas;
mod reserved;
pub mod schemas;
mod second_cluster;
pub mod services;
pub mod settings;
mod shared;
mod signatures;
pub mod status;
pub(crate) mod supervisor;
mod sweep;
pub mod tasks;
pub mod vms;
pub mod watch;
mod watchdog;
mod watchers;
pub mod workers;
mod workflows;
pub mod write;

pub use crate::engine::session::{Dropped, ParseTokenError, SessionToken};
pub use access::{AccessTokens, TokenRefusal, TokensError};
pub use advisor::AdvisorError;
pub use agents::{Agents, AgentsError};
pub use alerts::{AlertSettings, AlertSettingsError, Alerts};
pub use audit::AuditError;
pub use builder::Builder;
pub use cache::Cache;
pub use capacity::{Capacities, EscrowError, Reclaimed, Released};
pub use checkpoints::{Checkpoints, CheckpointsError};
pub use collection::{Collection, CollectionError};
pub use conflicts::{ConflictFilter, DataSources, PartitionError, Resolution, ResolveError, Resolved};
pub use decide::{DecideError, Decided, Decision, Take};
pub(crate) use disaster::was_restored;
pub(crate) use driver::FREE_BYTES_MIN;
pub use figures::{Figure, FigureKind};
pub use filtered::{FilterEvent, FilterEvents};
pub use find::{FindError, Query};
pub use handle::{Node, StorageTrouble};
pub use idempotency::{IdempotencyError, IdempotencyKey, KeyRetention};
pub use import::ImportError;
pub use keys::{JoinString, JoinStringError, KeysError, Rotate};
pub(crate) use keys::{LISTEN_FOR_OTHER_HOSTS, has_remote_peers};
pub use knowledge::{Added, KnowledgeError};
pub use leave::LeaveError;
pub use lock::{Grant, Lock, LockError, LockGuard, LockStatus, Lost};
pub use membership::{EvictError, RecoverError};
pub use messages::{InboxEvent, Messages, MessagesError, Sent};
pub use past::{Moment, PastError};
pub use read::{Behind, Read, Shown};
pub use replicas::{FenceError, Replicas};
pub use services::{CheckSettings, CheckTarget, NamedCommand, Services, ServicesError};
pub use settings::{Join, NodeSettings, Ready, RunError};
pub use status::Partitions;
pub use tasks::{Claim, Depth, Queue, Renewed, Tasks, TasksError};
pub use vms::{VmRun, VmStop, Vms, VmsError};
pub use watch::{Change, ConflictNote, ParsePositionError, Position, WatchError, WatchEvent};
pub use workers::{WorkerFilter, Workers, WorkersError};
pub use write::{DocumentWrite, Durability, IfMatch, Missing, ParseDurabilityError, Receipt, WriteBody, WriteError};

pub use crate::domain::write::{Broken, DefinitionError, Reserved};
pub use crate::engine::schemas::Origin as SchemaOrigin;

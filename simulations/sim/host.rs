//! A simulated host. It has a disk and a clock, and it can run the process of one node. The clock may be wrong.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::{Input, Now, Replica};

use super::disk::Disk;
use super::fault::Attack;
use super::flows::{Notes, SimHost};
use super::keys::SimKeys;
use super::names::node_name;
use super::oracle::removal::RemovedEntries;
use super::oracle::state::Shadow;
use super::oracle::timers::Thaw;
use super::oracle::views::WatchedCopy;
use super::stops::OrderlyStop;

/// The wall-clock time at which every simulation begins: 2023-11-14, in ms since 1970.
pub const EPOCH_MS: u64 = 1_700_000_000_000;

/// The wall clock of a host.
#[derive(Clone, Copy, Debug, Default)]
pub struct WallClock {
    pub offset_ms: i64,
    /// Set once the clock was set back. Earlier time stamps can then lie ahead of the clock.
    pub went_back: bool,
    /// The time that has passed at this host beyond the time of the simulation, in µs. It moves both clocks.
    pub skipped_us: u64,
}

impl WallClock {
    pub fn shift(&mut self, ms: i64) {
        self.offset_ms += ms;
        self.went_back |= ms < 0;
    }

    pub fn now(self, at_us: u64) -> Now {
        let at_us = at_us + self.skipped_us;
        let wall_ms = (EPOCH_MS + at_us / 1_000).saturating_add_signed(self.offset_ms);
        // Start at 1 s instead of 0, because code could interpret 0 as "never".
        Now { wall_ms, mono_us: at_us + 1_000_000 }
    }
}

#[derive(Debug)]
pub struct Host {
    pub node: NodeId,
    pub name: String,
    pub keys: Arc<SimKeys>,
    pub disk: Disk,
    pub notes: Notes,
    pub clock: WallClock,
    /// Goes up at each start and stop, so that an event for an earlier process is not delivered to a later one.
    pub generation: u64,
    pub process: Option<Process>,
    /// Set from the beginning of an orderly stop until the next start.
    pub stop: Option<OrderlyStop>,
    pub paused: bool,
    /// Inputs that arrived during a pause.
    pub waiting: Vec<Input>,
    pub attack: Option<Attack>,
    pub fork: Option<Fork>,
    /// The node speaks the next version of the wire protocol.
    pub speaks_next: bool,
    /// The node has the previous feature level.
    pub is_behind: bool,
    /// The host is gone, and never starts again.
    pub has_vanished: bool,
    /// The node must be running at the end.
    pub stays: bool,
    /// The index of the original host, if this host was started from a copy of its disk.
    pub copy_of: Option<usize>,
    pub was_rebuilt: bool,
    /// Set once the process was paused or stopped.
    pub disturbed: bool,
}

/// The second history of a member that forks. The member sends this history to some of its peers.
#[derive(Debug, Default)]
pub struct Fork {
    /// The seq and the hash of the last batch in this history.
    pub seq: u64,
    pub head: [u8; 32],
    /// The first seq and the encoded message of the last batch.
    pub last: Option<(u64, Arc<[u8]>)>,
}

/// The replica of a process. A workflow borrows the replica during each poll.
#[derive(Debug)]
pub struct Lent(Option<Box<Replica>>);

impl Lent {
    pub fn new(replica: Replica) -> Self {
        Self(Some(Box::new(replica)))
    }

    pub fn take(&mut self) -> Option<Box<Replica>> {
        self.0.take()
    }

    pub fn give_back(&mut self, replica: Box<Replica>) {
        self.0 = Some(replica);
    }
}

impl Deref for Lent {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        self.0.as_deref().expect("nobody else looks at a replica while a workflow has it")
    }
}

impl DerefMut for Lent {
    fn deref_mut(&mut self) -> &mut Replica {
        self.0.as_deref_mut().expect("nobody else changes a replica while a workflow has it")
    }
}

#[derive(Debug)]
pub struct Process {
    pub replica: Lent,
    pub started_us: u64,
    /// The process as its workflows see it.
    pub sim_host: SimHost,
    /// The next planned wake-up of its workflows, µs.
    pub wakes_us: u64,
    pub history: Option<super::history::ProcessArchive>,
    pub shadow: Shadow,
    /// Set at the end of a long pause.
    pub thaw: Option<Thaw>,
    pub removed_entries: RemovedEntries,
    pub watched: WatchedCopy,
    pub index_scan: super::oracle::indexes::Scan,
    /// The time of the tick that was requested last, µs. Earlier requests are ignored.
    pub tick_us: u64,
    /// Transactions that have not yet reached the requested durability.
    pub waiting: Vec<Waiting>,
}

/// A client's transaction that was not yet acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Waiting {
    pub seq: u64,
    /// The number of disks that must store the transaction.
    pub disks: usize,
}

impl Host {
    pub fn new(index: usize, node: NodeId) -> Self {
        Self {
            node,
            name: node_name(index),
            keys: Arc::new(SimKeys(node)),
            disk: Disk::default(),
            notes: Notes::default(),
            clock: WallClock::default(),
            generation: 0,
            process: None,
            stop: None,
            paused: false,
            waiting: Vec::new(),
            attack: None,
            fork: None,
            speaks_next: false,
            is_behind: false,
            has_vanished: false,
            stays: true,
            copy_of: None,
            was_rebuilt: false,
            disturbed: false,
        }
    }

    /// True if its process runs and is not paused.
    pub fn is_up(&self) -> bool {
        self.process.is_some() && !self.paused
    }

    /// The sender of the catch-up that the node is joining.
    pub fn joins_from(&self) -> Option<NodeId> {
        let replica = self.replica().filter(|replica| replica.state().join_stage().is_some())?;
        replica.sync().puller().current().map(|(peer, _)| peer)
    }

    pub fn replica(&self) -> Option<&Replica> {
        self.process.as_ref().map(|process| &*process.replica)
    }
}

//! Probes count events that should happen in some runs. If an event is missing from all runs, the simulation does not
//! test this case.

use std::collections::{BTreeMap, BTreeSet};

use crate::exemption::Exemption;

macro_rules! probes {
    ($($variant:ident, $name:literal;)*) => {
        /// A rare situation that the simulation is meant to reach.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Probe { $(#[doc = $name] $variant,)* }

        impl Probe {
            /// All variants, in the order of their declaration.
            pub const ALL: &[Probe] = &[$(Probe::$variant,)*];

            /// Describes the situation.
            pub fn name(self) -> &'static str {
                match self { $(Probe::$variant => $name,)* }
            }
        }
    };
}

probes! {
    LinkBroke, "a link breaks while a message is on its way";
    LinkReplaced, "a new link replaces one that is still open";
    SessionBroke, "a catch-up breaks off before its end";
    CellsReused, "a catch-up reuses the cells of one that broke off";
    StoppedInJoin, "a node stops between two slices of a catch-up";
    CutInJoin, "a node loses the link to the sender between two slices of a catch-up";
    FencedInJoin, "a node hears of a fence between two slices of a catch-up";
    WroteInJoin, "a write of a node becomes durable between two slices of a catch-up";
    DecidedInJoin, "a node gets the answer of a quorum between two slices of a catch-up";
    DataOvertaken, "a control message overtakes data that waits for a link";
    FullPath, "a catch-up covers the whole state, not only the latest writes";
    BatchParked, "a batch waits for an earlier one";
    BatchDropped, "a batch is dropped because too many are waiting";
    BatchDuplicate, "a batch arrives twice";
    WindowClosed, "a slow peer gets no more batches and must catch up later";
    CrashInFlight, "power fails during a write to the disk";
    InFlightKept, "power fails during a write to the disk, but the disk has the write";
    CrashInFlush, "power fails during a flush to the store";
    TornRecord, "a node ignores a torn record at the end of a log file";
    LogDamaged, "a node starts with a damaged log";
    PastIncomplete, "a node says that an answer about the past is incomplete";
    PastFinal, "a node says that a past time is final";
    HistoryExpired, "the retention deletes old history";
    StoreDamaged, "a node starts with a damaged store";
    Rebuilt, "a node sets its store aside and copies the state of its peers";
    Salvaged, "a node recovers its own batches from the store that it set aside";
    RolledBack, "a node learns that its disk lacks some of its writes";
    SetBack, "a voter learns that its disk was set back to an earlier state";
    Cloned, "a node detects another process with its identity";
    Forked, "a node detects two different batches with the same sequence number";
    Forged, "a node detects a batch with a wrong signature";
    Diverged, "a node detects a peer with the same clock but another state";
    MendedByMajority, "a divergence is repaired with the state of the majority";
    MendedByUnion, "a divergence is repaired by keeping the entries of both nodes";
    RelayLost, "a link between two nodes behind NAT loses its relay";
    Relayed, "a node passes on a batch of another node";
    Compared, "two nodes find out in which entries they differ";
    Checked, "a node compares its state with a peer to detect errors";
    Skewed, "a node detects a timestamp from the future";
    ClockBehind, "a node continues to write after its clock was set back";
    StorageFailed, "a disk fails";
    StoreRewritten, "a new store takes the place of a failed write";
    StorageRecovered, "a failed disk works again";
    FloorRaised, "a node deletes old tombstones";
    FloorForced, "a node deletes tombstones early because there are too many";
    Siblings, "a client reads a field that has siblings";
    Partitioned, "a node reports that it cannot reach some members";
    AckUnknown, "a client never learns if its write was stored";
    SessionWaits, "a node does not answer because it is behind the client's session";
    SessionMoved, "a client continues its session at another node";
    SessionDroppedReads, "a full session token drops writes that its client has read";
    SessionDroppedWrites, "a full session token drops old writes of its client";
    MalformedPeer, "a node refuses a peer and closes the link";
    LinkHalfOpen, "a node sends on a link that the other end has closed";
    Left, "a member leaves the cluster permanently";
    Conflict, "a conflict is detected";
    ConflictEnded, "a conflict ends";
    ConflictAcross, "a conflict involves several documents";
    ConflictWaits, "a conflict waits for a person or for voters";
    Escalated, "a conflict waits for too long and is escalated";
    ConflictTurned, "the status, the value or the resolver of a conflict changes";
    ByAdvisor, "the advisor settles a conflict";
    ByPolicy, "a policy chooses the resolver of a conflict";
    SettledByPerson, "a person settles a conflict";
    Reopened, "a person reopens a settled conflict";
    BaseUnknown, "the base of a merge is unknown";
    NoBase, "siblings have no base, because they were created independently";
    BaseOfThree, "three or more siblings have one base";
    ChangesSummed, "a merge adds up the changes of a number";
    ChangesMerged, "a merge combines changes of different keys";
    PartitionReported, "the report about a planned partition is checked";
    HeadSigned, "a node publishes the signed head of its audit";
    AuditProven, "the audit on a disk matches its signed heads";
    VotersChanged, "the set of voters changes";
    VoteHandedOver, "a voter that stops hands over its vote";
    StoppedVoterReplaced, "the others replace a voter that has stopped in good order";
    KilledInHandover, "a process dies while a voter that stops is being replaced";
    Decided, "the voters answer a request about a lock";
    NoQuorum, "a request is refused because there is no quorum";
    Undecided, "the outcome of a request to the voters stays unknown";
    LockTaken, "a client gets a lock that was held before";
    LockWaits, "a client waits in the queue of a lock";
    LockHandedOn, "a lock passes to the next client in its queue";
    LockLost, "a client learns that it no longer holds a lock";
    StaleTokenRefused, "a resource refuses a write with an old lock token";
    SettledByVote, "the voters settle a conflict";
    FieldDecided, "the voters answer a request about a field";
    TestFailed, "a decision is refused because the field has another value than expected";
    GuardedByAnother, "a decision is refused because another client holds the document's lock";
    StaleTokenDecidesNothing, "a decision is refused because its lock token is old";
    TaskClaimed, "a worker claims a task";
    TaskClaimedWithReport, "a worker gets its next task with the answer to a report";
    TaskClaimRepeated, "a repeated report gets the task that its first try has claimed";
    TaskFollowed, "a worker claims a task that has prerequisites";
    TaskLapsed, "a task is taken back after the lease of its worker ran out";
    TaskLost, "a worker writes for a task that another worker has claimed since";
    TaskDone, "a task is completed";
    TaskFailed, "a task fails after its last attempt";
    TaskCancelled, "a task is cancelled";
    TaskClaimedOffline, "a node hands out a task without a quorum";
    TaskRenewedOffline, "a node renews the lease of a task without a quorum";
    TaskLeasedAfterHeal, "an attempt that went on without a quorum gets a lease from the voters";
    TaskIdReused, "a client creates a task with the id of another one";
    PlacedBesideTasks, "a VM gets room on a host that runs tasks";
    ReportSaved, "a node saves the report of a worker without a quorum";
    LateSuccessCounted, "a success counts although its worker had lost the lease";
    SuccessOverruled, "a success is listed, but is not the result of its task";
    InputLost, "an attempt has used a provisional result that has lost";
    Placed, "a thing is placed on a worker";
    RightGranted, "a quorum grants a replica the right to use capacity of a worker";
    RightGivenBack, "a replica gives back capacity that it does not use";
    NoRoom, "a placement is refused because the worker has no capacity left";
    RightReclaimed, "a quorum reclaims the capacity of a lost replica";
    PlacementSettled, "a reclaim keeps the things that a lost replica had placed";
    PlacementVoid, "a placement is void because its replica has no right";
    CacheWaited, "a caller gets the value that another caller was computing";
    CacheLeaseTakenOver, "a caller takes over a computation whose lease ran out";
    CacheFillInvalidated, "a value is dropped because an invalidation arrived during its computation";
    CacheEvicted, "a cache evicts its least recently used entry";
    CacheCopyRead, "a cache returns the copy of a replicated entry";
    CacheCopyDeleted, "a node deletes an expired copy";
    MetricStale, "a worker gets no work because its metric is stale";
    AssignedByMetric, "a burst of work is spread over several workers by a metric";
    Fenced, "a node learns that a replica is fenced";
    KeptAside, "a node quarantines a batch of a fenced replica";
    Released, "a client releases a fenced replica";
    Discarded, "the quarantined writes of a replica are discarded";
    FencedWriteRefused, "a fenced node refuses a write";
    VmRuns, "a host starts a VM";
    VmRenewed, "a host renews the lease of its VM";
    VmStopped, "a host stops a VM";
    VmTakenOver, "a host takes over a VM that its last host did not release";
    VmOutlivedLease, "a VM with manual failover runs on after its lease has ended";
    VmBecameAuto, "a supervisor learns that manual failover ends";
    VmLapsed, "a VM is freed after the lease of its host ran out";
    VmWriteRefused, "a disk refuses a write of a VM with an old token";
    VmMigrated, "a VM starts at the target of its migration";
    MergeJudged, "the reference model judges a document that had concurrent writes";
    MessageReceived, "a receiver acknowledges a message";
    MessageRepeated, "a node recognises a repeated message by its id";
    MessageCopied, "a node writes a repeated message again, because it lacks the first copy";
    MessageRefused, "the full mailbox of one receiver refuses a message";
    MessageDropped, "a full mailbox drops a message, and tells the sender";
    DropNoticed, "a receiver learns that a full mailbox dropped messages";
    MessageExpired, "a node removes expired messages";
    SenderMoved, "a sender continues at another node";
    ReceiverRestarted, "a receiver loses its position, and continues after its stored acknowledgement";
    RepeatRecognised, "a node recognises the repeat of a numbered write";
    RepeatExpired, "a node refuses a write, because the id of its client has expired";
    RepeatOvertaken, "a node refuses a write that arrives after a later write of its client";
    RepeatWaits, "a restarted node delays a repeat until it has heard from all members";
    RepeatAfterRestart, "a restarted node applies a write that no member has";
    Evicted, "a quorum evicts a lost member";
    EvictionRefused, "an eviction is refused because there is no quorum";
    MemberForgotten, "a voter forgets an ephemeral member";
    ForgottenReturned, "a forgotten node is refused, and begins again as a new member";
    SharesFolded, "the counter shares of forgotten members or ended starts are folded";
    MemberExpired, "a voter lets an absent member expire";
    CameBack, "an evicted member returns and announces itself";
    ServiceShown, "a node shows the result of the owner's check of a service in time";
    ServiceTakenOver, "a node shows the result of a standby's check of a service in time";
    ServiceStale, "a node shows a service that nobody can check as stale";
    ServiceRestarted, "a recovery command repairs a service";
    FailureUnconfirmed, "a node does not count a failed check, because its network may be the cause";
    BreakerOpened, "the circuit breaker of a service opens";
    BreakerReopened, "a half-open circuit breaker opens again";
    BreakerClosed, "the circuit breaker of a service closes";
    InstanceTakenOut, "a node shows a failing instance as unavailable in time";
    InstanceReturned, "a node shows an instance that has recovered as available in time";
    InstanceRestarted, "a recovery command repairs an instance";
    IndexScanned, "an index is compared with a full scan";
    IndexDeclared, "an index that a schema declares is compared with a full scan";
    IndexBehind, "an index is behind, and searches cannot use it";
    Overruled, "the ledger contains an overruled value";
    Written, "a client writes a document";
    ClientAtNonVoter, "a client uses a member that does not vote";
    ClientAtEphemeral, "a client uses an ephemeral member";
    ClientAtPreviousLevel, "a client uses a member with the previous feature level";
    Restarted, "a node starts again";
    Resumed, "a paused node continues";
    CacheAsked, "a client uses the cache";
    WorkerChanged, "a client changes a worker";
    DocumentExpired, "a document expires after its time to live";
    ExpiredFreed, "an expired document is freed";
    LostEditFreed, "an edit that has lost against a deletion is freed";
    RemovedSharesFreed, "the record of removed increments is freed";
    KeyForgotten, "an old idempotency key is deleted";
    DeletionDecided, "the voters end their decisions about a task or VM that a client deletes";
    TaskDeleted, "a finished task is deleted after its retention";
    SilentWorkerRemoved, "an automatic worker is removed after a long silence";
    DepartedRemoved, "what a former member has left behind is removed";
    RecordDeleted, "a partition report or the note of a conflict is deleted after its retention";
    KnowledgeChanged, "a client changes a statement, or a decision about two";
    DisputeDeleted, "a needless conflict between two statements is deleted";
    ReplacementWithdrawn, "a replacement is deleted after its decision was taken back";
    VectorDeleted, "the vector of a deleted observation is deleted";
    LockedWriteConfirmed, "the voters confirm a write under a lock";
    LateWriteFenced, "a node refuses the write of a holder that has lost its lock";
    LateWriteUnconfirmed, "a node applies the write of a holder that has lost its lock, and the voters refuse it";
    GrantRefused, "a node makes no grant, because it lacks confirmed writes";
    LockedReadRefused, "a node refuses a read under a lock, because it lacks confirmed writes";
    LockFenceDeleted, "the fence of a lock is deleted";
    NothingLeft, "a run ends with nothing left over";
}

/// The features whose meetings are counted, each with the probes that show it at work. Two features *meet* in a run if
/// both are at work within the same [`MEETING_US`], before the faults have ended.
pub const FEATURES: [(&str, &[Probe]); 29] = {
    use Probe::*;
    [
        ("documents", &[Written]),
        ("merges", &[MergeJudged]),
        ("conflicts", &[Conflict]),
        ("time to live", &[DocumentExpired]),
        ("idempotency", &[KeyForgotten, RepeatRecognised]),
        ("locks", &[Decided]),
        ("quorum fields", &[FieldDecided]),
        ("tasks", &[TaskClaimed, TaskLapsed, TaskDeleted]),
        ("VMs", &[VmRuns, VmRenewed]),
        ("capacity", &[Placed]),
        ("workers", &[WorkerChanged, AssignedByMetric]),
        ("messages", &[MessageReceived]),
        ("cache", &[CacheAsked]),
        ("knowledge", &[KnowledgeChanged]),
        ("services", &[ServiceShown, BreakerOpened, BreakerClosed]),
        ("instances", &[InstanceTakenOut, InstanceReturned, InstanceRestarted]),
        ("non-voter", &[ClientAtNonVoter]),
        ("ephemeral", &[ClientAtEphemeral]),
        ("previous level", &[ClientAtPreviousLevel]),
        ("partition", &[Partitioned]),
        ("restart", &[Restarted]),
        ("pause", &[Resumed]),
        ("failing disk", &[StorageFailed]),
        ("wrong clock", &[Skewed, ClockBehind]),
        ("expiry", &[MemberExpired]),
        ("return", &[CameBack]),
        ("eviction", &[Evicted]),
        ("new voters", &[VotersChanged]),
        ("clean-up", &[ExpiredFreed, LostEditFreed, RemovedSharesFreed, DepartedRemoved]),
    ]
};

/// See [`FEATURES`].
pub const MEETING_US: u64 = 5_000_000;

/// How often each event happened, and how often each [`Exemption`] was used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probes {
    counts: BTreeMap<Probe, u64>,
    exemptions: BTreeMap<Exemption, u64>,
    /// For two positions in [`FEATURES`], the higher one first: the number of runs in which they met.
    meetings: BTreeMap<(usize, usize), u64>,
    /// The number of the present interval of [`MEETING_US`], and the probes that were reached in it.
    interval: (u64, BTreeSet<Probe>),
    has_stopped: bool,
}

impl Probes {
    /// Counts one occurrence.
    pub fn reached(&mut self, probe: Probe) {
        *self.counts.entry(probe).or_default() += 1;
        self.interval.1.insert(probe);
    }

    pub(super) fn set_time(&mut self, now_us: u64) {
        if now_us / MEETING_US != self.interval.0 && !self.has_stopped {
            let (_, reached) = std::mem::replace(&mut self.interval, (now_us / MEETING_US, BTreeSet::new()));
            let at_work = (0..FEATURES.len()).filter(|at| FEATURES[*at].1.iter().any(|probe| reached.contains(probe)));
            let pairs = at_work.clone().flat_map(|a| at_work.clone().take_while(move |b| *b < a).map(move |b| (a, b)));
            self.meetings.extend(pairs.map(|pair| (pair, 1)));
        }
    }

    pub(super) fn stop_counting_meetings(&mut self) {
        self.set_time(u64::MAX);
        self.has_stopped = true;
    }

    /// For each of the [`FEATURES`], the number of runs in which it met each earlier one.
    pub fn meetings(&self) -> Vec<Vec<u64>> {
        let runs = |pair| self.meetings.get(&pair).copied().unwrap_or_default();
        (0..FEATURES.len()).map(|a| (0..a).map(|b| runs((a, b))).collect()).collect()
    }

    /// Counts one occurrence if `holds` is true.
    pub fn reached_if(&mut self, probe: Probe, holds: bool) {
        if holds {
            self.reached(probe);
        }
    }

    /// How often the situation occurred.
    pub fn count(&self, probe: Probe) -> u64 {
        self.counts.get(&probe).copied().unwrap_or(0)
    }

    /// Counts one use of an exemption if it `applies`, and returns `applies`. Where you can, call this only after the
    /// plain check has failed, so that the count tells how often the exemption has mattered.
    pub fn exempt_if(&mut self, exemption: Exemption, applies: bool) -> bool {
        if applies {
            self.exempt(exemption);
        }
        applies
    }

    /// Counts one use of an exemption.
    pub fn exempt(&mut self, exemption: Exemption) {
        *self.exemptions.entry(exemption).or_default() += 1;
    }

    /// How often the exemption was used.
    pub fn uses(&self, exemption: Exemption) -> u64 {
        self.exemptions.get(&exemption).copied().unwrap_or(0)
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Probes) {
        for (probe, count) in &other.counts {
            *self.counts.entry(*probe).or_default() += count;
        }
        for (exemption, uses) in &other.exemptions {
            *self.exemptions.entry(*exemption).or_default() += uses;
        }
        for (pair, runs) in &other.meetings {
            *self.meetings.entry(*pair).or_default() += runs;
        }
    }

    /// The situations that never occurred.
    pub fn missed(&self) -> Vec<Probe> {
        Probe::ALL.iter().copied().filter(|probe| self.count(*probe) == 0).collect()
    }
}

//! Hooks that let the simulator plant a bug on purpose, or run rare code paths more often.
//!
//! A planted bug is called a *mutant*. It shows whether the tests would notice such a bug. The hooks work only with
//! debug assertions, so that one build runs every mutant. In a release build, the compiler removes them. A cargo
//! feature would not be safe: any crate of a build could turn it on for all others.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// True if this build can plant bugs.
pub const ENABLED: bool = cfg!(debug_assertions);

/// Lets tests plant a bug, or make rare paths frequent.
#[derive(Clone, Debug, Default)]
pub struct Hooks {
    mutant: Option<Mutant>,
    rare: u8,
    rng: RarePathRng,
    indexes: &'static [(&'static str, &'static [&'static str])],
    levels_behind: u64,
}

/// The state of the random generator that decides when [`Hooks::takes_rare_path`] takes a rare path. It is atomic only
/// so that it can advance behind a shared reference, because the parts of the engine cannot change their settings.
#[derive(Debug, Default)]
struct RarePathRng(AtomicU64);

impl Clone for RarePathRng {
    fn clone(&self) -> Self {
        Self(AtomicU64::new(self.0.load(Relaxed)))
    }
}

impl Hooks {
    /// Some code paths are always allowed but rarely needed. `rare / 256` is the probability of taking such a path. If
    /// `rare` is 0, the path is taken only when it is needed.
    pub fn new(mutant: Option<Mutant>, rare: u8, seed: u64) -> Self {
        Self { mutant, rare, rng: RarePathRng(AtomicU64::new(seed)), ..Self::default() }
    }

    /// Gives indexes to collections whose schemas declare none. This hook also works in a release build.
    pub fn with_indexes(self, indexes: &'static [(&'static str, &'static [&'static str])]) -> Self {
        Self { indexes, ..self }
    }

    /// Lowers the feature level of a replica, so that it treats the gate as an older version does. This hook also works
    /// in a release build.
    pub fn with_levels_behind(self, levels_behind: u64) -> Self {
        Self { levels_behind, ..self }
    }

    pub(super) fn levels_behind(&self) -> u64 {
        self.levels_behind
    }

    /// The collections that get indexes from this hook.
    pub(super) fn indexed<'a>(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.indexes.iter().map(|(collection, _)| *collection)
    }

    /// The indexed fields of a collection. They depend on the schema, so that a new schema adds or drops an index.
    pub(super) fn indexes(&self, collection: &str, schema_hash: u64) -> &'static [&'static str] {
        let fields = self.indexes.iter().find(|(name, _)| *name == collection).map_or(&[][..], |(_, fields)| *fields);
        &fields[..fields.len().saturating_sub(schema_hash as usize % 2)]
    }

    /// True if this bug is active. Always false without debug assertions.
    #[inline(always)]
    pub fn planted(&self, mutant: Mutant) -> bool {
        ENABLED && self.mutant == Some(mutant)
    }

    /// True if a test wants the rare path to be taken this time.
    #[inline(always)]
    pub fn takes_rare_path(&self) -> bool {
        if !ENABLED || self.rare == 0 {
            return false;
        }
        // A multiplier of Steele and Vigna for 64-bit congruential generators; the upper bits are good enough here.
        let next = self.rng.0.load(Relaxed).wrapping_mul(0xd134_2543_de82_ef95).wrapping_add(1);
        self.rng.0.store(next, Relaxed);
        ((next >> 56) as u8) < self.rare
    }
}

macro_rules! mutants {
    ($($variant:ident, $name:literal, $what:literal;)*) => {
        /// A bug that a test can plant. The faulty code is guarded by `if hooks.planted(Mutant::…)`.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Mutant { $(#[doc = $what] $variant,)* }

        impl Mutant {
            /// All variants, in the order of their declaration.
            pub const ALL: &[Mutant] = &[$(Mutant::$variant,)*];

            /// The spelling on the command line.
            pub fn name(self) -> &'static str {
                match self { $(Mutant::$variant => $name,)* }
            }

            /// The effect of the bug.
            pub fn what(self) -> &'static str {
                match self { $(Mutant::$variant => $what,)* }
            }

            /// The inverse of [`Self::name`].
            pub fn named(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|mutant| mutant.name() == name)
            }
        }
    };
}

mutants! {
    NoCausalWait, "no-causal-wait", "R1: a batch is applied although a dot that it needs is not in the clock";
    FrontierNotSent, "frontier-not-sent", "R1: a batch lists no dependencies";
    FrontierTruncated, "frontier-truncated", "R1: a batch with too many dependencies lists only some";
    JoinSkipsFrontier, "join-skips-frontier", "R1: the next batch does not depend on what a catch-up has brought";
    AppliedOnTimeout, "applied-on-timeout", "R1: a batch that has waited for long is applied without its dependencies";
    SkipGap, "skip-gap", "R1: a batch is applied although an earlier one of its replica is missing";
    PagesBeforeClock, "pages-before-clock", "R2: each chunk is joined when it arrives, before the clock is merged";
    HalfJoinedServed, "half-joined-served", "R2: a node serves a catch-up between two slices of its own";
    HalfJoinedFlushed, "half-joined-flushed", "R2: a node flushes its pages between two slices of a catch-up";
    RewriteLosesVotes, "rewrite-loses-votes", "a store that is written again from memory lacks the earlier votes";
    FailedCommitSkipped, "failed-commit-skipped", "the log goes on behind a record that a rewrite has given up";
    ClockNotOfSnapshot, "clock-not-of-snapshot", "R2: a catch-up takes the sender's latest clock, not the snapshot's";
    KeptByName, "kept-by-name", "R2: a catch-up reuses the cell of an earlier session although it has changed since";
    SurplusKept, "surplus-kept", "R2: a catch-up reuses cells that the new snapshot does not have";
    ProgressDropped, "progress-dropped", "a catch-up that breaks off begins again with nothing";
    ControlWaits, "control-waits", "votes and heartbeats wait behind the data of their link";
    FloorIgnored, "floor-ignored", "R3: a peer below the collection floor is served incrementally";
    FloorStays, "floor-stays", "R3: a catch-up does not transfer the collection floor";
    IncarnationReused, "incarnation-reused", "R4: a node starts again under its last incarnation";
    ApplyResolves, "apply-resolves", "R5: applying keeps only the latest entry of a cell";
    PartialTakenForWhole, "partial-taken-for-whole", "a partial diff counts as complete: missing entries are deleted";
    ReconcileForgets, "reconcile-forgets", "a full comparison keeps removed entries that only the asking node has";
    TouchedCompared, "touched-compared", "the self-check also compares shards that changed meanwhile";
    NeverMended, "never-mended", "a divergence is reported, but not repaired";
    PrunedTooEarly, "pruned-too-early", "tombstones are pruned while a member is away, and the floor is not raised";
    DigestForgetsRemoves, "digest-forgets-removes", "the digest of the state does not change when an entry is removed";
    HearsayAcknowledged, "hearsay-acknowledged", "`replicas:N` counts sent writes, not writes reported as durable";
    NeverAskedAgain, "never-asked-again", "a batch that was not applied is forgotten and never asked for";
    LostForGood, "lost-for-good", "a member that was away for two seconds is never admitted again";
    CoversOneMore, "covers-one-more", "off by one: the dot just above the clock counts as covered";
    AckBeforeDisk, "ack-before-disk", "a write counts as durable before the disk has synced it";
    ParkedLost, "parked-lost", "a parked batch counts as applied when it is due, but its ops are lost";
    TornTransaction, "torn-transaction", "a transaction is torn over two batches";
    AppliedTwice, "applied-twice", "a batch that comes twice is applied twice";
    JoinDropsUncovered, "join-drops-uncovered", "a catch-up drops entries that the sender's clock does not cover";
    PagesNotWritten, "pages-not-written", "some flushes have the clock, but not the changed pages";
    ParkingUnbounded, "parking-unbounded", "the limit of parked batches is ignored";
    FutureFolded, "future-folded", "a stamp from the future moves the own clock";
    SignatureUnchecked, "signature-unchecked", "the signature of a batch that a third node passed on is not checked";
    ResolvedByArrival, "resolved-by-arrival", "resolvers see siblings in the order in which they arrived at this node";
    LedgerForgets, "ledger-forgets", "every second concurrent value is missing in the ledger";
    DetectedBeyondClock, "detected-beyond-clock", "conflicts are detected with parked ops, which are not in the clock";
    UnknownFieldLost, "unknown-field-lost", "an op on a field that the schema in force does not declare is dropped";
    DetectedOnce, "detected-once", "a document is checked when its conflict begins, but not again later";
    SettledOnce, "settled-once", "reads return the resolved values from before the document changed";
    StableBase, "stable-base", "the base of a merge is the last value that every member had";
    SessionCutByHash, "session-cut-by-hash", "a full session token silently drops the replicas with the highest hashes";
    OnlyOwnLossTold, "only-own-loss-told", "a node tells a session only of the writes that it has lost itself";
    LostUnasked, "lost-unasked", "a node tells a session that writes are lost, and has not asked the other members";
    AuditSkips, "audit-skips", "every fifth record of the audit is not written to the disk";
    PromiseNotSynced, "promise-not-synced", "a voter answers before its promise is on the disk";
    VoteCountedTwice, "vote-counted-twice", "the answer of one voter counts twice";
    MinorityDecides, "minority-decides", "a voter decides alone";
    VoterChangeForgotten, "voter-change-forgotten", "new voters count before they have accepted the earlier decisions";
    TokenNotChecked, "token-not-checked", "the voters accept a write without checking the token of the document's lock";
    OtherSideForgotten, "other-side-forgotten", "the report of a partition lacks the changes of the other side";
    CutForgotten, "cut-forgotten", "the report of a partition lacks one of the unreachable members";
    RightNotHeeded, "right-not-heeded", "a replica reserves more capacity than its right allows";
    GrantNotTested, "grant-not-tested", "a right is granted, although another decision was made meanwhile";
    RightNotSettled, "right-not-settled", "the right of a dead replica is reclaimed, and its placements are forgotten";
    FenceIgnored, "fence-ignored", "writes beyond a fence are applied";
    OwnerGoesOn, "owner-goes-on", "the host of a VM does not stop it when the lease ends";
    AnyTokenStops, "any-token-stops", "any request can stop a VM, whatever its token is";
    RoomNotFreed, "room-not-freed", "the capacity of a stopped VM is not freed";
    RoomFreedEarly, "room-freed-early", "the capacity of a running VM is freed";
    AnyRoomFreed, "any-room-freed", "the upkeep of VMs also frees a reservation that was made by hand";
    StateBeforeLock, "state-before-lock", "a host records that it runs a VM before a quorum has agreed";
    LeaseNotAwaited, "lease-not-awaited", "a lease counts as expired as soon as somebody reads it";
    EvictedAlone, "evicted-alone", "a member is evicted although no quorum agreed";
    WritersClock, "writers-clock", "a node computes the age of a value from the clock of the writer";
    FreedEarly, "freed-early", "the voters free registers that are in use";
    OldDocumentTrusted, "old-document-trusted", "a member that has not caught up takes decided fields from its old documents";
    UnlinkedIsDown, "unlinked-is-down", "a member counts as down unless this node has a link to it";
    StaleTimers, "stale-timers", "timers run although the node lacks the writes of its peers";
    AwayAwaited, "away-awaited", "the voters free no register while a member is away";
    PutRevivesTask, "put-revives-task", "a put wins over the concurrent deletion of a document with decided fields";
    PutLeavesHalf, "put-leaves-half", "a put beside a deletion brings back only the fields that it changed";
    ShownValueDropped, "shown-value-dropped", "a write of the value that the node shows stores nothing";
    CounterSetByDifference, "counter-set-by-difference", "to set a counter adds the difference from the shown count";
    NestedObjectRewritten, "nested-object-rewritten", "an edit inside a nested object writes the whole object again";
    TokenGoesBack, "token-goes-back", "after the voters free the register of a lock, its tokens start at 1 again";
    ReplacedAlone, "replaced-alone", "a node replaces an unreachable voter alone, without a majority";
    SetBackUnheeded, "set-back-unheeded", "a voter continues although its disk lacks ops that it reported as durable";
    RestoredDotsClaimed, "restored-dots-claimed", "after a start, a node claims one op more than its disk has";
    TornRecordReplayed, "torn-record-replayed", "a start applies the beginning of a torn record of the log";
    RecordReplayedTwice, "record-replayed-twice", "a start applies records of the log that the store already has";
    StoreAheadOfLog, "store-ahead-of-log", "a flush includes changes that are not in the log yet";
    CheckpointForgetsDeletion, "checkpoint-forgets-deletion", "an incremental checkpoint omits documents that are gone";
    RestoreRepeatsToken, "restore-repeats-token", "the tokens of a restored cluster do not depend on the time";
    LogOutlivesStore, "log-outlives-store", "the log of a damaged store is replayed onto the rebuilt store";
    AnyBase, "any-base", "a read of the past takes the newest base, even if it is later than the time";
    GapsIgnored, "gaps-ignored", "a read of the past counts as complete although ops are missing";
    ReplacedAcrossCells, "replaced-across-cells", "in the past, an op also replaces the dots of other cells that it names";
    StampBelowReplaced, "stamp-below-replaced", "an op can have an earlier stamp than an entry that it replaces";
    IndexKeepsDeleted, "index-keeps-deleted", "a deleted document stays in the indexes";
    IndexMissesResolution, "index-misses-resolution", "an index keeps the old value when a resolution changes";
    StaleFillStored, "stale-fill-stored", "the cache stores a value although an invalidation arrived during its computation";
    CopyOutlivesInvalidation, "copy-outlives-invalidation", "the cache reads the copy of an entry that was invalidated";
    ExpiredEntryReturned, "expired-entry-returned", "the cache returns an expired entry until its next cleanup";
    FillLeaseIgnored, "fill-lease-ignored", "the cache grants a lease although another caller computes the value";
    MetricsShareAge, "metrics-share-age", "each metric of a worker counts as fresh if any of its metrics is";
    EndedReplicaForgotten, "ended-replica-forgotten", "the row of a replica without entries is dropped from the clock";
    EndedReplicaSealed, "ended-replica-sealed", "late writes of a replica without entries count as seen";
    EndedStartsKept, "ended-starts-kept", "the counter shares of starts that ended long ago are never folded";
    BaseUnchecked, "base-unchecked", "a new link compares only the newest rows, and takes the older ones as equal";
    DifferenceOnlyRaises, "difference-only-raises", "the clock of a catch-up cannot be lower than that of its request";
    DifferenceFromPresent, "difference-from-present", "the clock of a catch-up is read against the present clock";
    MessageOvertakes, "message-overtakes", "a message does not wait for the messages that its writer had";
    LateMessageSkipped, "late-message-skipped", "a position has one number for a mailbox, not one for each writer";
    PositionIgnored, "position-ignored", "a node ignores the position that a receiver presents";
    DropUntold, "drop-untold", "a full mailbox drops a message, and leaves no notice for the receiver";
    UnreadDropped, "unread-dropped", "the full mailbox of one receiver drops an unread message";
    FailuresAddedUp, "failures-added-up", "a node that takes over a service continues the failure count of another";
    StandbyTrusted, "standby-trusted", "a standby counts failures although it has never reached the service";
    ChecksSkipped, "checks-skipped", "a node checks a service only at every second interval";
    NeverTakenOver, "never-taken-over", "no standby takes over the services of a lost node";
    LateWriteApplied, "late-write-applied", "a node applies a numbered write after a later write of its client";
    HorizonStays, "horizon-stays", "a client whose record was deleted counts as a new client";
    RepeatedAnywhere, "repeated-anywhere", "a node applies a write with the ticket of another node";
    RestartUnheeded, "restart-unheeded", "a restarted node applies a repeat before it has heard from the members";
    ClientsPileUp, "clients-pile-up", "the limit for the records of clients is ignored";
    NatIgnored, "nat-ignored", "members behind NAT vote although three others can";
    AbstainerVotes, "abstainer-votes", "a member with `vote = off` becomes a voter";
    RegionsIgnored, "regions-ignored", "the voters are not spread over the regions";
    LostVoterKept, "lost-voter-kept", "a lost voter without a replacement is never dropped";
    StopsAtOnce, "stops-at-once", "a voter that stops in good order does not wait for its handover";
    HandoverShrinks, "handover-shrinks", "a voter that stops gives up its vote although it has no successor";
    SuccessorStops, "successor-stops", "a voter hands its vote to a member that is stopping too";
    SuccessorBehind, "successor-behind", "a voter hands its vote to a member that has not caught up";
    StoppedVoterAwaited, "stopped-voter-awaited", "a stopped voter keeps its vote although a successor is ready";
    NewcomerMissed, "newcomer-missed", "the only voter stops before a host that has just joined can dial it";
    HandoverEndless, "handover-endless", "a voter that stops waits for its handover without a time limit";
    SuspicionKept, "suspicion-kept", "a node that loses a link does not tell its peers";
    NeverSwept, "never-swept", "a node that loses a link does not probe its other links";
    OldAnswersCount, "old-answers-count", "a node counts as behind because its quiet peers answered long ago";
    ExpiredByMinority, "expired-by-minority", "a voter without a quorum lets members expire";
    ManualTakenOver, "manual-taken-over", "a standby takes a VM with manual failover from its host";
    AutoAtOnce, "auto-at-once", "a VM gets automatic failover before its supervisor knows of it";
    ExpiredMemberIgnored, "expired-member-ignored", "a counter forgets its removed increments although an expired member may return";
    FoldedEarly, "folded-early", "the shares of forgotten members are folded before all members have reported";
    ReturningHostForgotten, "returning-host-forgotten", "the drain and the capacity of an ephemeral host end with its expiry";
    RenewalLost, "renewal-lost", "an expired document is freed although a member that is away may renew it";
    DiscardedReturn, "discarded-return", "a read of the past includes ops that the live clock does not cover";
    WritesNotAwaited, "writes-not-awaited", "a lock is granted before the writes of its last holder have arrived";
    WriteNotFenced, "write-not-fenced", "a node applies a holder's write although it has a write of a later holder";
    SweptFenceTrusted, "swept-fence-trusted", "a holder passes the fence once the clean-up has deleted it";
    HolderNotConfirmed, "holder-not-confirmed", "a write under a lock is acknowledged although the lock has passed on";
    ConfirmedUnstored, "confirmed-unstored", "a voter confirms a write under a lock that it does not have";
    ConfirmedNotAwaited, "confirmed-not-awaited", "a lock is granted although its node lacks a confirmed write";
    ReadNotHeldBack, "read-not-held-back", "a node answers a read under a lock although it lacks a confirmed write";
    ExpiryNotTold, "expiry-not-told", "the grant after an expiry does not say that writes may be missing";
    ReleaseEndsWarning, "release-ends-warning", "a holder that was warned of missing writes ends the warning by its release";
    RoundsByWallClock, "rounds-by-wall-clock", "the clean-up waits until the wall clock of each member has reached its own";
    PrerequisiteNotAwaited, "prerequisite-not-awaited", "a task can be claimed once its prerequisites have a worker";
    PrerequisiteDeleted, "prerequisite-deleted", "the retention deletes a task that another one still waits for";
    ReportDropped, "report-dropped", "a provisional report is settled without changing its task";
    LateReportWins, "late-report-wins", "the report on an ordinary task counts although a later attempt has begun";
    NeverSettled, "never-settled", "provisional reports stay provisional after the heal";
    OfflineAtOnce, "offline-at-once", "a node hands out offline tasks as soon as it has no quorum";
    OrdinaryOffline, "ordinary-offline", "a node without a quorum renews the lease of an ordinary task";
    ReportUnsaved, "report-unsaved", "a node without a quorum acknowledges a report that it has not saved";
    NeverOffline, "never-offline", "a node without a quorum hands out no offline tasks";
    ProvisionalInput, "provisional-input", "any task takes a provisional result as that of its prerequisite";
    InputLossUnflagged, "input-loss-unflagged", "an attempt is not flagged although its input has lost";
    PicksNotCounted, "picks-not-counted", "a task takes from its worker's capacity only once the voters have granted it";
    TasksNotCounted, "tasks-not-counted", "a reservation ignores the tasks that run on its worker";
    TaskRoomLeaks, "task-room-leaks", "a task that has left its worker keeps its part of the capacity";
    RoomNotKept, "room-not-kept", "small tasks pass a large one for ever";
    CatchUpUntold, "catch-up-untold", "watches are not told of the documents that a catch-up has changed";
    KeyEndsEarly, "key-ends-early", "an idempotency key is forgotten after half of its time";
    LeaseGuessed, "lease-guessed", "a member that does not vote says that every lease is held";
    ManualMovesAfterCrash, "manual-moves-after-crash", "any standby gets a VM with manual failover after a crash";
}

//! Lists every case in which an oracle skips or softens a check because Folkmoot does not keep its plain promise there.
//!
//! Each exemption quotes the sentence of the manual that tells users about the case, and each run counts how often it
//! was used ([`Probes::exempt_if`](crate::probe::Probes::exempt_if)). If the manual has no such sentence, fix the node
//! instead. What an operator does before a check is listed too, because it spares the nodes some work.
//!
//! A check that has nothing to judge, such as one of leases in a cluster without voters, needs no exemption.

macro_rules! exemptions {
    ($($variant:ident, $name:literal, $page:literal, $sentence:literal;)*) => {
        /// A case in which an oracle does not demand the plain promise.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Exemption { $(#[doc = $name] $variant,)* }

        impl Exemption {
            /// All variants, in the order of their declaration.
            pub const ALL: &[Exemption] = &[$(Exemption::$variant,)*];

            /// Says what the oracle lets pass.
            pub fn name(self) -> &'static str {
                match self { $(Exemption::$variant => $name,)* }
            }

            /// The page of the manual that allows it, as a path below `docs`.
            pub fn page(self) -> &'static str {
                match self { $(Exemption::$variant => $page,)* }
            }

            /// The sentence on that page, with a space for each line break, and only the text of each link.
            pub fn sentence(self) -> &'static str {
                match self { $(Exemption::$variant => $sentence,)* }
            }
        }
    };
}

exemptions! {
    EarlyHealthResult, "a health result is visible before a write that its node had applied", "guarantees.md",
        "The result of a health check does not wait for the writes of other hosts, so that a host that lags still \
         learns which services are down.";
    SalvagedBatch, "a write from a damaged store is visible without its causes", "guarantees.md",
        "So the recovered write can appear before those other writes. But it never appears before the creation of \
         its document, or before the values that it replaces.";
    WarnedHolder, "the holder of a lock lacks earlier writes, and was warned", "fleet/locks.md",
        "These are the writes that named no lock, or had an unknown outcome. You hold the lock, but such a write may \
         turn up later as a conflict.";
    LateHolder, "a holder goes on after its lock has passed to the next one", "fleet/locks.md",
        "If your program is suspended for longer than its lease, somebody else gets the lock, and your program later \
         continues as if it still held it.";
    WriterIsGone, "the holder of a lock is not warned of the writes of a former member", "fleet/locks.md",
        "It also ends when that node has left, was evicted or is forgotten, because nobody waits for its writes any \
         more.";
    VoterSetBack, "a lock forgets a holder, because a voter's disk was set back", "fleet/locks.md",
        "**Do not restore a voter's disk from a snapshot,** because the voter would forget its votes.";
    LostDisk, "an acknowledged write is lost with all disks that had it", "guarantees.md",
        "To survive the loss of that disk too, ask for more copies, as with `--durability replicas:3`.";
    CopiedDirectory, "a check is skipped, because two processes run with one identity", "cluster/alerts.md",
        "Restart one of the two with an empty data directory, because until then a client may not find its own \
         writes.";
    LyingMember, "a check is skipped, because a member lies", "guarantees.md",
        "Every node with the cluster key is trusted, so there is no defence against members that lie (Byzantine \
         faults).";
    AuditOfChangedDisk, "an audit is not verified, because its disk was restored or damaged", "cluster/audit.md",
        "**Why the newest records are missing**, since a restored disk looks just like a deletion.";
    LostSessionWrites, "a session begins again, because no node within reach has its writes", "data/clients.md",
        "After `failover_wait`, the client then warns and continues without them.";
    FullSessionToken, "a session is checked only as far as its full token reaches", "data/documents.md",
        "The header `Folkmoot-Clock-Dropped` then tells you what another node may lack: old writes that you have \
         read (`reads`), or also your own oldest writes (`writes`).";
    StableWritesMissing, "a new or restored node serves a session without writes that all others have", "limits.md",
        "A node can still lack some of these writes in two cases: it was cut off just after it joined, or its disk \
         was restored and it reaches only nodes that lack them too. It then serves the session without those writes.";
    DiskSetBack, "a renewal, a drain or a capacity is lost, because its host's disk was set back", "guarantees.md",
        "Restoring a node's disk, or discarding its writes, also takes the node back.";
    LostHealthResults, "a service is stale, because the network has lost its results", "guarantees.md",
        "A read shows only what this node has received.";
    AgedByClock, "a wrong clock makes a health result stale, or ends an idempotency key early", "limits.md",
        "After a restart or a catch-up, it also compares the write's timestamp with its own wall clock, and uses the \
         higher age.";
    RestartIntoPast, "a host with a slow clock restarts, and writes into a past that looked final", "data/history.md",
        "A host that restarts with its clock behind can also write into the past, until it reaches another member.";
    SkewedPartitionReport, "the report of a partition is wrong, because the clocks differ", "cluster/partitions.md",
        "clocks that differ by seconds can make one partition look like several";
    UnawaitedIncrement, "a counter is wrong after a late increment of a former member", "data/merges.md",
        "The cluster had stopped waiting for the increment, because its node was evicted or forgotten.";
    UnawaitedRenewal, "an expired document is freed although an absent host has renewed it", "guarantees.md",
        "An expired document does come back if that host had renewed it, unless the host is ephemeral and its \
         membership has ended.";
    EditsDiscarded, "the reference model stops following a document whose late edits are discarded",
        "data/conflicts.md",
        "**The edit is discarded after 7 days,** or when somebody creates the document again.";
    UnknownBase, "a node does not know the base of a merge", "data/conflicts.md",
        "In the last three cases, a resolver that needs the base cannot decide.";
    ConflictListBehind, "the list of conflicts is behind the state", "data/conflicts.md",
        "Slow rules make the list of conflicts lag behind the writes, and while it lags, searches use no index.";
    FinalPastChanged, "a member that returns writes into a past that looked final", "data/history.md",
        "If such a member returns, its writes can change a past that looked final.";
    WriteBeyondFence, "a write beyond a fence spreads", "cluster/replicas.md",
        "**Writes that another node has already applied stay**, and spread to all nodes, so overwrite them if they \
         are wrong.";
    ReclaimedPlacement, "a placement is void, because another node took back its right", "fleet/capacity.md",
        "Run them on the worker's own node, because any reservation that your node does not know becomes void";
    MessageCopied, "a message that was sent at two nodes is shown again", "fleet/messages.md",
        "If you repeat a send on the other side of a partition, the receiver may get both copies";
    LateMessage, "a message with a time to live comes after a later one", "fleet/messages.md",
        "If you switch to that other node, you can get the message there, although you have already read later \
         messages.";
    ExpiredMessage, "a wrong clock ends the time to live of a message early", "fleet/messages.md",
        "If that clock is ahead, messages expire early.";
    LockKeptForWarning, "an unused lock stays, because its next holder must be warned", "limits.md",
        "The voters keep an unused lock while its next holder must be told that writes may be missing.";
    RegistersKept, "unused registers stay, because a voter is missing", "fleet/locks.md",
        "The voters have room for 1,048,576 *registers*, one for each lock, task, VM or other document with quorum \
         fields, and can free unused ones only while all voters are reachable.";
    FenceLifted, "an operator releases a fence before the nodes must agree", "cluster/replicas.md",
        "Release or discard soon, because until then the nodes have different data and keep their tombstones.";
    RestartAfterDiscard, "an operator restarts a node whose writes were discarded", "cluster/alerts.md",
        "A replica still runs, although its writes were discarded. Restart its node with a join string.";
    DeletionRepeated, "an operator repeats the deletion of a VM, which had failed half-way", "fleet/vms.md",
        "If `rm` fails after that, the VM stays in the list but cannot start, so repeat the command.";
    LostHostEvicted, "an operator evicts a lost member before the check for leftovers", "limits.md",
        "No shares are merged while a member is absent, or in a counter with a `ttl_ms`.";
}

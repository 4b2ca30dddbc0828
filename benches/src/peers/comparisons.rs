//! The comparisons, and the promise that each system makes for its figure.

use crate::client::Protocol::{Etcd, Folkmoot, Nats, Redis};
use crate::client::Request::{LocalRead, Lock, Read, ReplicatedWrite, Write, WriteUnderLock};
use crate::client::{Protocol, Request};

#[derive(Debug)]
pub struct Comparison {
    pub id: &'static str,
    pub title: &'static str,
    pub about: &'static str,
    /// The number of clients for the rate. With `None`, one client writes, and watchers wait for each event.
    pub clients: Option<usize>,
    pub entries: &'static [Entry],
}

#[derive(Debug)]
pub struct Entry {
    pub system: Protocol,
    pub request: Request,
    /// The label in the table and in the plots. It names the most important part of the promise.
    pub label: &'static str,
    pub promise: &'static str,
}

const fn entry(system: Protocol, request: Request, label: &'static str, promise: &'static str) -> Entry {
    Entry { system, request, label, promise }
}

pub const WRITES: Comparison = Comparison {
    id: "writes",
    title: "Writes to one node",
    about: "Each write replaces a value of 100 bytes. NATS does not wait for the disk, so it does less work than the \
            others. NATS 2.9 has no setting to change that.",
    clients: Some(64),
    entries: &[
        entry(Folkmoot, Write, "Folkmoot, synced", "synced to the disk before the answer"),
        entry(Etcd, Write, "etcd, synced", "synced to the disk before the answer"),
        entry(Redis, Write, "Redis, synced", "synced to the disk before the answer (`appendfsync always`)"),
        entry(Nats, Write, "NATS, not synced", "not synced: a power cut can lose the write"),
    ],
};

pub const REPLICATED_WRITES: Comparison = Comparison {
    id: "replicated",
    title: "Writes to three nodes",
    about: "The answer comes when two of the three nodes have the write. etcd and NATS also put all writes into one \
            order. Folkmoot does not: any node accepts writes, and concurrent writes are merged later. The replicas \
            of Redis also sync each write. This slows Redis, although `WAIT` does not promise a sync.",
    clients: Some(64),
    entries: &[
        entry(Folkmoot, ReplicatedWrite, "Folkmoot, synced", "synced on two nodes (`replicas:2`); not linearizable"),
        entry(Etcd, ReplicatedWrite, "etcd, synced", "synced on two nodes; linearizable"),
        entry(Redis, ReplicatedWrite, "Redis, synced once", "synced on the primary, received by a replica (`WAIT 1`)"),
        entry(Nats, ReplicatedWrite, "NATS, not synced", "written on two nodes, and synced on none; ordered by Raft"),
    ],
};

pub const READS: Comparison = Comparison {
    id: "reads",
    title: "Reads from three nodes",
    about: "Each read gets a value of 100 bytes. All reads go to one node of the cluster. Only the default read of \
            etcd asks other nodes.",
    clients: Some(64),
    entries: &[
        entry(Folkmoot, Read, "Folkmoot, local", "local: it can lack the writes of other nodes"),
        entry(Etcd, Read, "etcd, linearizable", "linearizable: the leader asks a majority"),
        entry(Etcd, LocalRead, "etcd, local", "local (`serializable`): it can be stale"),
        entry(Redis, Read, "Redis, local", "local at the primary: it can be stale after a failover"),
        entry(Nats, Read, "NATS, local", "local (direct get): any replica may answer, so it can be stale"),
    ],
};

pub const LOCKS: Comparison = Comparison {
    id: "locks",
    title: "Locks on three nodes",
    about: "Each request acquires a lock that was never used. In etcd, Redis and NATS, it creates a key if the key is \
            absent. The locks in etcd share a lease that already exists.",
    clients: Some(16),
    entries: &[
        entry(Folkmoot, Lock, "Folkmoot, synced", "one holder; synced on two nodes; lease and fencing token"),
        entry(Etcd, Lock, "etcd, synced", "one holder; synced on two nodes; lease and fencing token"),
        entry(Redis, Lock, "Redis, no quorum", "two holders are possible after a failover; lease, no fencing token"),
        entry(Nats, Lock, "NATS, not synced", "a power cut can lose the lock; fencing token, no lease"),
    ],
};

pub const WRITES_UNDER_LOCKS: Comparison = Comparison {
    id: "under-locks",
    title: "Writes under a lock on three nodes",
    about: "Each write succeeds only if its lock is still held. In etcd, it is a transaction that compares the \
            revision of the lock's key. The writes use one lock, as those of a leader do, or 64 locks in turn.",
    clients: Some(64),
    entries: &[
        entry(Folkmoot, WriteUnderLock(1), "Folkmoot, one lock", "synced on two nodes; each later holder sees it"),
        entry(Etcd, WriteUnderLock(1), "etcd, one lock", "synced on two nodes; linearizable"),
        entry(Folkmoot, WriteUnderLock(64), "Folkmoot, 64 locks", "synced on two nodes; each later holder sees it"),
        entry(Etcd, WriteUnderLock(64), "etcd, 64 locks", "synced on two nodes; linearizable"),
    ],
};

pub const PROPAGATION: Comparison = Comparison {
    id: "propagation",
    title: "From a write to the watchers on three nodes",
    about: "One client writes to the leader or to the first node, as in the writes to three nodes. Each of the other \
            two nodes has a watcher. The time starts at the write request, and ends when both watchers have the \
            event.",
    clients: None,
    entries: &[
        entry(Folkmoot, ReplicatedWrite, "Folkmoot", "the watcher's node has applied the write; a watch can resume"),
        entry(Etcd, ReplicatedWrite, "etcd", "the write is synced on two nodes; a watch can resume"),
        entry(Redis, ReplicatedWrite, "Redis", "the replica has the write; the event has no value, and can get lost"),
        entry(Nats, ReplicatedWrite, "NATS", "two nodes have the write; any node feeds the watch; it can resume"),
    ],
};

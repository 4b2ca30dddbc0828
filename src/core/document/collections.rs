//! The table of the built-in collections: how the nodes treat each one, and which plain writes it takes. A *plain*
//! write is one that a client or an embedding program composes itself. The types of the fields are in `builtin.toml`.

use AllowedWrites::{Any, Definitions, Never, NoDeletions, OnlyDeletions};
use CollectionProperty::{
    AdminsOnly, Bulk, Essential, Internal, OfCluster, OwnDecisions, OwnFields, PerNode, SelfReconciled, System,
};

use super::address::collection_of;
use crate::crdt::cell::CellKey;

/// The collection of the API's access tokens.
pub const TOKENS: &str = "tokens";
/// The collection of the requests that had an idempotency key.
pub const IDEMPOTENCY: &str = "idempotency";
/// The collection of the last numbered write of each client.
pub const REPEATS: &str = "repeats";
/// The collection of the highest fencing token that has written under each lock.
pub const LOCK_FENCES: &str = "lock_fences";
/// The collection of the work that an operator should check after a partition.
pub const PARTITION_FINDINGS: &str = "partition_findings";
/// The collection of the notes that say who has made the writes of a node.
pub const WRITE_AUTHORS: &str = "write_authors";
/// The collection of the messages between workers and agents.
pub const MAILBOXES: &str = "mailboxes";
/// The collection of the replicated entries of the cache.
pub const CACHE: &str = "cache";

/// A collection that Folkmoot itself uses.
#[derive(Debug)]
pub struct BuiltinCollection {
    /// The first part of the addresses of its documents.
    pub name: &'static str,
    /// The plain writes that clients may make.
    pub writes: AllowedWrites,
    /// What changes the documents instead of a plain write. Errors name it.
    pub owner: &'static str,
    properties: &'static [CollectionProperty],
}

/// Which direct writes and deletions by clients (*plain* writes) a built-in collection accepts. All other changes must
/// go through the built-in commands that own the collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AllowedWrites {
    /// Clients may write and delete.
    Any,
    /// Only built-in commands change the documents.
    Never,
    /// Clients may delete documents, but not write them.
    OnlyDeletions,
    /// Clients may write documents, but not delete them.
    NoDeletions,
    /// Deletions, and whole documents with a valid `definition`.
    Definitions,
}

/// A special rule that applies to some built-in collections, such as "only admins may read it" or "exports leave it
/// out". The table [`ALL`] lists the properties of each collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CollectionProperty {
    /// All nodes depend on the documents. No schema, policy or resolved conflict changes how they read.
    System,
    /// Only admins may read and write it. A restore skips it, unless the request names it.
    AdminsOnly,
    /// It has its own interface. Diffs, restores, counts and watches of all documents leave it out.
    Internal,
    /// It describes one cluster, so an export leaves it out.
    OfCluster,
    /// Each node keeps its own records here. They do not count as changes during a partition.
    PerNode,
    /// The nodes reconcile it themselves, so the resolution of a partition skips it.
    SelfReconciled,
    /// Only its owner may change its quorum fields, and take the locks of its documents.
    OwnDecisions,
    /// An import or a restore leaves some of its fields unchanged.
    OwnFields,
    /// Clients can fill it. A node that has reached its memory budget creates no documents here.
    Bulk,
    /// A node that is short of disk space still writes it: the fleet needs these writes, or they accompany a deletion.
    Essential,
}

/// The table of the built-in collections.
pub static ALL: [BuiltinCollection; 28] = [
    row("advisor", Definitions, "`folkmoot conflicts advisor train`", &[System, AdminsOnly]),
    row("agents", Any, "`folkmoot agent …`", &[Bulk]),
    // A written entry would look new. The rule covers only the names that the cache itself uses.
    row("cache", OnlyDeletions, "`folkmoot cache …`", &[Bulk]),
    row("capacity", OnlyDeletions, "`folkmoot worker capacity …`", &[SelfReconciled, OwnDecisions, Essential]),
    row("conflicts", Any, "`folkmoot conflicts …`", &[AdminsOnly, OfCluster, SelfReconciled]),
    row("disputes", Any, "`folkmoot conflicts …`", &[AdminsOnly, SelfReconciled, Bulk]),
    row("idempotency", Never, "a request with an idempotency key", &[System, AdminsOnly, Internal, PerNode, Essential]),
    row("instances", OnlyDeletions, "`folkmoot service …`", &[OfCluster, SelfReconciled, Essential]),
    // A deletion would make old entries of the cache valid again.
    row("invalidations", NoDeletions, "`folkmoot cache …`", &[AdminsOnly, Internal]),
    row("knowledge", Any, "`folkmoot agent knowledge …`", &[Bulk]),
    row("lock_fences", Never, "a write under a lock", &[System, AdminsOnly, Internal, OfCluster, PerNode, Essential]),
    row("locks", Any, "`folkmoot lock …`", &[Essential]),
    row("mailboxes", OnlyDeletions, "`folkmoot message …`", &[System, AdminsOnly, Internal, PerNode, Bulk]),
    row(
        "members",
        Never,
        "its own node, or `folkmoot members leave`",
        &[System, AdminsOnly, OfCluster, PerNode, SelfReconciled, Essential],
    ),
    row("observation_vectors", Any, "the setting `embeddings`", &[AdminsOnly, Internal, SelfReconciled, Bulk]),
    row("partition_findings", OnlyDeletions, "the voters", &[System, AdminsOnly, Internal, OfCluster, PerNode]),
    row("partitions", Any, "`folkmoot partition …`", &[AdminsOnly, OfCluster, PerNode]),
    row("policies", Definitions, "`folkmoot conflicts policy put`", &[System, AdminsOnly]),
    row("queues", Any, "`folkmoot queue set`", &[Essential]),
    row("repeats", Never, "a numbered write of a client", &[System, AdminsOnly, Internal, PerNode, Essential]),
    row(
        "replicas",
        Never,
        "`folkmoot members replica …`",
        &[AdminsOnly, OfCluster, SelfReconciled, OwnDecisions, Essential],
    ),
    row("schemas", Definitions, "`folkmoot schema put`", &[System, AdminsOnly]),
    row("services", Any, "`folkmoot service …`", &[Essential]),
    row("tasks", Any, "`folkmoot task …`", &[OwnDecisions, Bulk]),
    row("tokens", Any, "`folkmoot token …`", &[System, AdminsOnly, OfCluster, OwnFields, Essential]),
    row("vms", Any, "`folkmoot vm …`", &[OwnDecisions, OwnFields, Bulk, Essential]),
    row("workers", Any, "`folkmoot worker …`", &[OwnFields, Bulk, Essential]),
    row("write_authors", Never, "the history", &[System, AdminsOnly, Internal, OfCluster, PerNode, Essential]),
];

/// The fields of a VM that say whether and where it runs. Its hosts write them, except for the last one.
pub const VM_FIELDS_OF_HOST: [&str; 7] =
    ["power_state", "running_on", "running_under", "running_from", "supervised_under", "strays", VM_LEASE_ENDED];

/// The field in which a voter records that the lease of a VM has ended.
pub const VM_LEASE_ENDED: &str = "lease_ended";

/// The decided field of a VM that has a value unless its failover is automatic.
pub const VM_FAILOVER: &str = "failover";

/// The fields into which the nodes write the results of health checks, by collection.
const HEALTH_FIELDS: [(&str, &[&str]); 2] = [
    ("instances", &["available", "health", "breaker", "answer", "lacks_recovery", "checks", "health_events"]),
    ("services", &["health_reports", "health_events"]),
];

/// True if this cell of this document holds the result of a health check.
pub fn is_health_result(document: &str, key: &[u8]) -> bool {
    let collection = collection_of(document);
    let fields = HEALTH_FIELDS.iter().find(|(name, _)| *name == collection).map(|(_, fields)| fields);
    fields.is_some_and(|fields| CellKey::decode(key).is_some_and(|key| fields.contains(&key.field)))
}

/// True for the field in which the nodes record the attempts of a task.
pub fn is_attempts_of_task(document: &str, field: &str) -> bool {
    field == folkmoot_base::attempts::ATTEMPTS && collection_of(document) == "tasks"
}

/// Returns `None` for a collection of the user.
pub fn find(collection: &str) -> Option<&'static BuiltinCollection> {
    ALL.iter().find(|row| row.name == collection)
}

impl CollectionProperty {
    /// True if this is a built-in collection with the property.
    pub fn holds_for(self, collection: &str) -> bool {
        find(collection).is_some_and(|row| row.properties.contains(&self))
    }
}

const fn row(
    name: &'static str,
    writes: AllowedWrites,
    owner: &'static str,
    properties: &'static [CollectionProperty],
) -> BuiltinCollection {
    BuiltinCollection { name, writes, owner, properties }
}

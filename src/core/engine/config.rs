//! The settings of a replica.

use super::hooks::Hooks;
use super::{Limits, Mutant};
use crate::clock::{ClusterId, Incarnation};
use crate::conflict::CustomResolvers;

/// The settings with which the replication engine of a node starts, such as the node's name, and whether it creates or
/// joins a cluster.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of this node. It must be unique in the cluster.
    pub name: String,
    /// A random value, new at each start of the process (rule R4).
    pub incarnation: Incarnation,
    /// The id of the cluster to create if the store has no cluster id. `None` for a node that joins a cluster.
    pub cluster_to_create: Option<ClusterId>,
    /// If true, the node joins the first cluster that it meets. If false, it refuses to join, and reports the other
    /// cluster as an error.
    pub joins: bool,
    /// True if the store was damaged and is being rebuilt. Peers may then have ops of this node that the store lacks.
    pub rebuilt: bool,
    /// Identifies the disk of the store, and stays the same at every start. If the store was moved to another disk,
    /// this node is no longer a voter.
    pub disk_id: u64,
    /// False if the node keeps its data only in memory.
    pub has_disk: bool,
    /// The maximum time by which a timestamp may be ahead of the host's clock. 500 ms suits hosts that run NTP.
    pub max_clock_skew_ms: u64,
    /// The time after which another member replaces an unreachable voter, in ms.
    pub replace_voters_after_ms: u64,
    /// When this node expires.
    pub expiry: Expiry,
    /// The region of the host, or empty. Members of one region are near each other, and can fail together.
    pub region: String,
    /// Name and version of the program. They are sent to peers.
    pub software: String,
    /// The bounds on sizes and times.
    pub limits: Limits,
    /// Lets tests plant a bug, or make rare paths frequent.
    pub hooks: Hooks,
    /// The resolvers that the embedding program defines.
    pub custom_resolvers: CustomResolvers,
}

impl Config {
    /// The settings of a replica that joins no cluster, and only reads.
    pub(super) fn detached(name: String, incarnation: Incarnation) -> Self {
        Self {
            name,
            incarnation,
            cluster_to_create: None,
            joins: false,
            rebuilt: false,
            disk_id: 0,
            has_disk: true,
            max_clock_skew_ms: 0,
            replace_voters_after_ms: 0,
            expiry: Default::default(),
            region: String::new(),
            software: String::new(),
            limits: Limits::default(),
            hooks: Hooks::default(),
            custom_resolvers: CustomResolvers::default(),
        }
    }

    /// True if a test has planted this bug.
    pub(super) fn planted(&self, mutant: Mutant) -> bool {
        self.hooks.planted(mutant)
    }
}

/// The timeouts after which the cluster gives up on an unreachable member. The member first *expires*: nobody waits for
/// it any more, but it can return. An ephemeral member is later *forgotten*, and then cannot return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The member expires when the voters have not reached it for this long, in ms.
    pub after_ms: u64,
    /// An ephemeral member is [forgotten](super::members::forgetting) this long after its end, in ms. The default is a
    /// day, which outlasts most outages of a network.
    pub forget_ms: u64,
    /// True for a host that is not expected to return. It never votes, its loss raises no alert, and its worker, its
    /// instances and its capacity end with it.
    pub is_ephemeral: bool,
}

impl Expiry {
    /// Three days, as in Consul.
    pub const PERMANENT: Self = Self { after_ms: 72 * 3_600_000, forget_ms: 24 * 3_600_000, is_ephemeral: false };
    /// Five minutes.
    pub const EPHEMERAL: Self = Self { after_ms: 300_000, is_ephemeral: true, ..Self::PERMANENT };
}

impl Default for Expiry {
    fn default() -> Self {
        Self::PERMANENT
    }
}

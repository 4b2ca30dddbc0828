//! The faults of a scenario. Each one is a table `[[fault]]`.

use std::fmt;

use folkmoot_core::clock::Millis;
use serde::{Deserialize, Serialize};

/// The longest time from the loss of a host until its replacement starts, ms.
pub(super) const REPLACE_MS_MAX: u64 = 3_000;

/// The kind of a fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    #[default]
    /// Nodes of different `groups` cannot reach each other.
    Partition,
    /// Some random nodes are cut off from the others.
    Split,
    /// A node is cut off from all others.
    Isolate,
    /// Blocks messages from `node` to `peer`. Without `peer`, blocks all messages from `node`. The other direction
    /// works.
    OneWay,
    /// Each node reaches only the next node and the one before.
    Ring,
    /// The cluster is split into two halves. They reach each other only through `node`.
    Bridge,
    /// `node` is cut off and connected again, every `period`.
    Flap,
    /// Nodes are cut off one by one and come back in another order.
    Swizzle,
    /// Messages are lost and must be sent again, with probability `p`.
    Loss,
    /// Every delay is `factor` times as long.
    Slow,
    /// The power fails. Writes that were not synced may be lost.
    Crash,
    /// The process dies. Writes that it gave to the disk are kept.
    Kill,
    /// The process is paused, and continues later. It does not notice the pause.
    Pause,
    /// Writes to the disk fail for lack of space.
    DiskFull,
    /// Writes to the disk fail with an I/O error.
    DiskError,
    /// The disk takes longer for each write.
    DiskSlow,
    /// A bit of a row flips. The node restarts at once and finds the damage.
    BitFlip,
    /// A row is written to the place of another row, and the node restarts.
    Misdirect,
    /// The disk reports a row as written, but keeps the old version. The node restarts.
    LostWrite,
    /// The node starts from a copy of its disk that is `ms` milliseconds old. The files are new, so the node can detect
    /// the restore.
    Restore,
    /// Every block of the disk is rolled back by `ms` milliseconds. Nothing on the disk shows the rollback.
    Rewind,
    /// The host is lost permanently. Soon after, a new host with the same name joins. It has an empty disk and new
    /// keys.
    Replace,
    /// A second node starts from a copy of the node's disk, with the same keys. Both run.
    Clone,
    /// The wall clock is wrong by `ms`, which may be negative.
    Skew,
    /// The wall clock jumps by `ms`, which may be negative.
    Jump,
    /// A new node joins.
    Join,
    /// A node leaves the cluster. It may continue to run, but it does not start again.
    Leave,
    /// The node is cut off, and the other nodes ask a quorum to evict it. The node comes back at `heal`, unaware of the
    /// eviction.
    Evict,
    /// The node restarts with a program that uses the next wire version. At `heal` it returns to the old program.
    Upgrade,
    /// The node is a member with valid keys, but breaks the protocol. See `does`.
    Hostile,
}

/// Returns the name that a variant has in scenario files. The name comes from serde.
pub fn name_of(variant: impl Serialize) -> String {
    let name = serde_json::to_value(variant).ok();
    name.as_ref().and_then(serde_json::Value::as_str).unwrap_or_default().to_owned()
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&name_of(self))
    }
}

/// The behaviour of a hostile member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Attack {
    /// Sends batches in the name of others.
    Forge,
    /// Sends different batches with the same dot to different peers.
    Fork,
    /// Sends old messages again.
    Replay,
    /// Writes ops with timestamps that are far in the future.
    Future,
    /// Sends random bytes. Also sends batches whose seqs are too far ahead to apply.
    Flood,
    /// Reports ops that do not exist, and wrong digests.
    Lie,
}

/// A fault, and the time when it ends.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// When the fault begins, from the start of the run.
    pub at: Millis,
    /// What goes wrong.
    pub kind: FaultKind,
    /// The time when the fault ends. By default, the fault lasts until the simulator ends all faults. A crashed node is
    /// an exception: by default, it restarts at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heal: Option<Millis>,
    /// The node that has the fault. The default is a random node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<usize>,
    /// The index of the node at the other end of the link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<usize>,
    /// The sides of a partition, as indexes of nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<Vec<usize>>>,
    /// The interval of a fault that repeats.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub period: Option<Millis>,
    /// The probability of a loss, from 0 to 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p: Option<f64>,
    /// How many times longer each delay is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub factor: Option<f64>,
    /// The size of a clock error or of a rollback, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ms: Option<i64>,
    /// How a hostile member breaks the protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub does: Option<Attack>,
}

const NODE: &str = "node";

impl FaultKind {
    /// The parameters of this kind besides `at` and `heal`. Names that end in `!` are required.
    fn parameters(self) -> &'static [&'static str] {
        use FaultKind::*;
        match self {
            Partition => &["groups!"],
            Split | Ring | Swizzle | Join => &[],
            OneWay => &[NODE, "peer"],
            Flap => &[NODE, "period!"],
            Loss => &["p!"],
            Slow => &["factor!"],
            Skew | Jump => &[NODE, "ms!"],
            Restore | Rewind => &[NODE, "ms"],
            Hostile => &[NODE, "does!"],
            _ => &[NODE],
        }
    }

    /// True if the fault is a single event without a duration. Such a fault takes no `heal`.
    pub fn is_instant(self) -> bool {
        use FaultKind::*;
        matches!(self, Jump | Join | Leave | BitFlip | Misdirect | LostWrite | Restore | Rewind | Replace)
    }
}

impl Fault {
    /// Checks the fault for a cluster of `nodes`. The error says what is wrong.
    pub fn check(&self, nodes: usize) -> Result<(), String> {
        let given = [
            (NODE, self.node.is_some()),
            ("peer", self.peer.is_some()),
            ("groups", self.groups.is_some()),
            ("period", self.period.is_some()),
            ("p", self.p.is_some()),
            ("factor", self.factor.is_some()),
            ("ms", self.ms.is_some()),
            ("does", self.does.is_some()),
        ];
        let takes = self.kind.parameters();
        for (name, is_given) in given {
            let known = takes.iter().find(|takes| takes.trim_end_matches('!') == name);
            match (known, is_given) {
                (None, true) => return Err(format!("a fault of kind `{}` cannot have `{name}`", self.kind)),
                (Some(takes), false) if takes.ends_with('!') => {
                    return Err(format!("a fault of kind `{}` needs `{name}`", self.kind));
                }
                _ => {}
            }
        }
        let named = self.groups.iter().flatten().flatten().chain(&self.node).chain(&self.peer);
        if let Some(node) = named.copied().find(|node| *node >= nodes) {
            return Err(format!("there is no node {node}: nodes are numbered from 0 to {}", nodes.saturating_sub(1)));
        }
        if self.heal.is_some_and(|heal| heal <= self.at) {
            return Err("`heal` must be later than `at`".into());
        }
        if self.heal.is_some() && self.kind.is_instant() {
            return Err(format!("a fault of kind `{}` ends at once, so it cannot have `heal`", self.kind));
        }
        match (self.p, self.factor) {
            (Some(p), _) if !(0.0..=1.0).contains(&p) => Err("`p` must be a probability from 0 to 1".into()),
            (_, Some(factor)) if !(0.0..=1000.0).contains(&factor) => {
                Err("`factor` must be a number from 0 to 1000".into())
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.kind)?;
        if let Some(does) = self.does {
            write!(f, " ({})", name_of(does))?;
        }
        if let Some(node) = self.node {
            write!(f, " n{node}")?;
        }
        if let Some(peer) = self.peer {
            write!(f, " -> n{peer}")?;
        }
        if let Some(groups) = &self.groups {
            let names = |group: &Vec<usize>| group.iter().map(|n| format!("n{n}")).collect::<Vec<_>>().join(" ");
            let groups: Vec<String> = groups.iter().map(names).collect();
            write!(f, " {}", groups.join(" | "))?;
        }
        if let Some(ms) = self.ms {
            write!(f, " {ms} ms")?;
        }
        if let Some(p) = self.p {
            write!(f, " {p}")?;
        }
        if let Some(factor) = self.factor {
            write!(f, " x{factor}")?;
        }
        Ok(())
    }
}

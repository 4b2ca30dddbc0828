//! The faults of a scenario. Each one is a table `[[fault]]`.

use std::collections::BTreeSet;
use std::fmt;

use folkmoot_core::clock::Millis;
use serde::{Deserialize, Serialize};

use super::leases::Lease;
use super::names::{self, node_name};
use super::validation::{Checked, at, check_nodes, require};

/// The longest time from the loss of a host until its replacement starts, ms.
pub(super) const REPLACE_MS_MAX: u64 = 3_000;
/// The time that a scenario leaves for a host to join, and for another to stop, ms.
pub(super) const RETIRE_MS_MAX: u64 = 7_000;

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
    /// The host is lost permanently, without notice, and nothing takes its place.
    Vanish,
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
    /// The process stops in good order, as after SIGTERM.
    Stop,
    /// A host with a new name joins. As soon as it is ready, `node` stops in good order, and never returns. Several
    /// such faults take turns.
    Retire,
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
    #[serde(default, skip_serializing_if = "Option::is_none", with = "names")]
    pub node: Option<usize>,
    /// In place of `node`: the name of a lock, or of a task such as `tasks/*`. The fault hits the node of its holder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// The index of the node at the other end of the link.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "names")]
    pub peer: Option<usize>,
    /// The sides of a partition, as indexes of nodes.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "names")]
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
            Isolate | Pause | Kill | Crash | Stop => &[NODE, "holder"],
            OneWay => &[NODE, "holder", "peer"],
            Flap => &[NODE, "holder", "period!"],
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
        matches!(
            self,
            Jump | Join | Leave | BitFlip | Misdirect | LostWrite | Restore | Rewind | Replace | Vanish | Retire
        )
    }

    /// True if the fault adds a host to the cluster.
    pub(super) fn adds_host(self) -> bool {
        matches!(self, Self::Join | Self::Clone | Self::Retire)
    }
}

impl Fault {
    /// The same fault at the node that has this lease.
    #[must_use]
    pub fn at_holder(&self, lease: &Lease) -> Self {
        Self { node: Some(lease.node), holder: Some(lease.lock.clone()), ..self.clone() }
    }

    /// The finding if nobody has the role that the fault names.
    pub fn without_holder(&self) -> String {
        format!("the fault `{self}` found no holder, so nothing was tested. Check the name, or begin the fault later")
    }

    /// True if the fault ends by itself at once. A crashed node without `heal` restarts.
    pub(super) fn is_momentary(&self) -> bool {
        let restarts = matches!(self.kind, FaultKind::Crash | FaultKind::Kill | FaultKind::Stop);
        self.kind.is_instant() || restarts && self.heal.is_none()
    }

    /// Checks the fault for a cluster of `nodes`. The error says what is wrong.
    pub(super) fn check(&self, nodes: usize) -> Checked {
        let given = [
            (NODE, self.node.is_some()),
            ("holder", self.holder.is_some()),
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
                (None, true) => return Err(at(name, format!("a fault of kind `{}` cannot have `{name}`", self.kind))),
                (Some(takes), false) if takes.ends_with('!') => {
                    return Err(at("", format!("a fault of kind `{}` needs `{name}`", self.kind)));
                }
                _ => {}
            }
        }
        let is_one = self.holder.is_none() || self.node.or(self.peer).is_none();
        require(is_one, "holder", "`holder` chooses the node: remove `node` and `peer`")?;
        check_nodes(self.node.as_slice(), nodes, NODE)?;
        check_nodes(self.peer.as_slice(), nodes, "peer")?;
        check_nodes(&self.groups.as_deref().unwrap_or_default().concat(), nodes, "groups")?;
        require(self.heal.is_none_or(|heal| heal > self.at), "heal", "`heal` must be later than `at`")?;
        let cause = format!("a fault of kind `{}` ends at once, so it cannot have `heal`", self.kind);
        require(self.heal.is_none() || !self.kind.is_instant(), "heal", cause)?;
        self.check_effect(nodes)
    }

    /// Refuses a fault that changes nothing.
    fn check_effect(&self, nodes: usize) -> Checked {
        use FaultKind::*;
        require(self.p.is_none_or(|p| p > 0.0 && p <= 1.0), "p", "`p` must be a probability above 0, and at most 1")?;
        let is_slower = self.factor.is_none_or(|factor| factor > 1.0 && factor <= 1000.0);
        require(is_slower, "factor", "`factor` must be above 1, and at most 1000")?;
        require(self.ms != Some(0), "ms", "`ms` must not be 0")?;
        require(self.period != Some(Millis(0)), "period", "`period` must be above 0")?;
        require(self.peer.is_none() || self.peer != self.node, "peer", "`peer` must differ from `node`")?;
        if let Some(groups) = &self.groups {
            let all = groups.concat();
            let sides = groups.iter().filter(|group| !group.is_empty()).count();
            let cause = "a partition needs at least two groups, such as [[\"node-1\"], [\"node-2\", \"node-3\"]]";
            require(sides >= 2, "groups", cause)?;
            require(BTreeSet::from_iter(&all).len() == all.len(), "groups", "a node can be in only one group")?;
        }
        let needed = match self.kind {
            Ring => 4,
            // The first half of three nodes is the first node alone.
            Bridge if self.node == Some(0) => 4,
            Bridge => 3,
            Split | Isolate | OneWay | Flap | Swizzle | Loss | Slow | Replace | Vanish | Evict | Hostile => 2,
            _ => 1,
        };
        require(nodes >= needed, "kind", format!("this `{}` has no effect with fewer than {needed} nodes", self.kind))
    }
}

pub(super) fn check_node(node: usize, nodes: usize) -> Result<(), String> {
    let cause = || format!("there is no {}: the last node is {}", node_name(node), node_name(nodes.saturating_sub(1)));
    (node < nodes).then_some(()).ok_or_else(cause)
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.kind)?;
        if let Some(does) = self.does {
            write!(f, " ({})", name_of(does))?;
        }
        if let Some(node) = self.node {
            write!(f, " {}", node_name(node))?;
        }
        if let Some(lock) = &self.holder {
            write!(f, " (the holder of `{lock}`)")?;
        }
        if let Some(peer) = self.peer {
            write!(f, " -> {}", node_name(peer))?;
        }
        if let Some(groups) = &self.groups {
            let names = |group: &Vec<usize>| group.iter().copied().map(node_name).collect::<Vec<_>>().join(" ");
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

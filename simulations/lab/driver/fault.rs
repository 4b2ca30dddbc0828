//! The faults.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use folkmoot_contract::DELAY_MS_MAX;
use folkmoot_terminal::exit::Error;

use crate::processes::HostNetwork;

/// Begins or ends a fault. A fault that does not fit the state of its node, such as `Kill` of a node that is off, does
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// For each `(from, to)`, no message of `from` arrives at `to`. This also holds for a node that starts later.
    Cut(Vec<(usize, usize)>),
    /// Ends one `Cut` of these directions. A direction stays cut while another `Cut` has it.
    Mend(Vec<(usize, usize)>),
    /// Ends all cuts, delays and pauses. It starts no node.
    Heal,
    /// Delays each message to and from a node. Zero ends the delay. Between two slow nodes, the delays add up.
    Slow(usize, Duration),
    /// SIGKILL.
    Kill(usize),
    /// SIGTERM.
    Stop(usize),
    /// Starts a node that is off or has ended, with its earlier ports and data.
    Start(usize),
    /// SIGSTOP.
    Pause(usize),
    /// SIGCONT.
    Resume(usize),
    /// Sets the wall clock of a running node ahead by so many milliseconds, until the next `Clock` or the next start.
    Clock(usize, i64),
}

impl Fault {
    /// Cuts each group from the other groups. A node that is in no group keeps all its links.
    pub fn partition<G: AsRef<[usize]>>(groups: &[G]) -> Self {
        Self::Cut(Self::directions_between(groups))
    }

    /// Cuts only the direction from the nodes in `from` to the nodes in `to`.
    pub fn one_way(from: &[usize], to: &[usize]) -> Self {
        Self::Cut(Self::directions(from, to))
    }

    /// Each direction from a node of one group to a node of another.
    pub fn directions_between<G: AsRef<[usize]>>(groups: &[G]) -> Vec<(usize, usize)> {
        let members =
            groups.iter().enumerate().flat_map(|(group, nodes)| nodes.as_ref().iter().map(move |n| (group, *n)));
        let members: Vec<(usize, usize)> = members.collect();
        let pairs = members.iter().flat_map(|from| members.iter().map(move |to| (from, to)));
        pairs.filter(|(from, to)| from.0 != to.0).map(|(from, to)| (from.1, to.1)).collect()
    }

    /// Each direction from a node in `from` to a node in `to`.
    pub fn directions(from: &[usize], to: &[usize]) -> Vec<(usize, usize)> {
        from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))).collect()
    }

    /// Refuses a fault that a cluster with so many nodes and guests cannot have. Only the links of a guest have faults.
    pub(super) fn check(&self, nodes: usize, guests: usize) -> Result<(), Error> {
        let count = if matches!(self, Self::Cut(_) | Self::Mend(_) | Self::Slow(..)) { nodes + guests } else { nodes };
        let highest = match self {
            Self::Slow(_, delay) if *delay > DELAY_MAX => {
                return Err(Error::Usage(format!("a node can be slow by at most {} s", DELAY_MAX.as_secs())));
            }
            Self::Heal => None,
            Self::Cut(pairs) | Self::Mend(pairs) => pairs.iter().map(|(from, to)| *from.max(to)).max(),
            Self::Kill(node) | Self::Stop(node) | Self::Start(node) | Self::Pause(node) | Self::Resume(node) => {
                Some(*node)
            }
            Self::Slow(node, _) | Self::Clock(node, _) => Some(*node),
        };
        match highest.filter(|node| *node >= count) {
            Some(node) => Err(Error::Usage(format!("there is no {} among {count} nodes", super::node_name(node)))),
            None => Ok(()),
        }
    }
}

/// A link has two ends, and both can be slow.
const DELAY_MAX: Duration = Duration::from_millis(DELAY_MS_MAX / 2);

/// A network in which each node has its own namespace, and which can drop packets. It needs root.
pub trait Packets: Debug + Send + Sync {
    /// The namespace of each node.
    fn seats(&self) -> Vec<HostNetwork>;

    /// Drops the packets of exactly these directions `(from, to)`.
    fn set_cuts(&self, cuts: &BTreeSet<(usize, usize)>) -> Result<(), Error>;

    /// True if no other host can dial this one. No node joins through it.
    fn is_behind_nat(&self, host: usize) -> bool;
}

//! The levels of durability, and the wait for them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::WriteError;
use crate::clock::Clock;
use crate::engine::{Awaited, Replica};
use crate::node::Node;

/// The maximum time to wait for the disks of other nodes.
const REPLICAS_WAIT: Duration = Duration::from_secs(10);
/// The maximum time to wait for the local disk. After that, the write reports that its outcome is unknown.
pub(in crate::node) const DISK_WAIT: Duration = Duration::from_secs(30);

/// The condition that a write waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// Applied at this node.
    Memory,
    /// On this disk. Survives a power cut.
    #[default]
    Local,
    /// On the disks of this many nodes, including this one.
    Replicas(u16),
    /// Decided by a majority of the voters. Only for fields of the type `quorum`.
    Quorum,
}

impl Durability {
    pub(super) fn awaited(self) -> Awaited {
        match self {
            Self::Memory => Awaited::No,
            Self::Replicas(2..) => Awaited::Members,
            Self::Local | Self::Replicas(_) | Self::Quorum => Awaited::Here,
        }
    }
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory => f.write_str("memory"),
            Self::Local => f.write_str("local"),
            Self::Replicas(n) => write!(f, "replicas:{n}"),
            Self::Quorum => f.write_str("quorum"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a durability: use memory, local, replicas:N or quorum")]
pub struct ParseDurabilityError(String);

impl FromStr for Durability {
    type Err = ParseDurabilityError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let replicas = |text: &str| text.strip_prefix("replicas:")?.parse().ok().filter(|n| *n > 0).map(Self::Replicas);
        match text {
            "memory" => Ok(Self::Memory),
            "local" => Ok(Self::Local),
            "quorum" => Ok(Self::Quorum),
            _ => replicas(text).ok_or_else(|| ParseDurabilityError(text.chars().take(80).collect())),
        }
    }
}

impl Node {
    /// Waits until all ops that `clock` covers have reached `durability`.
    pub(in crate::node) async fn reach_clock(&self, clock: &Clock, durability: Durability) -> Result<(), WriteError> {
        let here = || self.inner.replica.read().durable().covers_all(clock);
        self.reach(durability, here, |engine| engine.replicated_clock(clock)).await
    }

    /// Waits for `durability`. `here` checks the local disk. `nodes` counts the nodes that have the write on disk.
    pub(super) async fn reach(
        &self,
        durability: Durability,
        here: impl Fn() -> bool,
        nodes: impl Fn(&Replica) -> usize,
    ) -> Result<(), WriteError> {
        let wanted = match durability {
            Durability::Memory | Durability::Quorum => return Ok(()),
            Durability::Local => {
                return self.inner.wait_durable(here, DISK_WAIT).await.map_err(WriteError::NotDurable);
            }
            Durability::Replicas(wanted) => wanted,
        };
        let reached = || nodes(&self.inner.replica.read());
        if self.inner.wait_until(REPLICAS_WAIT, || reached() >= usize::from(wanted)).await {
            return Ok(());
        }
        Err(WriteError::NotReplicated { wanted, reached: reached().try_into().unwrap_or(u16::MAX) })
    }
}

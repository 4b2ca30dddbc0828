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
/// If the peers of this node are not enough, it asks the voters about the other members at this interval.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// The maximum time to wait for the local disk. After that, the write reports that its outcome is unknown.
const DISK_WAIT: Duration = Duration::from_secs(30);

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
        if durability != Durability::Memory && !here() {
            self.inner.with_replica(Replica::commit_now)?;
        }
        self.reach(durability, here, |_| clock.clone()).await
    }

    /// Waits until `here` says that the local disk has the write.
    pub(in crate::node) async fn reach_disk(&self, here: impl Fn() -> bool) -> Result<(), WriteError> {
        let stored = self.inner.wait_durable(here, DISK_WAIT).await;
        self.inner.supervisor.check()?;
        stored.map_err(WriteError::NotDurable)
    }

    /// Waits for `durability`. `here` checks the local disk. `ops` returns a clock that covers the write.
    pub(super) async fn reach(
        &self,
        durability: Durability,
        here: impl Fn() -> bool,
        ops: impl FnOnce(&Replica) -> Clock,
    ) -> Result<(), WriteError> {
        let wanted = match durability {
            Durability::Memory | Durability::Quorum => return Ok(()),
            Durability::Local => return self.reach_disk(here).await,
            Durability::Replicas(wanted) => wanted,
        };
        let clock = ops(&self.inner.replica.read());
        let reached = || self.inner.replica.read().replicated_clock(&clock);
        for _ in 0..REPLICAS_WAIT.as_millis() / ASK_EVERY.as_millis() {
            if self.inner.wait_until(ASK_EVERY, || reached() >= usize::from(wanted)).await {
                return Ok(());
            }
            self.inner.with_replica(|replica, _| replica.ask_for_copies(&clock))?;
        }
        self.inner.supervisor.check()?;
        Err(WriteError::NotReplicated { wanted, reached: reached().try_into().unwrap_or(u16::MAX) })
    }
}

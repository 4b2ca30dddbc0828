//! The levels of durability that a write can ask for.

use std::fmt;
use std::str::FromStr;

use folkmoot_base::ParseError;

/// The condition that a write waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// Applied at this node.
    Memory,
    /// On this disk. Survives a power cut.
    #[default]
    Local,
    /// On the disks of this many nodes. All ephemeral nodes together count as one.
    Replicas(u16),
    /// Decided by a majority of the voters. Only for fields of the type `quorum`.
    Quorum,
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

impl FromStr for Durability {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let replicas = |text: &str| text.strip_prefix("replicas:")?.parse().ok().filter(|n| *n > 0).map(Self::Replicas);
        match text {
            "memory" => Ok(Self::Memory),
            "local" => Ok(Self::Local),
            "quorum" => Ok(Self::Quorum),
            _ => replicas(text).ok_or_else(|| {
                let advice = "use memory, local, replicas:N or quorum";
                ParseError::new(format!("`{text:.80}` is not a durability: {advice}"))
            }),
        }
    }
}

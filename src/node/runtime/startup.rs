//! The ready message and the startup errors of a node.

use folkmoot_contract::base::error::{Classified, ErrorKind};
use serde::Serialize;

use crate::store::{DataDirError, DataKeyError};

/// The line that `folkmoot run --json` prints when the node is ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct Ready {
    /// The id of the node.
    pub node: String,
    /// The id of the replica that this start has created.
    pub replica: String,
    /// The URL of the API, with the port that was bound. It is `https://…` if clients on other hosts need TLS.
    pub api: String,
    /// Multiaddrs with `/p2p/<node id>`, for `--join` on other nodes.
    pub listen: Vec<String>,
}

/// The reason why a node failed to start, stopped by itself, or did not stop cleanly. Each message says what to do.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// A setting cannot be used. For example, an address is in use, or it is open to other hosts without `insecure`.
    #[error("{0}")]
    Settings(String),
    /// The name is taken, or the data directory cannot be used. For example, the directory is in use, has a newer
    /// format, belongs to another cluster, has an unprotected key, or needs another encryption key.
    #[error("{0}")]
    Denied(String),
    /// The data is damaged and peers cannot rebuild it.
    #[error("{0}")]
    Integrity(String),
    /// This ephemeral node was gone for so long that the cluster has forgotten it. Start it again.
    #[error(
        "the cluster has forgotten this node, because it was gone for longer than its `forget_after`. It must \
         start again, which `folkmoot run` does by itself. It then joins as a new member, and `folkmoot members \
         resend` brings its unsent writes back"
    )]
    Forgotten,
    /// Any other failure, for example of the disk.
    #[error("{0}")]
    Failed(String),
}

impl Classified for RunError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Settings(_) => ErrorKind::Invalid,
            Self::Denied(_) | Self::Forgotten => ErrorKind::Denied,
            Self::Integrity(_) => ErrorKind::Storage,
            _ => ErrorKind::Other,
        }
    }
}

impl From<crate::Broken> for RunError {
    fn from(broken: crate::Broken) -> Self {
        Self::Failed(broken.to_string())
    }
}

impl From<crate::net::Error> for RunError {
    fn from(error: crate::net::Error) -> Self {
        match error {
            // The address may come later, for example from a VPN. systemd tries again only if the settings are right.
            crate::net::Error::NoSuchAddress { .. } => Self::Failed(error.to_string()),
            _ => Self::Settings(error.to_string()),
        }
    }
}

impl From<DataDirError> for RunError {
    fn from(error: DataDirError) -> Self {
        match error {
            DataDirError::Io { .. } | DataDirError::NoRandomness { .. } => Self::Failed(error.to_string()),
            DataDirError::KeyIsDamaged { .. }
            | DataDirError::ClusterKeysAreDamaged { .. }
            | DataDirError::Undecryptable { .. }
            | DataDirError::Encryption(DataKeyError::Lost(_)) => Self::Integrity(error.to_string()),
            _ => Self::Denied(error.to_string()),
        }
    }
}

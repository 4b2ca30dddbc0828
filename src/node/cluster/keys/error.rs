//! The errors of operations on the cluster key.

use crate::cluster::lock::LockError;

use folkmoot_contract::base::error::{Classified, ErrorKind};

/// The message for a node that missed a rotation, and for a new host with an old join string.
pub(super) const ROTATED: &str = "the cluster key was rotated, and this node has an old key. Run `folkmoot invite` on \
                                  another member. Write the string into the join file of this node, or give it to \
                                  --join. Then restart this node";

/// The reason why an operation on the cluster key failed, such as a rotation or the making of a join string. After any
/// of these errors, the cluster still uses the same key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeysError {
    /// The cluster runs without a key.
    #[error(
        "this node has no cluster key, so other nodes join with its address. To create a key, restart it with --listen \
         0.0.0.0:7118, and without --join, --allow and --insecure"
    )]
    NoKey,
    /// The node has not joined its cluster yet.
    #[error("this node has not joined its cluster yet. Run the command on a member")]
    NoCluster,
    /// No live member accepts connections.
    #[error("no live member accepts connections. Start one with --listen")]
    NoAddress,
    /// This node has missed a rotation, and needs a new join string.
    #[error("{ROTATED}")]
    LockedOut,
    /// Another rotation is running.
    #[error("another rotation is running. Wait for its end, and then check `folkmoot keys show`")]
    Busy,
    /// These permanent members did not answer, so the key stays.
    #[error("the key was not rotated, because these members did not answer: {}", .0.join(", "))]
    WouldMiss(Vec<String>),
    /// The rotation would lock members out, and the caller has not accepted that. The text names them.
    #[error(
        "{0}. Nothing was changed. To go ahead, set `force`, or use `Rotate::Forced` in Rust (see \"Commands that ask\" \
         in CHANGELOG.md)"
    )]
    NeedsForce(String),
    /// These voters would not get the new key, and the others are no majority. So the key stays.
    #[error(
        "the key was not rotated, because the cluster would have no quorum without these voters: {}. Bring back the \
         voters that are off, or add members that may vote and wait until `folkmoot members ls --voters` lists them. \
         Then try again",
        .0.join(", ")
    )]
    NeedsVoters(Vec<String>),
    /// The lock for rotations was not granted.
    #[error(transparent)]
    Lock(LockError),
    /// The key could not be saved.
    #[error("the cluster key was not stored: {0}")]
    Storage(String),
    /// The node is shutting down.
    #[error("this node is shutting down")]
    ShuttingDown,
}

impl Classified for KeysError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NoKey | Self::NoAddress | Self::LockedOut | Self::NeedsForce(_) | Self::NeedsVoters(_) => {
                ErrorKind::WrongState
            }
            Self::NoCluster | Self::Busy => ErrorKind::Unavailable,
            Self::WouldMiss(_) => ErrorKind::NoQuorum,
            Self::Storage(_) => ErrorKind::Storage,
            Self::ShuttingDown => ErrorKind::Stopped,
            Self::Lock(error) => error.error_kind(),
        }
    }
}

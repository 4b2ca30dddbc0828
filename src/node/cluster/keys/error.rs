//! The errors of operations on the cluster key.

use crate::cluster::lock::LockError;

/// The message for a node that missed a rotation, and for a new host with an old join string.
pub(super) const ROTATED: &str = "the cluster key was rotated, and this node has an old key. Run `folkmoot invite` on \
                                  another member. Write the string into the join file of this node, or give it to \
                                  --join. Then restart this node";

/// After any of these errors, the cluster still uses the same key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeysError {
    #[error(
        "this node has no cluster key, so other nodes join with its address. To create a key, restart it with --listen \
         0.0.0.0:7118, and without --join, --allow and --insecure"
    )]
    NoKey,
    #[error("this node has not joined its cluster yet. Run the command on a member")]
    NoCluster,
    #[error("no live member accepts connections. Start one with --listen")]
    NoAddress,
    #[error("{ROTATED}")]
    LockedOut,
    #[error("another rotation is running. Wait for its end, and then check `folkmoot keys show`")]
    Busy,
    #[error("the key was not rotated, because these members did not answer: {}", .0.join(", "))]
    WouldMiss(Vec<String>),
    #[error("the key was not rotated, because the cluster has no quorum without this member. Add members first")]
    NeedsVoter,
    #[error(transparent)]
    Lock(LockError),
    #[error("the cluster key was not stored: {0}")]
    Storage(String),
    #[error("this node is shutting down")]
    ShuttingDown,
}

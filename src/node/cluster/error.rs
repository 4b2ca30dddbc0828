//! The error of changes to the members and the voters.

use folkmoot_contract::base::error::{Classified, ErrorKind};
use folkmoot_core::engine::members::eviction::NotLost;
use folkmoot_fleet::deciding::DecideError;
use folkmoot_fleet::write::{Broken, StorageTrouble, WriteError};

use super::keys::KeysError;

/// The reason why an operation on the cluster failed, such as leaving it, evicting a member, replacing lost voters, or
/// opening the gate that enables the features of a new version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The gate was not opened, because this node lacks the data of its cluster.
    #[error("this node does not have the data of its cluster yet: ask another member; nothing was changed")]
    NoData,
    /// The node is shutting down.
    #[error("this node is shutting down")]
    ShuttingDown,
    /// The departure could not be written. The node is still a member.
    #[error("this node could not record its departure: {detail}; it is still a member")]
    Storage {
        /// What went wrong.
        detail: String,
    },
    /// The node keeps running, but the members may already know that it is leaving.
    #[error("this node has begun to leave, but could not save this on its disk: {0}. Try again when the disk works")]
    NotDurable(StorageTrouble),
    /// The node is fenced, so it cannot write its departure.
    #[error("this node could not record its departure: {0}")]
    Fenced(String),
    /// These voters are down, so the others would have no majority. The node is still a member.
    #[error(
        "the other members would have no majority of the voters, because this node cannot reach {}. Bring these members \
         back, or evict them first; this node is still a member",
        .0.join(", ")
    )]
    MembersDown(Vec<String>),
    /// No other member may vote. The node is still a member.
    #[error("no other member may take over the vote. Start one with `--vote on` first; this node is still a member")]
    NoSuccessor,
    /// The node has begun to leave, but nobody has taken over its vote. It keeps running.
    #[error(
        "this node has begun to leave, but could not transfer its vote, so it keeps running. Reconnect the other \
         voters, or evict a lost voter. Then try again. If most voters are lost, read `folkmoot members recover --help`"
    )]
    StillNeeded,
    /// No other member can take the latest writes. The node is still a member.
    #[error(
        "this node cannot reach any other member, or has not caught up yet. So its latest writes could be lost. Wait, \
         repair the network, or evict the lost members; this node is still a member"
    )]
    CutOff,
    /// The node has begun to leave, but nobody has confirmed its latest writes. It keeps running.
    #[error(
        "this node has begun to leave, but no permanent member has confirmed that its disk has the latest writes. So \
         the node keeps running: try again when it can reach such a member, or evict the members that are gone"
    )]
    Unconfirmed,
    /// This host has the only copy of writes from before the cluster forgot it. The node is still a member.
    #[error(
        "{0}. Send them with `folkmoot members resend`, or give them up with `folkmoot members resend --discard`; this \
         node is still a member"
    )]
    Unsent(String),
    /// A majority still answers.
    #[error("the majority is not lost: this node reaches {reached} of the {voters} voters")]
    MajorityNotLost {
        /// The number of voters that this node reaches.
        reached: usize,
        /// The number of all voters.
        voters: usize,
    },
    /// This node is not a voter, and a voter still runs.
    #[error(
        "this node is not a voter, so it does not know who holds the locks. Run the command on a voter that still \
         runs: `folkmoot members ls --voters` lists them"
    )]
    NotVoter,
    /// The voters have changed since the caller read them.
    #[error("the voters have changed: their version is {now}, not {given}. Check them again")]
    VotersChanged {
        /// The version in the request.
        given: u64,
        /// The current version.
        now: u64,
    },
    /// The node has not joined its cluster yet.
    #[error("this node has not reached its cluster yet, and knows no voters")]
    NoCluster,
    /// This node does not have the data of its cluster.
    #[error(
        "this node does not have the data of its cluster, so it would serve an empty cluster. Start a member that has \
         the data. If no member has it, read `folkmoot checkpoint rescue --help`, or restore a checkpoint"
    )]
    NothingToServe,
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The node is not a lost member.
    #[error(transparent)]
    NotLost(#[from] NotLost),
    /// The voters did not confirm the decision.
    #[error(transparent)]
    Decide(#[from] DecideError),
    /// A bug has stopped the node.
    #[error(transparent)]
    Broken(#[from] Broken),
    /// The key was not rotated.
    #[error(transparent)]
    Keys(#[from] KeysError),
}

impl Classified for ClusterError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotLost(NotLost::NoSuchMember(_)) => ErrorKind::NotFound,
            Self::NotLost(NotLost::Address(_)) => ErrorKind::Invalid,
            Self::ShuttingDown | Self::Broken(_) => ErrorKind::Stopped,
            Self::Storage { .. } => ErrorKind::Storage,
            Self::NotDurable(_) => ErrorKind::NotDurable,
            Self::Fenced(_) => ErrorKind::Unavailable,
            Self::MembersDown(_) | Self::NoSuccessor | Self::StillNeeded | Self::CutOff | Self::Unconfirmed => {
                ErrorKind::NoQuorum
            }
            Self::Keys(error) => error.error_kind(),
            Self::Decide(error) => error.error_kind(),
            Self::Write(error) => error.error_kind(),
            _ => ErrorKind::WrongState,
        }
    }
}

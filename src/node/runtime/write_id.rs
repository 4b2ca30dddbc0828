//! The id of a write: the replica that made it, and the sequence number of its last op.

use std::fmt;
use std::sync::Arc;

use folkmoot_core::clock::ReplicaId;

/// The id that a client gets for a write: the replica that made the write, and the sequence number of the write's last
/// operation in that replica's log. It prints as `<replica>:<seq>`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WriteId {
    replica: ReplicaId,
    seq: u64,
    /// The API prints the id of every write, and base58 is slow.
    replica_text: Arc<str>,
}

impl WriteId {
    /// The write of this replica that ends with the op `seq`.
    pub fn new(replica: ReplicaId, seq: u64) -> Self {
        Self { replica, seq, replica_text: replica.to_string().into() }
    }

    /// Another write of the same replica. This is cheaper than [`WriteId::new`].
    pub fn with_seq(&self, seq: u64) -> Self {
        Self { seq, ..self.clone() }
    }

    /// The replica that made the write.
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// The number of the op. A later write of the same replica has a higher number.
    pub fn seq(&self) -> u64 {
        self.seq
    }
}

impl fmt::Display for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.replica_text, self.seq)
    }
}

//! One of the writes of a [shared request](super::multi_write): the write of a client's documents, a new task, or a
//! message.

use std::fmt;

use folkmoot_core::engine::{Now, Replica};

use super::apply::Transaction;
use super::{DocumentWrite, Durability, WriteOrigin};

/// One of the independent writes that [`write_each`](super::write_each) applies.
pub struct SharedWrite(pub(super) Source);

pub(super) enum Source {
    Ready(ReadyWrite),
    /// The write depends on the state, which the earlier writes of its request can change. So `plan` runs under the
    /// replica's lock. `bytes` is about the size of the write.
    State {
        bytes: usize,
        plan: Plan,
    },
}

/// Returns `None` if the write is refused. It then gets its error when it is sent alone.
type Plan = Box<dyn Fn(&Replica, Now) -> Option<ReadyWrite> + Send + Sync>;

/// A write whose documents are known.
pub(crate) struct ReadyWrite {
    pub(super) transaction: Transaction,
    pub(super) created: Option<Created>,
    /// The work that the write causes besides its transaction, as a number of bytes that are read.
    pub(super) extra_bytes: usize,
}

/// What the answer to a push or to a message has besides a receipt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    /// The id of the task or the message.
    pub id: String,
    /// For a message, the ids of the older ones that its mailbox has dropped.
    pub dropped: Option<Vec<String>>,
}

impl SharedWrite {
    /// Writes that a client has composed itself. They are one transaction.
    pub fn plain(writes: Vec<DocumentWrite>, durability: Durability) -> Self {
        let transaction = Transaction::new(WriteOrigin::Client, writes, durability);
        ReadyWrite { transaction, created: None, extra_bytes: 0 }.into()
    }

    pub(crate) fn from_state(
        bytes: usize,
        plan: impl Fn(&Replica, Now) -> Option<ReadyWrite> + Send + Sync + 'static,
    ) -> Self {
        Self(Source::State { bytes, plan: Box::new(plan) })
    }
}

impl ReadyWrite {
    /// Writes of the code that owns a built-in collection. They are one transaction, and edits write only differences.
    pub fn of_owner(writes: Vec<DocumentWrite>, durability: Durability, created: Option<Created>) -> Self {
        let writes = writes.into_iter().map(DocumentWrite::with_diffed_edits).collect();
        // The idempotency record of the request repeats these ids, so they count too.
        let dropped = created.iter().flat_map(|created| created.dropped.iter().flatten());
        let extra_bytes = dropped.chain(created.iter().map(|created| &created.id)).map(String::len).sum();
        Self { transaction: Transaction::new(WriteOrigin::Owner, writes, durability), created, extra_bytes }
    }

    /// Counts what was read to plan this write.
    pub fn after_reading(self, bytes: usize) -> Self {
        Self { extra_bytes: self.extra_bytes + bytes, ..self }
    }
}

impl From<ReadyWrite> for SharedWrite {
    fn from(write: ReadyWrite) -> Self {
        Self(Source::Ready(write))
    }
}

impl fmt::Debug for SharedWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedWrite").finish_non_exhaustive()
    }
}

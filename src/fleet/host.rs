//! The interface between a workflow and the node that runs it.
//!
//! A workflow is an `async fn`. For example, it runs a VM, claims a task, places work or keeps a lock. It uses no
//! runtime, clock or source of randomness directly: its [`Host`] provides them. A node runs a workflow with its engine.
//! The simulator runs the same code in virtual time, and drops the workflow when the simulated process dies.

use std::fmt::Debug;
use std::future::{Future, poll_fn};
use std::ops::{Add, Sub};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

pub use folkmoot_base::keeper::either;
use folkmoot_core::clock::HybridTime;
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{QuorumRequest, QuorumResult};
use folkmoot_core::engine::session::SessionToken;
use folkmoot_core::engine::{Now, Replica};
use serde_json::{Map, Value as Json};

use super::capacity::EscrowAccounts;
use super::tasks::offline::OfflineState;
use super::tasks::queue_index::QueueIndex;
use super::write::{Broken, WriteError};

/// The number of names that [`Host::document_names`] reads under one hold of the lock.
const NAMES_AT_ONCE: usize = 1_024;

/// The error of a reader that follows the changes of documents and was too slow: the node has dropped some changes
/// before they were read. The reader must read all its documents again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FellBehind;

/// Everything that a workflow needs from the node that runs it: time, unique ids, the replica, the voters and the disk.
/// A real node and the simulator both implement this trait, so both run the same workflows.
pub trait Host: Clone + Debug + Send + Sync + 'static {
    /// The time of a monotonic clock.
    type Time: Copy
        + Ord
        + Debug
        + Send
        + Sync
        + 'static
        + Add<Duration, Output = Self::Time>
        + Sub<Duration, Output = Self::Time>
        + Sub<Output = Duration>;

    /// The current monotonic time.
    fn monotonic_now(&self) -> Self::Time;

    /// The time in the form that the engine uses.
    fn now(&self) -> Now;

    /// Completes when the monotonic time reaches `at`.
    fn sleep_until(&self, at: Self::Time) -> impl Future<Output = ()> + Send;

    /// Completes after this much time.
    fn sleep(&self, length: Duration) -> impl Future<Output = ()> + Send {
        self.sleep_until(self.monotonic_now() + length)
    }

    /// Returns an id that was never used before.
    fn new_request_id(&self) -> RequestId;

    /// Reads the replica. The replica is locked meanwhile, so `look` must not block.
    fn read_replica<R>(&self, look: impl FnOnce(&Replica) -> R) -> R;

    /// The names of the visible documents that start with `prefix`, in order. Writes go on meanwhile. So note the
    /// position of the changes before this call, and follow them afterwards.
    fn document_names(&self, prefix: &str) -> Vec<Arc<str>> {
        let mut names: Vec<Arc<str>> = Vec::new();
        loop {
            let page: Vec<Arc<str>> = self.read_replica(|replica| {
                let rest = replica.state().visible(prefix, names.last().map(|name| &**name));
                rest.take(NAMES_AT_ONCE).map(|(name, _)| name.clone()).collect()
            });
            let is_last = page.len() < NAMES_AT_ONCE;
            names.extend(page);
            if is_last {
                return names;
            }
        }
    }

    /// The session of the client for which the workflow runs, if the client has one.
    fn session(&self) -> Option<&SessionToken> {
        None
    }

    /// Asks the voters about a lock, or about the decided fields of a document, and waits for the outcome.
    fn propose(&self, name: &str, request: QuorumRequest) -> impl Future<Output = QuorumResult> + Send;

    /// Gets the voters' promises for these documents, together with the next request to the voters. The first decision
    /// about each then takes one round trip in place of two.
    fn prepare_ahead(&self, names: Vec<String>);

    /// Asks the neighbours which ops they have made up to `at`. See [`Replica::request_clock_reports`].
    fn request_clock_reports(&self, at: HybridTime);

    /// Like [`Host::edit_with`], but the edit may wait a moment for a commit that something else asks for.
    fn edit_before_next_commit(
        &self,
        address: &Address,
        edits: impl FnOnce(&Replica) -> Vec<Edit>,
    ) -> Result<(), WriteError>;

    /// Sends and stores what waits for the next commit: such edits, and the decisions about tasks.
    fn commit_now(&self);

    /// Edits a document that exists. `edits` computes the edits from the current state. Nobody changes the document
    /// until the edits are written.
    fn edit_with(&self, address: &Address, edits: impl FnOnce(&Replica) -> Vec<Edit>) -> Result<(), WriteError>;

    /// Edits a document that exists. Readers see the edit at once.
    fn edit(&self, address: &Address, edits: Vec<Edit>) -> Result<(), WriteError> {
        self.edit_with(address, |_| edits)
    }

    /// Creates, changes or deletes documents in one transaction. `writes` computes the writes from the current state.
    /// Readers see them at once. This method does not check for frozen conflicts, so use it only for fields that cannot
    /// conflict.
    fn write_with(&self, writes: impl FnOnce(&Replica) -> Vec<(Address, Write)>) -> Result<(), WriteError>;

    /// Waits until everything that this node has written is on its disk.
    fn wait_durable(&self) -> impl Future<Output = Result<(), WriteError>> + Send;

    /// Waits until the disk also has all that this node has received from others.
    fn wait_state_durable(&self) -> impl Future<Output = Result<(), WriteError>> + Send;

    /// The number of document changes since the node started.
    fn change_count(&self) -> u64;

    /// Waits until the number of document changes differs from the argument `changes`.
    fn wait_for_change(&self, changes: u64) -> impl Future<Output = ()> + Send;

    /// Waits until a document whose name starts with `prefix` has changed after the position `changes`. Completes at
    /// once if that position is lost. It may also complete early, as it does on a node that stops.
    fn wait_for_change_in(&self, mut changes: u64, prefix: &str) -> impl Future<Output = ()> + Send {
        async move {
            while self.next_changed(&mut changes, prefix) == Ok(None) {
                self.wait_for_change(changes).await;
            }
        }
    }

    /// Returns the name of the next changed document. The search starts at the position `changes`, and skips names that
    /// do not start with `prefix`.
    fn next_changed(&self, changes: &mut u64, prefix: &str) -> Result<Option<Arc<str>>, FellBehind>;

    /// The index of the waiting tasks.
    fn queue_index(&self) -> &Mutex<QueueIndex>;

    /// What this process remembers in order to hand out tasks without a quorum.
    fn offline_state(&self) -> &Mutex<OfflineState>;

    /// The rights of this process to place things on workers.
    fn escrow_accounts(&self) -> &EscrowAccounts<Self::Time>;

    /// Runs `work` to its end, even if the caller stops waiting.
    fn run_to_completion<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = T> + Send;

    /// True once the node has begun to shut down.
    fn is_stopping(&self) -> bool;

    /// Fails if the node's state must not be shown, because a bug has stopped the node, or because it does not have the
    /// data of its cluster yet. A simulated node never fails.
    fn check_intact(&self) -> Result<(), Broken> {
        Ok(())
    }

    /// Runs `read` for a caller outside the node. Fails if `read` may have seen a state that must not be shown.
    fn if_intact<T>(&self, read: impl FnOnce() -> T) -> Result<T, Broken> {
        self.check_intact()?;
        let value = read();
        self.check_intact().map(|()| value)
    }

    /// True if the simulator planted this bug.
    fn planted(&self, mutant: Mutant) -> bool;
}

/// Returns the fields of a document on this node, and the names of the fields that may be outdated. Decided fields may
/// be outdated while this node reaches no quorum.
pub(super) fn read_fields<H: Host>(host: &H, address: &Address) -> Option<(Map<String, Json>, Vec<String>)> {
    host.read_replica(|replica| {
        let view = replica.view(address.as_str())?;
        let stale = if replica.membership().has_quorum() { Vec::new() } else { view.decided };
        Some((view.fields, stale))
    })
}

/// Returns the result of `work`, or `None` if the deadline `at` passes first.
pub(super) async fn timeout_at<H: Host, T>(host: &H, at: H::Time, work: impl Future<Output = T> + Send) -> Option<T> {
    either(work, host.sleep_until(at)).await.ok()
}

/// An async lock that works on any runtime. Only one workflow holds it at a time.
#[derive(Debug, Default)]
pub(super) struct AsyncLock(Mutex<AsyncLockState>);

#[derive(Debug, Default)]
struct AsyncLockState {
    is_taken: bool,
    wakers: Vec<Waker>,
}

/// The guard of an [`AsyncLock`]. Dropping the guard releases the lock.
#[derive(Debug)]
pub(super) struct AsyncLockGuard<'a>(&'a AsyncLock);

impl AsyncLock {
    pub async fn lock(&self) -> AsyncLockGuard<'_> {
        poll_fn(|context| {
            let mut waiting = locked(&self.0);
            if waiting.is_taken {
                waiting.wakers.push(context.waker().clone());
                return Poll::Pending;
            }
            waiting.is_taken = true;
            Poll::Ready(())
        })
        .await;
        AsyncLockGuard(self)
    }
}

impl Drop for AsyncLockGuard<'_> {
    fn drop(&mut self) {
        let mut waiting = locked(&self.0.0);
        waiting.is_taken = false;
        std::mem::take(&mut waiting.wakers).into_iter().for_each(Waker::wake);
    }
}

/// Locks a mutex and ignores poisoning. Each change is a single step, so the value is still valid after a panic.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_workflow_has_its_turn_at_a_time() {
        let turns = AsyncLock::default();
        let mut context = std::task::Context::from_waker(Waker::noop());
        let mut first = Box::pin(turns.lock());
        let mut second = Box::pin(turns.lock());
        let Poll::Ready(turn) = first.as_mut().poll(&mut context) else { panic!("the turn must be free") };
        assert!(second.as_mut().poll(&mut context).is_pending());
        drop(turn);
        assert!(second.as_mut().poll(&mut context).is_ready());
    }
}

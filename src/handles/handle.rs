//! The entry point for code that does not care where its node runs.

use std::fmt;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::Backend;
use crate::{Collection, Error, Lock, Queue};

/// Gives you collections, locks and queues, from an embedded node or from a remote one. It is cheap to clone.
///
/// Get it from `Node::handle`, `Client::handle` or `Session::handle`. A function that takes a `Handle` works with all
/// three. Each of them also has the methods `collection`, `lock` and `queue` itself.
#[derive(Clone)]
pub struct Handle(pub(crate) Arc<dyn Backend>);

impl Handle {
    /// The documents of a collection as values of the type `T`. Fails if the name is not valid.
    pub fn collection<T: Serialize + DeserializeOwned>(&self, name: &str) -> Result<Collection<T>, Error> {
        Collection::new(self.0.clone(), name)
    }

    /// The cluster-wide lock with this name. This call does not acquire it.
    pub fn lock(&self, name: &str) -> Lock {
        Lock::new(self.0.clone(), name)
    }

    /// The task queue with this name. You do not have to create it.
    pub fn queue(&self, name: &str) -> Queue {
        Queue::new(self.0.clone(), name)
    }

    /// Waits for the work that dropped futures and guards have left to the background: their writes, the release of
    /// their locks, and the return of their tasks. Call it before a program with a client ends. `Node::shutdown` calls
    /// it for you.
    ///
    /// A client keeps its writes for as long as no node answers, so give this call a timeout. It is safe to cancel.
    pub async fn flush(&self) {
        tokio::join!(self.0.cleanups().wait_with_successors(), self.0.pending_writes());
    }
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Handle").field(&self.0.name()).finish()
    }
}

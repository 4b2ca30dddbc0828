//! Lets the updates of one document wait for each other. If they all read it at once, only one could write, and the
//! others would have to start again.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use folkmoot_core::document::Address;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// One lock for each document that is being updated. Its size is proportional to the most updates that ran at once.
#[derive(Default)]
pub(crate) struct UpdateLocks(Mutex<HashMap<Address, Weak<tokio::sync::Mutex<()>>>>);

impl UpdateLocks {
    /// Waits until the earlier updates of this document have dropped their guards.
    pub(super) async fn lock(&self, address: &Address) -> OwnedMutexGuard<()> {
        self.lock_of(address).lock_owned().await
    }

    fn lock_of(&self, address: &Address) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(address).and_then(Weak::upgrade) {
            return lock;
        }
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
            // Leave room, so that the next search for unused locks is not due at once.
            let used = locks.len();
            locks.reserve(used);
        }
        let lock = Arc::new(tokio::sync::Mutex::new(()));
        locks.insert(address.clone(), Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_held_lock_blocks_only_its_document_and_unused_locks_are_freed() {
        let locks = UpdateLocks::default();
        let try_lock = |n: u32| locks.lock(&Address::new("docs", &n.to_string()).unwrap()).now_or_never();
        let held = try_lock(0).unwrap();
        assert!((1..1_000).all(|n| try_lock(n).is_some()));
        assert!(locks.0.lock().len() < 16);
        assert!(try_lock(0).is_none());
        drop(held);
        assert!(try_lock(0).is_some());
    }
}

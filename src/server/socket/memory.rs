//! Limits the memory of the events that wait to be sent. Each subscription has at most one such event, after up to
//! [`SMALL_BYTES`] of small ones.

use std::sync::Arc;

use futures::FutureExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// An event up to this size needs no reservation. So no slow client can delay the small events of others.
pub(super) const SMALL_BYTES: usize = 4 << 10;
/// The larger events of one connection share this memory. An event that exceeds it takes all of it.
const CONNECTION_BYTES: usize = 256 << 10;
/// Events up to this size have their own pool. So a few slow readers of huge documents cannot delay them.
const MEDIUM_BYTES: usize = 64 << 10;
/// The size of each of the two pools of the node.
const POOL_BYTES: usize = 64 << 20;

/// The memory that all connections share.
#[derive(Debug, Clone)]
pub(super) struct Pools {
    medium: Pool,
    large: Pool,
}

impl Pools {
    pub fn new() -> Self {
        Self { medium: Pool::new(POOL_BYTES), large: Pool::new(POOL_BYTES) }
    }

    pub fn reserved_bytes(&self) -> usize {
        2 * POOL_BYTES - self.medium.free.available_permits() - self.large.free.available_permits()
    }
}

/// The memory of one connection.
#[derive(Debug)]
pub(super) struct Memory {
    own: Pool,
    shared: Pools,
}

/// Memory for an event of up to `len` bytes. It is freed when this value is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    pub len: usize,
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

impl Memory {
    pub fn new(shared: Pools) -> Self {
        Self { own: Pool::new(CONNECTION_BYTES), shared }
    }

    /// Waits until the memory is free. Requests are served in order.
    pub async fn reserve(&self, len: usize) -> Reservation {
        if len <= SMALL_BYTES {
            return Reservation { len, _permits: [None, None] };
        }
        let shared = if len <= MEDIUM_BYTES { &self.shared.medium } else { &self.shared.large };
        Reservation { len, _permits: [self.own.take(len).await, shared.take(len).await] }
    }

    pub fn try_reserve(&self, len: usize) -> Option<Reservation> {
        // Otherwise Tokio could make a busy task wait although the memory is free.
        tokio::task::unconstrained(self.reserve(len)).now_or_never()
    }
}

#[derive(Debug, Clone)]
struct Pool {
    free: Arc<Semaphore>,
    bytes: usize,
}

impl Pool {
    fn new(bytes: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(bytes)), bytes }
    }

    /// An event that exceeds the pool takes all of it.
    async fn take(&self, len: usize) -> Option<OwnedSemaphorePermit> {
        self.free.clone().acquire_many_owned(len.min(self.bytes) as u32).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn huge_events_use_up_their_pool_and_leave_room_for_smaller_ones() {
        let pools = Pools::new();
        let [slow, other] = [(); 2].map(|()| Memory::new(pools.clone()));
        let huge = slow.try_reserve(2 * POOL_BYTES).unwrap();
        assert!(slow.try_reserve(SMALL_BYTES).is_some() && slow.try_reserve(SMALL_BYTES + 1).is_none());
        assert!(other.try_reserve(MEDIUM_BYTES).is_some() && other.try_reserve(MEDIUM_BYTES + 1).is_none());
        drop(huge);
        assert_eq!(pools.reserved_bytes(), 0);
    }
}

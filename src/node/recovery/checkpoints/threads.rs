//! Runs file operations that may never return. A network file system blocks them while its server is away.
//!
//! The threads do not belong to the node's runtime, because a runtime waits for its threads when the node stops.

use std::io::{self, ErrorKind};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;

/// The time limit for an operation on names, or for reading a piece of a file.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for a write or a sync.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(600);
/// This many threads are enough to list the checkpoints twice at once. A blocked thread counts until it returns.
const THREADS_MAX: usize = 32;
/// A thread waits this long for more work, so that the operations of one checkpoint share it.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// Only the blocking threads of this runtime are used. It is never dropped, so nobody waits for them.
static POOL: LazyLock<io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_current_thread().thread_name("checkpoint-io").thread_keep_alive(KEEP_ALIVE).build());

#[derive(Clone, Debug)]
pub(super) struct FileIoPool(Arc<Semaphore>);

impl Default for FileIoPool {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(THREADS_MAX)))
    }
}

impl FileIoPool {
    /// After a timeout, `work` may still take effect.
    pub async fn run<T: Send + 'static>(
        &self,
        limit: Duration,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let done = async {
            let permit = self.0.clone().acquire_owned().await.map_err(io::Error::other)?;
            let pool = POOL.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
            let result = pool.spawn_blocking(move || {
                let _permit = permit;
                work()
            });
            result.await.map_err(io::Error::other)?
        };
        let late = || io::Error::new(ErrorKind::TimedOut, format!("no answer within {limit:?}"));
        tokio::time::timeout(limit, done).await.map_err(|_| late())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocked_operations_time_out_and_use_a_bounded_number_of_threads() {
        let threads = FileIoPool::default();
        let server = Arc::new(std::sync::OnceLock::new());
        for _ in 0..=THREADS_MAX {
            let server = server.clone();
            let blocked = threads.run(Duration::from_millis(1), move || Ok(*server.wait())).await;
            assert_eq!(blocked.unwrap_err().kind(), ErrorKind::TimedOut);
        }
        assert_eq!(Arc::strong_count(&server), 1 + THREADS_MAX);
        server.set(1).unwrap();
        assert_eq!(threads.run(SHORT_TIMEOUT, || Ok(7)).await.unwrap(), 7);
    }
}

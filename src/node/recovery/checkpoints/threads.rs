//! Runs file operations that may never return. A network file system blocks them while its server is away.
//!
//! The threads do not belong to the runtime, because a runtime waits for its threads when the node stops.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

/// The time limit for an operation on names, or for reading a piece of a file.
pub(super) const SHORT: Duration = Duration::from_secs(60);
/// The time limit for a write or a sync, as for S3.
pub(super) const LONG: Duration = Duration::from_secs(600);
/// This many threads are enough to list the checkpoints twice at once. A blocked thread counts until it returns.
const THREADS_MAX: usize = 32;

#[derive(Clone, Debug)]
pub(super) struct Threads(Arc<Semaphore>);

impl Default for Threads {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(THREADS_MAX)))
    }
}

impl Threads {
    /// After a timeout, `work` may still take effect.
    pub async fn run<T: Send + 'static>(
        &self,
        limit: Duration,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let done = async {
            let permit = self.0.clone().acquire_owned().await.map_err(io::Error::other)?;
            let (sender, result) = oneshot::channel();
            std::thread::Builder::new().spawn(move || {
                let _permit = permit;
                let _ = sender.send(work());
            })?;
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
        let (threads, server) = (Threads::default(), Arc::new(std::sync::OnceLock::new()));
        for _ in 0..=THREADS_MAX {
            let server = server.clone();
            let blocked = threads.run(Duration::from_millis(1), move || Ok(*server.wait())).await;
            assert_eq!(blocked.unwrap_err().kind(), ErrorKind::TimedOut);
        }
        assert_eq!(Arc::strong_count(&server), 1 + THREADS_MAX);
        server.set(1).unwrap();
        assert_eq!(threads.run(SHORT, || Ok(7)).await.unwrap(), 7);
    }
}

//! Decides when a session tries again, and how long it waits for nodes that are behind.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::{SessionError, SessionOptions};

/// The pauses between attempts. Each pause is shortened at random by up to a half.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    /// The first pause.
    pub first: Duration,
    /// Each pause is this many times as long as the one before.
    pub factor: f64,
    /// The longest pause.
    pub max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { first: Duration::from_secs(1), factor: 1.5, max: Duration::from_secs(60) }
    }
}

/// The failed attempts of one operation. It tries each node once, and then pauses.
pub(super) struct Retry {
    options: SessionOptions,
    nodes: usize,
    pause: Duration,
    /// The failures since the last pause, and how many of them were refused certificates.
    failures: usize,
    untrusted: usize,
    is_any_behind: bool,
}

impl Retry {
    pub(super) fn new(options: SessionOptions, nodes: usize) -> Self {
        let pause = options.backoff.first.min(options.backoff.max);
        Self { options, nodes, pause, failures: 0, untrusted: 0, is_any_behind: false }
    }

    /// Waits until the next attempt is due. Returns the error if waiting cannot help.
    pub(super) async fn after(&mut self, error: SessionError, seen: &Mutex<Seen>) -> Result<(), SessionError> {
        self.failures += 1;
        self.untrusted += usize::from(matches!(error, SessionError::Untrusted(_)));
        self.is_any_behind |= error.is_behind();
        if !error.is_temporary() || self.untrusted == self.nodes {
            return Err(error);
        }
        if self.failures < self.nodes {
            return Ok(());
        }
        if self.is_any_behind && locked(seen).forgets_clock(self.options.failover_wait) {
            *self = Self::new(self.options, self.nodes);
        } else {
            self.pause(&error).await;
        }
        Ok(())
    }

    pub(super) async fn pause(&mut self, error: &SessionError) {
        // The jitter keeps clients from returning to a restarted node all at once.
        let pause = self.pause.mul_f64(rand::random_range(0.5..=1.0));
        let Backoff { factor, max, .. } = self.options.backoff;
        self.pause = Duration::try_from_secs_f64(self.pause.as_secs_f64() * factor).unwrap_or(max).min(max);
        (self.failures, self.untrusted, self.is_any_behind) = (0, 0, false);
        tracing::warn!(%error, "trying again in {pause:.1?}");
        tokio::time::sleep(pause).await;
    }
}

/// The clock of the data that a session has written or seen. A node without all that data answers `behind`.
#[derive(Debug, Default)]
pub(super) struct Seen {
    pub clock: Option<String>,
    behind_since: Option<Instant>,
}

impl Seen {
    pub(super) fn succeeded(&mut self, clock: Option<String>) {
        *self = Self { clock: clock.or(self.clock.take()), behind_since: None };
    }

    /// Forgets the clock if the nodes stay behind. The only node that has this data may be lost forever.
    ///
    /// Call this only after each node has failed, and one of them with `behind`. Otherwise the next node may have the
    /// data.
    pub(super) fn forgets_clock(&mut self, failover_wait: Duration) -> bool {
        if self.clock.is_none() || self.behind_since.get_or_insert_with(Instant::now).elapsed() < failover_wait {
            return false;
        }
        tracing::warn!("no reachable node has the latest data of this client: continuing with older data");
        *self = Self::default();
        true
    }
}

/// Ignores poisoning: each change of the value is a single step.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

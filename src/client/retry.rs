//! Decides when a session tries again, and how long it waits for nodes that are behind.

use std::time::{Duration, Instant};

use super::SessionError;

/// The pauses between attempts. Each pause is shortened at random by up to a half.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    pub first: Duration,
    pub factor: f64,
    pub max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { first: Duration::from_secs(1), factor: 1.5, max: Duration::from_secs(60) }
    }
}

/// The failed attempts of one operation. It tries each node once, and then pauses.
pub(super) struct Retry {
    backoff: Backoff,
    nodes: usize,
    pause: Duration,
    /// The failures since the last pause, and how many of them were refused certificates.
    failures: usize,
    untrusted: usize,
}

impl Retry {
    pub fn new(backoff: Backoff, nodes: usize) -> Self {
        Self { backoff, nodes, pause: backoff.first.min(backoff.max), failures: 0, untrusted: 0 }
    }

    /// Waits until the next attempt is due. Returns the error if waiting cannot help.
    pub async fn after(&mut self, error: SessionError) -> Result<(), SessionError> {
        self.failures += 1;
        self.untrusted += usize::from(matches!(error, SessionError::Untrusted(_)));
        if !error.is_temporary() || self.untrusted == self.nodes {
            return Err(error);
        }
        if self.failures == self.nodes {
            self.pause(&error).await;
        }
        Ok(())
    }

    pub async fn pause(&mut self, error: &SessionError) {
        // The jitter keeps clients from returning to a restarted node all at once.
        let pause = self.pause.mul_f64(rand::random_range(0.5..=1.0));
        let Backoff { factor, max, .. } = self.backoff;
        self.pause = Duration::try_from_secs_f64(self.pause.as_secs_f64() * factor).unwrap_or(max).min(max);
        (self.failures, self.untrusted) = (0, 0);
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
    pub fn succeeded(&mut self, clock: Option<String>) {
        *self = Self { clock: clock.or(self.clock.take()), behind_since: None };
    }

    /// Forgets the clock if the nodes stay behind. The only node that has this data may be lost forever.
    pub fn failed(&mut self, error: &SessionError, failover_wait: Duration) {
        if error.code() == Some("behind")
            && self.behind_since.get_or_insert_with(Instant::now).elapsed() >= failover_wait
        {
            tracing::warn!("no reachable node has the latest data of this client: continuing with older data");
            *self = Self::default();
        }
    }
}

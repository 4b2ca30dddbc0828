//! Decides when a session tries again, and how long it waits for nodes that are behind.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use folkmoot_contract::base::session::SessionToken;

use super::{SessionError, SessionOptions};

/// One operation warns at most this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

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
        Self { first: Duration::from_millis(100), factor: 1.5, max: Duration::from_secs(2) }
    }
}

/// The failed attempts of one operation. It tries each node once, and then pauses.
pub(super) struct Retry {
    options: SessionOptions,
    nodes: usize,
    pause: Duration,
    /// The failures since the last pause.
    round: Vec<SessionError>,
    warned: Option<Instant>,
}

impl Retry {
    pub(super) fn new(options: SessionOptions, nodes: usize) -> Self {
        let pause = options.backoff.first.min(options.backoff.max);
        Self { options, nodes, pause, round: Vec::new(), warned: None }
    }

    /// Waits until the next attempt is due. Returns the error if waiting cannot help.
    pub(super) async fn after(
        &mut self,
        error: SessionError,
        session_clock: &Mutex<SessionClock>,
    ) -> Result<(), SessionError> {
        if !error.is_temporary() {
            return Err(error);
        }
        if self.round.len() + 1 < self.nodes {
            self.round.push(error);
            return Ok(());
        }
        let mut round = std::mem::take(&mut self.round);
        // All nodes have the same data. So do not wait for another node: the deletion that helps would wait too.
        if let Some(full) = round.iter().position(SessionError::is_full) {
            return Err(round.swap_remove(full));
        }
        if error.is_full() || (error.is_lasting() && round.iter().all(SessionError::is_lasting)) {
            return Err(error);
        }
        let is_any_behind = error.is_behind() || round.iter().any(SessionError::is_behind);
        if is_any_behind && locked(session_clock).forgets_clock(self.options.failover_wait) {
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
        self.round.clear();
        if self.warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned = Some(Instant::now());
            tracing::warn!(%error, "trying again");
        }
        tokio::time::sleep(pause).await;
    }
}

/// The clock of the data that a session has written or seen. A node without all that data answers `behind`.
#[derive(Debug, Default)]
pub(super) struct SessionClock {
    pub clock: Option<String>,
    behind_since: Option<Instant>,
    /// Counts the times that the clock has failed to cover a write: it was forgotten, or an outcome was unknown.
    pub gaps: u64,
}

impl SessionClock {
    pub(super) fn succeeded(&mut self, clock: Option<String>) {
        *self = Self { clock: clock.or(self.clock.take()), behind_since: None, gaps: self.gaps };
    }

    /// Adds the clock of an answer. It covers the clock `sent`, but not what other answers have added meanwhile.
    pub(super) fn advance(&mut self, sent: Option<&str>, answered: Option<&str>) {
        let Some(answered) = answered.filter(|clock| !clock.is_empty()) else { return };
        let added = self.clock.as_deref().filter(|clock| Some(*clock) != sent);
        self.clock = Some(added.map_or_else(|| answered.to_owned(), |clock| merged(clock, answered)));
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
        *self = Self { gaps: self.gaps + 1, ..Self::default() };
        true
    }
}

/// A clock that covers both.
pub(super) fn merged(earlier: &str, later: &str) -> String {
    let [mut clock, later] = [earlier, later].map(|text| text.parse().unwrap_or(SessionToken::INCOMPLETE));
    clock.merge(&later);
    clock.to_string()
}

/// Ignores poisoning: each change of the value is a single step.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

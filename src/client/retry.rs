//! Decides when a session tries again, and how long it waits for nodes that are behind.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use folkmoot_contract::base::session::SessionToken;

use super::marks::is_behind_lock;
use super::{Answer, Error, Problem, SessionError, SessionOptions};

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
    /// The end of the first round in which a node was behind the session. Each round since then has had such a node.
    behind_since: Option<Instant>,
    /// The session's clock after the last such round.
    refused_clock: Option<String>,
}

impl Retry {
    pub(super) fn new(options: SessionOptions, nodes: usize) -> Self {
        let pause = options.backoff.first.min(options.backoff.max);
        Self { options, nodes, pause, round: Vec::new(), warned: None, behind_since: None, refused_clock: None }
    }

    /// Returns the pause before the next attempt, or the error if waiting cannot help.
    pub(super) fn after(
        &mut self,
        error: SessionError,
        session_clock: &Mutex<SessionClock>,
    ) -> Result<Duration, SessionError> {
        if !error.is_temporary() {
            return Err(error);
        }
        if self.round.len() + 1 < self.nodes {
            self.round.push(error);
            return Ok(Duration::ZERO);
        }
        let mut round = std::mem::take(&mut self.round);
        // All nodes have the same data. So do not wait for another node: the deletion that helps would wait too.
        if let Some(full) = round.iter().position(SessionError::is_full) {
            return Err(round.swap_remove(full));
        }
        if error.is_full() || (error.is_lasting() && round.iter().all(SessionError::is_lasting)) {
            return Err(error);
        }
        round.push(error.clone());
        Ok(self.pause_to_catch_up(&round, session_clock)?.unwrap_or_else(|| self.pause(&error)))
    }

    /// Call this after each node has failed. If one of them is behind the session, it returns the pause before the next
    /// round, or fails once the nodes have been behind for `failover_wait`.
    pub(super) fn pause_to_catch_up(
        &mut self,
        round: &[SessionError],
        session_clock: &Mutex<SessionClock>,
    ) -> Result<Option<Duration>, SessionError> {
        let Some(error) = round.iter().find(|error| error.as_behind().is_some()) else {
            self.behind_since = None;
            return Ok(None);
        };
        if self.behind_since.get_or_insert_with(Instant::now).elapsed() < self.options.failover_wait {
            self.refused_clock.clone_from(&locked(session_clock).clock);
            return Ok(Some(self.pause(error)));
        }
        if let Some(surviving) = round.iter().filter_map(SessionError::as_behind).find_map(surviving_clock) {
            tracing::warn!("a node has lost writes that this session has read or written: continuing without them");
            locked(session_clock).give_up_lost(self.refused_clock.take(), surviving);
        } else if self.options.stale_reads && !round.iter().filter_map(SessionError::as_behind).all(is_behind_lock) {
            tracing::warn!("no reachable node has the latest data of this session: continuing with older data");
            locked(session_clock).reset(None);
        } else {
            return Err(SessionError::Behind(error.to_string()));
        }
        *self = Self::new(self.options, self.nodes);
        Ok(Some(Duration::ZERO))
    }

    /// Call this when a node has accepted the clock, if the operation goes on.
    pub(super) fn on_caught_up(&mut self) {
        self.behind_since = None;
        self.round.clear();
    }

    #[must_use]
    pub(super) fn pause(&mut self, error: &SessionError) -> Duration {
        // The jitter keeps clients from returning to a restarted node all at once.
        let pause = self.pause.mul_f64(rand::random_range(0.5..=1.0));
        let Backoff { factor, max, .. } = self.options.backoff;
        self.pause = Duration::try_from_secs_f64(self.pause.as_secs_f64() * factor).unwrap_or(max).min(max);
        self.round.clear();
        if self.warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned = Some(Instant::now());
            tracing::warn!(%error, "trying again");
        }
        pause
    }
}

/// If the writes that a node lacks are lost, it names the clock with which the session can continue.
pub(super) fn surviving_clock(problem: &Problem) -> Option<&str> {
    problem.extensions.get("surviving_clock")?.as_str()
}

/// The clock of the data that a session has written or seen. A node without all that data answers `behind`.
#[derive(Debug, Default)]
pub(super) struct SessionClock {
    pub clock: Option<String>,
    /// Counts the times that the clock has failed to cover a write: it was reset, or an outcome was unknown.
    pub gaps: u64,
}

impl SessionClock {
    /// Adds the clock of an answer. It covers the clock `sent`, but not what other answers have added meanwhile.
    pub(super) fn advance(&mut self, sent: Option<&str>, answered: Option<&str>) {
        let Some(answered) = answered.filter(|clock| !is_blank(clock) && Some(*clock) != sent) else { return };
        self.clock = Some(match self.clock.as_deref() {
            Some(own) if Some(own) != sent && own != answered => {
                let mut clock = parsed(own);
                clock.advance(&parsed(sent.unwrap_or_default()), &parsed(answered));
                clock.to_string()
            }
            _ => answered.to_owned(),
        });
    }

    /// Adds the clock of an answer or of a refusal.
    pub(super) fn on_outcome(&mut self, sent: Option<&str>, outcome: &Result<Answer, Error>) {
        let answered = match outcome {
            Ok(answer) => answer.clock.as_deref(),
            Err(Error::Refused(problem)) => problem.clock.as_deref(),
            Err(_) => None,
        };
        self.advance(sent, answered);
    }

    /// Replaces the clock `refused`, or else the present one, by `surviving`. What other calls have added since stays.
    fn give_up_lost(&mut self, refused: Option<String>, surviving: &str) {
        let refused = refused.or_else(|| self.clock.clone());
        self.advance(refused.as_deref(), Some(surviving));
        self.gaps += 1;
    }

    /// Forgets all that `surviving` does not cover.
    pub(super) fn reset(&mut self, surviving: Option<&str>) {
        self.clock = surviving.filter(|clock| !is_blank(clock)).map(str::to_owned);
        self.gaps += 1;
    }
}

/// True for the clock of a session that has seen nothing. Sending it would only make a restarted node wait.
fn is_blank(clock: &str) -> bool {
    matches!(clock, "" | "AQ")
}

fn parsed(clock: &str) -> SessionToken {
    clock.parse().unwrap_or(SessionToken::INCOMPLETE)
}

/// A clock that covers both.
pub(super) fn merged(earlier: &str, later: &str) -> String {
    let mut clock = parsed(earlier);
    clock.merge(&parsed(later));
    clock.to_string()
}

/// Ignores poisoning: each change of the value is a single step.
pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_report_of_lost_writes_keeps_what_another_call_has_written_since() {
        let [refused, surviving] = [9, 5].map(|seq| SessionToken::of_write(1, seq).to_string());
        let mut session = SessionClock { clock: Some(refused.clone()), gaps: 0 };
        session.give_up_lost(Some(refused.clone()), &surviving);
        session.advance(None, Some(&SessionToken::of_write(2, 1).to_string()));
        session.give_up_lost(Some(refused), &surviving);
        let mut writes = Vec::from_iter(parsed(&session.clock.unwrap()).writes().map(|it| (it.key, it.seq)));
        writes.sort_unstable();
        assert_eq!(writes, [(1, 5), (2, 1)]);
    }
}

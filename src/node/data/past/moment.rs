//! Parses the ways in which a user can name a point in the history, such as a time, an age, a checkpoint or a write.
//! Converts each to a *stamp*, a timestamp of the hybrid logical clock.

use std::str::FromStr;

use folkmoot_contract::{CheckpointView, NOW, Time};
use folkmoot_core::clock::{Clock, HybridTime, Millis, ReplicaId};
use folkmoot_core::engine::session;
use folkmoot_core::history::archive::Selection;

use super::PastError;
use crate::runtime::replica_lock::block_in_place;
use crate::{Broken, History, SessionToken};

/// The clocks of the members that write to one destination can differ by this much.
const SKEW_MS_MAX: u64 = 10_000;

/// A point in the history of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Moment {
    /// The live state.
    Now,
    /// The state with all writes up to this stamp.
    At(HybridTime),
    /// This many milliseconds ago, by the node's clock.
    Ago(u64),
    /// The time of the checkpoint with this id.
    Checkpoint(String),
    /// The time of the latest write that the token names.
    Writes(SessionToken),
}

/// The reason why a text could not be parsed as a [`Moment`], a point in the history of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseMomentError {
    /// The text has none of the known forms.
    #[error(
        "`{0}` is not a time: give an ISO time such as 2026-03-01T14:03:00Z, an age such as -2h, now, a version \
         from `folkmoot history`, a checkpoint id, a write id (the `dot` from `put --json`), or a clock token"
    )]
    Unknown(String),
    /// The session token names no write.
    #[error("this clock token does not identify a write: use the write id (the `dot` from `put --json`)")]
    EmptyToken,
}

#[doc(hidden)]
impl FromStr for Moment {
    type Err = ParseMomentError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == NOW {
            return Ok(Self::Now);
        }
        if text.starts_with("cp-") {
            return Ok(Self::Checkpoint(text.to_owned()));
        }
        if let Some(Ok(Millis(ms))) = text.strip_prefix('-').map(str::parse) {
            return Ok(Self::Ago(ms));
        }
        if let Some(Time(at)) = Time::of_version_name(text).or_else(|| text.parse().ok()) {
            return Ok(Self::At(at));
        }
        match token_of_dot(text).or_else(|| text.parse().ok()) {
            Some(token) if token.writes().next().is_some() => Ok(Self::Writes(token)),
            Some(_) if !text.is_empty() => Err(ParseMomentError::EmptyToken),
            _ => Err(ParseMomentError::Unknown(text.chars().take(80).collect())),
        }
    }
}

fn token_of_dot(text: &str) -> Option<SessionToken> {
    let (replica, seq) = text.rsplit_once(':')?;
    Some(SessionToken::of_write(replica.parse::<ReplicaId>().ok()?.key(), seq.parse().ok()?))
}

/// True if the clock of the checkpoint's writer was behind. The checkpoint can then be of any later time.
///
/// The time in an id never goes back. But an id from the future only shows that an earlier clock was ahead.
pub(crate) fn was_clock_behind(checkpoint: &CheckpointView, now_ms: u64) -> bool {
    let named_ms = checkpoint.id.split('-').nth(1).and_then(|ms| ms.parse::<u64>().ok());
    named_ms.is_some_and(|ms| (checkpoint.at.saturating_add(SKEW_MS_MAX)..=now_ms).contains(&ms))
}

impl History {
    /// The stamp of a moment. For [`Moment::Now`], all later writes of this node have a later stamp.
    #[doc(hidden)]
    pub async fn time_of(&self, moment: &Moment) -> Result<HybridTime, PastError> {
        self.node.inner.supervisor.check_intact()?;
        self.node.check_has_data()?;
        match moment {
            Moment::Now => Ok(self.next_stamp()?),
            Moment::At(at) => Ok(*at),
            Moment::Ago(ms) => Ok(HybridTime::end_of_ms(self.node.wall_ms().saturating_sub(*ms))),
            Moment::Checkpoint(id) => self.checkpoint_time(id).await,
            Moment::Writes(token) => {
                let dots = self.dots_of(token).ok_or(PastError::NoWrite)?;
                let view = self.view(&Selection::prefix(""), self.next_stamp()?).await?;
                block_in_place(|| view.stamp_of(&dots))?.ok_or(PastError::NoWrite)
            }
        }
    }

    async fn checkpoint_time(&self, id: &str) -> Result<HybridTime, PastError> {
        let checkpoint = (self.node.state.hooks.find_checkpoint)(id.to_owned()).await;
        let checkpoint = checkpoint.filter(|view| view.unreadable.is_none());
        let checkpoint = checkpoint.ok_or_else(|| PastError::NoCheckpoint(id.to_owned()))?;
        let cluster = self.node.inner.replica.read().cluster();
        if cluster.is_some_and(|cluster| cluster.to_string() != checkpoint.cluster) {
            let view = self.view(&Selection::document(""), HybridTime(0)).await?;
            let start = view.complete_from().filter(|start| *start > HybridTime(0)).map(Time);
            return Err(PastError::OtherCluster { id: id.to_owned(), start });
        }
        if was_clock_behind(&checkpoint, self.node.wall_ms()) {
            return Err(PastError::WrongClock(id.to_owned()));
        }
        Ok(HybridTime::end_of_ms(checkpoint.at))
    }

    pub(super) fn next_stamp(&self) -> Result<HybridTime, Broken> {
        self.node.inner.with_replica(|replica, now| replica.next_stamp(now))
    }

    pub(super) fn is_future(&self, at: HybridTime) -> Result<bool, Broken> {
        Ok(at.ms() > self.node.wall_ms() && at > self.next_stamp()?)
    }

    /// Returns `None` if this node lacks a write that the token names.
    fn dots_of(&self, token: &SessionToken) -> Option<Clock> {
        let replica = self.node.inner.replica.read();
        let dots =
            session::dots(token, replica.state().replica_table()).map(|dot| dot.map(|dot| (dot.slot(), dot.seq())));
        let dots: Clock = dots.collect::<Option<_>>()?;
        replica.state().clock().covers_all(&dots).then_some(dots)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_parsed_and_ambiguous_times_are_refused() {
        assert_eq!("-2h".parse(), Ok(Moment::Ago(7_200_000)));
        assert_eq!("-1.5d".parse(), Ok(Moment::Ago(129_600_000)));
        assert_eq!(SessionToken::default().to_string().parse::<Moment>(), Err(ParseMomentError::EmptyToken));
        for text in ["", "2h", "-d", "14:03", "2026-03-01T14:03:00"] {
            assert_eq!(text.parse::<Moment>(), Err(ParseMomentError::Unknown(text.to_owned())));
        }
    }
}

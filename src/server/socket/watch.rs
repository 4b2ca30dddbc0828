//! The subscription `watch`: each change under a prefix, without the current state. It can replay the past first.

use std::fmt;
use std::sync::Arc;

use folkmoot_contract::{Replay, Subscribe, SubscriptionEvent, Time};
use folkmoot_node::data::past::PastError;
use folkmoot_node::data::watch::WatchExtras;
use folkmoot_node::{Moment, Node, Position};
use futures::StreamExt;

use super::feed::Events;
use crate::changes::{self, KEEP_ALIVE, PreparedEvent};
use crate::http::caller::Caller;
use crate::http::problem::{Kind, Problem, bad_position};
use crate::http::serve::Api;

pub(super) struct Watch {
    prefix: String,
    from: Option<String>,
    extras: WatchExtras,
}

impl Watch {
    pub(super) fn of(Subscribe { prefix, from, conflicts, marks, .. }: &Subscribe) -> Self {
        let extras = WatchExtras { conflicts: *conflicts, marks: *marks };
        Self { prefix: prefix.clone().unwrap_or_default(), from: from.clone(), extras }
    }

    /// Returns the position before the first event, and the events.
    pub(super) fn follow(
        &self,
        api: &Arc<Api>,
        caller: &Caller,
        since: Option<&str>,
    ) -> Result<(String, Events), Problem> {
        let newest = api.node.newest_position();
        let past = match (since, &self.from) {
            (Some(since), _) if since.contains('/') => ReplayPosition::parse(since)?,
            (None, Some(from)) => ReplayPosition { live: newest, sent: None, time: from.clone() },
            _ => {
                let start = since.map_or(Ok(newest), str::parse).map_err(bad_position)?;
                return Ok((start.to_string(), self.live(caller.reader(&api.node), caller, start)?));
            }
        };
        // The live watch begins first, so no change falls between the two.
        let live = self.live(caller.reader(&api.node), caller, past.live)?;
        Ok((past.to_string(), self.replay(api.clone(), caller.clone(), past)?.chain(live).boxed()))
    }

    fn live(&self, node: Node, caller: &Caller, start: Position) -> Result<Events, Problem> {
        let mut changes = changes::live(&node, caller, &self.prefix, self.extras, start)?;
        let marks = self.extras.marks;
        let events = async_stream::stream! {
            // The start can be in the middle of a transaction, so it is no mark.
            if !marks {
                yield Ok(PreparedEvent::from(SubscriptionEvent::synced(start.to_string())));
            }
            loop {
                let newest = node.newest_position();
                yield match tokio::time::timeout(KEEP_ALIVE, changes.next()).await {
                    Err(_) => Ok(SubscriptionEvent::synced(newest.to_string()).into()),
                    Ok(Some(change)) => change.map(|(_, event)| event).map_err(Problem::from),
                    Ok(None) => break,
                };
            }
        };
        Ok(events.boxed())
    }

    fn replay(&self, api: Arc<Api>, caller: Caller, start: ReplayPosition) -> Result<Events, Problem> {
        let prefix = self.prefix.clone();
        let from = start.time.parse::<Moment>().map_err(PastError::from)?;
        let events = async_stream::try_stream! {
            // A replay reads the disk, so it has the lower limit of `/v1/watch`.
            let _permit = api.pools.watches.try_enter_as(caller.token().map(|token| token.id.as_str()))?;
            let node = caller.reader(&api.node);
            let (past, coverage) = changes::replay(&node, caller, &prefix, &from).await?;
            let first = coverage.at;
            let skipped = start.sent.unwrap_or(0);
            let position = |time: Time, sent| {
                ReplayPosition { live: start.live, sent: Some(sent), time: time.to_string() }.to_string()
            };
            // The node may have dropped old history while the client was away.
            if start.sent.is_none() || !coverage.complete {
                let replay = Replay { coverage, position: position(first, skipped) };
                yield PreparedEvent::from(SubscriptionEvent::Replay(replay));
            }
            let mut time = first;
            let mut count = 0;
            for await change in past {
                let change = change?;
                let at = change.at;
                count = if at == time { count + 1 } else { 1 };
                time = at;
                if at != first || count > skipped {
                    yield changes::past_event(change, position(at, count));
                }
            }
        };
        Ok(Box::pin(events))
    }
}

/// A position inside a replay, as `live/sent/time`.
struct ReplayPosition {
    /// The live changes after the replay begin here.
    live: Position,
    /// The number of sent changes at `time`. The changes of a batch share their time. `None` before the event `replay`.
    sent: Option<u64>,
    time: String,
}

impl ReplayPosition {
    fn parse(text: &str) -> Result<Self, Problem> {
        let invalid = || Problem::new(Kind::BadParameter, "`since` is not valid: send the `position` of an event");
        let [live, sent, time] = text.splitn(3, '/').collect::<Vec<_>>()[..] else { return Err(invalid()) };
        let sent = (!sent.is_empty()).then(|| sent.parse()).transpose().map_err(|_| invalid())?;
        Ok(Self { live: live.parse().map_err(bad_position)?, sent, time: time.to_owned() })
    }
}

impl fmt::Display for ReplayPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.live, self.sent.map(|sent| sent.to_string()).unwrap_or_default(), self.time)
    }
}

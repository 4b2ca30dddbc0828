//! The subscription `watch`: each change under a prefix, without the current state. It can replay the past first.

use std::fmt;
use std::sync::Arc;

use folkmoot_contract::{DocumentDeleted, DocumentPut, Replay, Subscribe, SubscriptionEvent, Time};
use folkmoot_core::document::Address;
use folkmoot_node::data::past::{PastChange, PastError, replay_where};
use folkmoot_node::data::watch::{WatchExtras, WatchItem, watch_names_where};
use folkmoot_node::{Change, Moment, Node, Position, ResolvedDocument, WatchError, WatchEvent};
use futures::StreamExt;

use super::feed::Events;
use crate::http::caller::Caller;
use crate::http::problem::{Kind, Problem, bad_position};
use crate::http::serve::Api;
use crate::http::wire;
use crate::resources::watch::KEEP_ALIVE;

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
                return Ok((start.to_string(), self.live(caller.reader(&api.node), caller.clone(), start)?));
            }
        };
        // The live watch begins first, so no change falls between the two.
        let live = self.live(caller.reader(&api.node), caller.clone(), past.live)?;
        Ok((past.to_string(), self.replay(api.clone(), caller.clone(), past)?.chain(live).boxed()))
    }

    fn live(&self, node: Node, caller: Caller, start: Position) -> Result<Events, Problem> {
        let reader = caller.clone();
        let is_wanted = move |name: &str| reader.has_document(name);
        let mut changes = watch_names_where(node.data(), is_wanted, &self.prefix, Some(start), self.extras)?;
        let marks = self.extras.marks;
        let events = async_stream::stream! {
            // The start can be in the middle of a transaction, so it is no mark.
            if !marks {
                yield Ok(SubscriptionEvent::synced(start.to_string()));
            }
            loop {
                let newest = node.newest_position();
                yield Ok(match tokio::time::timeout(KEEP_ALIVE, changes.next()).await {
                    // Changes of other documents would otherwise make the client's position expire.
                    Err(_) => SubscriptionEvent::synced(newest.to_string()),
                    Ok(Some(WatchItem::Mark(position))) => SubscriptionEvent::synced(position.to_string()),
                    Ok(Some(WatchItem::Event(change))) => match change {
                        WatchEvent::Change(Change { position, address, document, .. }) => {
                            event(&address, document, None, position.to_string())
                        }
                        WatchEvent::Conflict { sources, .. } if !caller.may_see(&sources) => continue,
                        WatchEvent::Conflict { note, ended: true, .. } => SubscriptionEvent::ConflictEnded(note),
                        WatchEvent::Conflict { note, .. } => SubscriptionEvent::Conflict(note),
                    },
                    Ok(None) => break,
                });
            }
            yield Err(Problem::from(WatchError::Expired { oldest: None }));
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
            let (changes, coverage) =
                replay_where(node.data(), move |name| caller.has_document(name), &prefix, &from).await?;
            let first = coverage.at;
            let skipped = start.sent.unwrap_or(0);
            let position = |time: Time, sent| {
                ReplayPosition { live: start.live, sent: Some(sent), time: time.to_string() }.to_string()
            };
            // The node may have dropped old history while the client was away.
            if start.sent.is_none() || !coverage.complete {
                yield SubscriptionEvent::Replay(Replay { coverage, position: position(first, skipped) });
            }
            let mut time = first;
            let mut count = 0;
            for await change in changes {
                let PastChange { at, address, document } = change?;
                count = if at == time { count + 1 } else { 1 };
                time = at;
                if at != first || count > skipped {
                    yield event(&address, document, Some(at), position(at, count));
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

fn event(
    address: &Address,
    document: Option<ResolvedDocument>,
    at: Option<Time>,
    position: String,
) -> SubscriptionEvent {
    let collection = address.collection().to_owned();
    let id = address.id();
    match document.map(|resolved| wire::document(id, resolved)) {
        Some(document) => SubscriptionEvent::Put(DocumentPut { collection, document, at, position }),
        None => SubscriptionEvent::Delete(DocumentDeleted { collection, id: id.to_owned(), at, position }),
    }
}

//! The kinds of subscriptions. Each kind checks its options, and turns a position into a stream of events.
//!
//! Only the kind knows what its positions mean. If it cannot resume, it returns the problem `position-expired`.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::base::pattern::NamePattern;
use folkmoot_contract::{AlertView, ConflictNote, InboxItem, Role, Subscribe, SubscriptionEvent};
use folkmoot_fleet::messages::Inbox;
use folkmoot_node::data::filtered::FilteredWatchSpec;
use folkmoot_node::data::watch::{conflict_notes, watch_change_signal, watch_conflicts};
use folkmoot_node::{DataSources, InboxEvent, Node, Position, WatchError, WatchEvent};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::watch::Watch;
use crate::changes::{PREFIX_BYTES_MAX, PreparedEvent, check_typos, filtered, interest_of};
use crate::http::caller::Caller;
use crate::http::permission::{Permission, Subject};
use crate::http::problem::{Kind, Problem};
use crate::http::serve::Api;
use crate::http::wire;
use crate::http::wire::inbox_item;
use crate::resources::messages::{check_receiver, for_caller, position};

/// The node reads this many conflicts at once. So it holds the replica's lock briefly, and keeps few notes in memory.
const CONFLICTS_AT_ONCE: usize = 32;
/// The node evaluates its alerts at the same interval.
const ALERTS_EVERY: Duration = Duration::from_secs(1);
/// The pause after each `changed`. So a busy collection costs a client only four events per second.
const CHANGED_PAUSE: Duration = Duration::from_millis(250);
/// The prefix of an `alerts` position until the event `synced` is sent.
const UNSYNCED: &str = "new-";

/// The stream ends if another connection resumes it, or if the node stops.
pub(super) type Events = BoxStream<'static, Result<PreparedEvent, Problem>>;

pub(super) enum Feed {
    Docs(FilteredWatchSpec),
    Watch(Watch),
    Changes { prefix: String },
    Conflicts { prefix: String },
    Messages(Inbox),
    Alerts,
}

impl Feed {
    /// Checks the options, and that the caller may subscribe.
    pub async fn of(api: &Api, caller: &Caller, request: &Subscribe) -> Result<Self, Problem> {
        let refuse = |detail: &str| Err(Problem::new(Kind::BadParameter, detail));
        let prefix = request.prefix.as_deref().unwrap_or_default();
        let check_prefix = || caller.check_any(NamePattern::new(prefix).start());
        match (request.kind.as_str(), &request.filter) {
            _ if prefix.len() > PREFIX_BYTES_MAX => refuse("`prefix` is longer than any name of a document"),
            (kind, _) if kind != "watch" && (request.from.is_some() || request.conflicts) => {
                refuse("only a `watch` without a filter takes `from` and `conflicts`: leave them out")
            }
            (kind, _) if request.marks && kind != "docs" && kind != "watch" => {
                refuse("only `docs` and `watch` take `marks`: leave it out")
            }
            ("messages", None) if prefix.is_empty() => {
                let Some(name) = request.name.clone() else {
                    return refuse("`messages` needs the `name` of a receiver");
                };
                let inbox = Inbox { name, groups: request.groups.clone(), task: request.task.clone() };
                check_receiver(caller, &inbox)?;
                Ok(Self::Messages(inbox))
            }
            ("messages", _) => refuse("`messages` takes `name`, `groups` and `task`: leave out `prefix` and `where`"),
            _ if request.name.is_some() || request.task.is_some() || !request.groups.is_empty() => {
                refuse("only `messages` takes `name`, `groups` and `task`: leave them out")
            }
            ("docs", _) => Self::of_docs(api, caller, request).await,
            ("watch", None) => check_prefix().map(|()| Self::Watch(Watch::of(request))),
            ("changes", None) => check_prefix().map(|()| Self::Changes { prefix: prefix.to_owned() }),
            ("conflicts", None) => {
                check_prefix()?;
                Ok(Self::Conflicts { prefix: prefix.to_owned() })
            }
            ("alerts", None) if prefix.is_empty() => {
                Permission::Needs(Role::Read, Subject::Cluster).check(caller, &[])?;
                Ok(Self::Alerts)
            }
            ("watch" | "changes" | "conflicts", _) => refuse("only `docs` takes a filter: leave out `where`"),
            ("alerts", _) => refuse("`alerts` takes no options: leave out `prefix` and `where`"),
            _ => refuse("unknown kind: use `docs`, `watch`, `changes`, `conflicts`, `alerts` or `messages`"),
        }
    }

    async fn of_docs(api: &Api, caller: &Caller, request: &Subscribe) -> Result<Self, Problem> {
        let Subscribe { prefix, filter, since, .. } = request;
        let interest = interest_of(caller, prefix.as_deref().unwrap_or(""), filter.as_deref().unwrap_or("true"))?;
        caller.check_any(&interest.prefix)?;
        if filter.is_some() && since.is_none() {
            let _permit = api.sockets.filter_checks.enter_as(caller.token().map(|token| token.id.as_str())).await?;
            check_typos(&api.node, caller, &interest).await?;
        }
        Ok(Self::Docs(FilteredWatchSpec { marks: request.marks, ..interest }))
    }

    /// The maximum number of watches that this feed needs on the node.
    pub fn watches(&self) -> usize {
        // `follow` refuses an invalid inbox.
        if let Self::Messages(inbox) = self { inbox.prefixes().map_or(0, |prefixes| prefixes.len()) } else { 1 }
    }

    /// True if the feed answers this problem with `gap` and its current state. A watch has no state, so it ends.
    pub(super) fn restarts_after(&self, problem: &Problem) -> bool {
        problem.kind() == Kind::PositionExpired && !matches!(self, Self::Watch(_))
    }

    /// Returns the position before the first event, and the events. Without `since`, they begin with the state.
    pub fn follow(&self, api: &Arc<Api>, caller: &Caller, since: Option<&str>) -> Result<(String, Events), Problem> {
        // An empty state would make the client believe that everything was deleted.
        if !matches!(self, Self::Alerts) {
            api.node.data().check_has_data()?;
        }
        match self {
            Self::Docs(interest) => docs(&caller.reader(&api.node), interest, since),
            Self::Watch(watch) => watch.follow(api, caller, since),
            Self::Changes { prefix } => changes(&api.node, caller.clone(), prefix, since),
            Self::Conflicts { prefix } => conflicts(api.node.clone(), caller.clone(), prefix.clone(), since),
            Self::Messages(inbox) => messages(&api.node, caller, inbox, since),
            Self::Alerts => Ok(alerts(api.clone(), since)),
        }
    }
}

fn parse(position: &str) -> Result<Position, WatchError> {
    position.parse().map_err(|_| WatchError::Forgotten)
}

fn docs(node: &Node, interest: &FilteredWatchSpec, since: Option<&str>) -> Result<(String, Events), Problem> {
    let (start, events) = filtered(node, interest, since.map(parse).transpose()?)?;
    Ok((start.to_string(), events.map_ok(|(_, event)| event).map_err(Problem::from).boxed()))
}

/// There is only one position. A resume begins with `changed`, because a document may have changed meanwhile.
fn changes(node: &Node, caller: Caller, prefix: &str, since: Option<&str>) -> Result<(String, Events), Problem> {
    let position = || "now".to_owned();
    let changes = watch_change_signal(node.data(), prefix, move |name| caller.has_document(name))?;
    let is_new = since.is_none();
    let events = async_stream::stream! {
        yield match is_new {
            true => SubscriptionEvent::synced(position()),
            false => SubscriptionEvent::Changed { position: position() },
        };
        for await () in changes {
            yield SubscriptionEvent::Changed { position: position() };
            tokio::time::sleep(CHANGED_PAUSE).await;
        }
    };
    Ok((since.unwrap_or_default().to_owned(), events.map(PreparedEvent::from).map(Ok).boxed()))
}

/// Uses the watch's position. During the initial state, it appends a slash and the id of the last conflict.
fn conflicts(node: Node, caller: Caller, prefix: String, since: Option<&str>) -> Result<(String, Events), Problem> {
    // The watch begins before the list is read, so no change falls between the two.
    let first = since.map_or_else(|| format!("{}/", node.newest_position()), str::to_owned);
    let (start, mut after) = match first.split_once('/') {
        Some((start, after)) => (parse(start)?, Some(after.to_owned())),
        None => (parse(&first)?, None),
    };
    let changes = watch_conflicts(node.data(), &prefix, start)?;
    let names = NamePattern::new(&prefix);
    let is_wanted = move |sources: &DataSources| names.matches(&sources.document) && caller.may_see(sources);
    let events = async_stream::stream! {
        while let Some(last) = after {
            let notes = conflict_notes(node.data(), &last, CONFLICTS_AT_ONCE);
            after = notes.last().map(|(note, _)| note.id.clone());
            for (note, _) in notes.into_iter().filter(|(_, sources)| is_wanted(sources)) {
                let position = format!("{start}/{}", note.id);
                yield Ok(SubscriptionEvent::Conflict(ConflictNote { position, ..note }));
            }
            match after {
                Some(_) => tokio::task::yield_now().await,
                None => yield Ok(SubscriptionEvent::synced(start.to_string())),
            }
        }
        for await change in changes {
            if let WatchEvent::Conflict { note, sources, ended, .. } = change && is_wanted(&sources) {
                let event = if ended { SubscriptionEvent::ConflictEnded } else { SubscriptionEvent::Conflict };
                yield Ok(event(note));
            }
        }
        yield Err(Problem::from(WatchError::Expired { oldest: None }));
    };
    Ok((first, events.map_ok(PreparedEvent::from).boxed()))
}

/// A position names the messages that were delivered. So it is valid at every node.
fn messages(node: &Node, caller: &Caller, inbox: &Inbox, since: Option<&str>) -> Result<(String, Events), Problem> {
    let events = for_caller(node, caller).subscribe(inbox.clone(), position(since)?)?;
    let convert = |event| match event {
        InboxEvent::Synced(position) => SubscriptionEvent::synced(position.to_string()),
        InboxEvent::Delivery(delivery, position) => match inbox_item(delivery, &position) {
            InboxItem::Message(message) => SubscriptionEvent::Message(message),
            InboxItem::Dropped(dropped) => SubscriptionEvent::Dropped(dropped),
        },
    };
    Ok((since.unwrap_or_default().to_owned(), events.map(convert).map(PreparedEvent::from).map(Ok).boxed()))
}

/// A position is the hash of the last list. So it is valid at every node.
fn alerts(api: Arc<Api>, since: Option<&str>) -> (String, Events) {
    let first = since.unwrap_or(UNSYNCED).to_owned();
    let mut is_synced = !first.starts_with(UNSYNCED);
    let mut sent = first.trim_start_matches(UNSYNCED).to_owned();
    let events = async_stream::stream! {
        loop {
            let list = api.sockets.alerts.current(&api.node);
            if list.hash != sent {
                sent.clone_from(&list.hash);
                let position = format!("{}{sent}", if is_synced { "" } else { UNSYNCED });
                yield SubscriptionEvent::Alerts { alerts: list.firing.clone(), position };
            }
            if !std::mem::replace(&mut is_synced, true) {
                yield SubscriptionEvent::synced(sent.clone());
            }
            tokio::time::sleep_until(list.until).await;
        }
    };
    (first, events.map(PreparedEvent::from).map(Ok).boxed())
}

/// The node's firing alerts. All subscriptions share one reading.
#[derive(Debug, Default)]
pub(super) struct Alerts(Mutex<Option<Arc<FiringList>>>);

#[derive(Debug)]
struct FiringList {
    firing: Vec<AlertView>,
    hash: String,
    until: Instant,
}

impl Alerts {
    fn current(&self, node: &Node) -> Arc<FiringList> {
        let mut last = self.0.lock();
        if let Some(list) = last.as_ref().filter(|list| Instant::now() < list.until) {
            return list.clone();
        }
        let firing = node.alerts().firing();
        // The hash leaves out `at`, because it differs between nodes.
        let texts: Vec<_> = firing.iter().map(|alert| (&alert.kind, alert.severity, &alert.text)).collect();
        let hash = format!("{:016x}", xxh3_64(wire::text(&texts).as_bytes()));
        last.insert(Arc::new(FiringList { firing, hash, until: Instant::now() + ALERTS_EVERY })).clone()
    }
}

//! Who is on a connection, and how far this client is behind.

use std::collections::BTreeMap;

use folkmoot_contract::SocketClient;
use folkmoot_fleet::messages::{Inbox, Position};
use tokio::time::Instant;

use super::subscription::Subscriber;
use crate::resources::messages::for_caller;

/// The count of one inbox stops here, because it has to read the messages.
const COUNTED_MAX: usize = 1_000;

/// The connection and its subscriptions keep this up to date.
#[derive(Clone, Default)]
pub(super) struct Backlog {
    pub address: Option<String>,
    pub subscriptions: usize,
    /// The inbox of each subscription to `messages`, and its position.
    pub inboxes: BTreeMap<u64, (Inbox, String)>,
    pub unacknowledged: usize,
    /// The time since which the node waits for the next acknowledgement.
    pub since: Option<Instant>,
}

pub(super) async fn describe(subscriber: &Subscriber) -> SocketClient {
    let Backlog { address, subscriptions, inboxes, unacknowledged, since } = subscriber.backlog.lock().clone();
    let mut backlog = unacknowledged;
    // If everything is acknowledged, no message waits.
    if unacknowledged > 0 {
        for (inbox, position) in inboxes.values() {
            backlog += count_unread(subscriber, inbox, position.parse().unwrap_or_default()).await;
        }
    }
    SocketClient {
        workers: inboxes.into_values().map(|(inbox, _)| inbox.name).collect(),
        token: subscriber.caller.token().map(|token| token.id.clone()),
        address,
        subscriptions: subscriptions as u64,
        backlog: backlog as u64,
        stalled_ms: since.map_or(0, |since| since.elapsed().as_millis() as u64),
    }
}

async fn count_unread(subscriber: &Subscriber, inbox: &Inbox, mut position: Position) -> usize {
    let messages = for_caller(&subscriber.api.node, &subscriber.caller);
    let mut count = 0;
    while let Ok(page) = messages.read(inbox, &position, COUNTED_MAX - count).await {
        count += page.messages().count();
        if !page.more || count >= COUNTED_MAX {
            break;
        }
        position = page.next();
        tokio::task::yield_now().await;
    }
    count
}

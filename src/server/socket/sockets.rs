//! The state that all WebSockets of a node share: their limits, and the numbers for the summary and the metrics.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use folkmoot_contract::{SocketSummary, SocketToken};
use folkmoot_node::Metric;
use folkmoot_node::monitoring::alerts::limits::{Limit, LimitUsage};
use folkmoot_node::runtime::metrics::{counter, gauge, labelled};
use folkmoot_node::runtime::ring::WATCHES_MAX;
use parking_lot::Mutex;

use super::backlog::describe;
use super::delta::DeltaPool;
use super::feed::Alerts;
use super::link::End;
use super::memory::Pools;
use super::pace::Pace;
use super::subscription::Subscriber;
use crate::http::permits::PermitPool;

/// A subscription needs at least one of the node's watches.
const SUBSCRIPTIONS_MAX: usize = WATCHES_MAX / 2;
/// A subscription to `messages` needs a watch for each mailbox. A quarter of the watches is reserved for `/v1/watch`,
/// for the node itself, and for programs that embed the node.
const SUBSCRIBED_WATCHES_MAX: usize = WATCHES_MAX / 4 * 3;
/// Checking a new filter runs a search. More checks at once would take the threads that HTTP searches need.
const FILTER_CHECKS_MAX: usize = 32;

#[derive(Debug)]
pub(crate) struct Sockets {
    pub connections: PermitPool,
    pub(super) subscriptions: PermitPool,
    pub(super) watches: PermitPool,
    pub(super) filter_checks: PermitPool,
    pub(super) pools: Pools,
    pub(super) deltas: DeltaPool,
    pub(super) pace: Pace,
    pub(super) alerts: Alerts,
    /// Each connection holds a clone while its next event waits for an acknowledgement.
    pub(super) waiting: Arc<()>,
    pub(super) events: AtomicU64,
    open: Mutex<BTreeMap<u64, Weak<Subscriber>>>,
    closed: Mutex<BTreeMap<String, u64>>,
}

impl Sockets {
    pub fn new(connections_max: usize) -> Self {
        Self {
            connections: PermitPool::new(connections_max, "WebSockets are open"),
            subscriptions: PermitPool::new(SUBSCRIPTIONS_MAX, "subscriptions are open"),
            watches: PermitPool::new(SUBSCRIBED_WATCHES_MAX, "mailboxes and prefixes are watched"),
            filter_checks: PermitPool::new(FILTER_CHECKS_MAX, "new filters are being checked"),
            pools: Pools::new(),
            deltas: DeltaPool::default(),
            pace: Pace::new(std::thread::available_parallelism().map_or(1, usize::from)),
            alerts: Alerts::default(),
            waiting: Arc::new(()),
            events: AtomicU64::new(0),
            open: Mutex::default(),
            closed: Mutex::default(),
        }
    }

    /// Returns the number of the connection, for [`Sockets::on_close`].
    pub(super) fn on_open(&self, subscriber: &Arc<Subscriber>) -> u64 {
        let mut open = self.open.lock();
        let number = open.last_key_value().map_or(0, |(last, _)| last + 1);
        open.insert(number, Arc::downgrade(subscriber));
        number
    }

    pub(super) fn on_close(&self, number: u64, reason: &str) {
        self.open.lock().remove(&number);
        *self.closed.lock().entry(reason.to_owned()).or_default() += 1;
    }

    pub(super) async fn summary(&self) -> SocketSummary {
        let open: Vec<Arc<Subscriber>> = self.open.lock().values().filter_map(Weak::upgrade).collect();
        let mut clients = Vec::with_capacity(open.len());
        for subscriber in open {
            clients.push(describe(&subscriber).await);
            tokio::task::coop::consume_budget().await;
        }
        clients.sort_by_key(|client| Reverse(client.backlog));
        let subscriptions = self.subscriptions.by_token();
        let token = |(id, connections): (String, usize)| SocketToken {
            connections: connections as u64,
            subscriptions: subscriptions.get(&id).map_or(0, |count| *count as u64),
            id,
        };
        SocketSummary { tokens: self.connections.by_token().into_iter().map(token).collect(), clients, ..self.totals() }
    }

    fn totals(&self) -> SocketSummary {
        SocketSummary {
            connections: self.connections.taken() as u64,
            connections_max: self.connections.max as u64,
            subscriptions: self.subscriptions.taken() as u64,
            subscriptions_max: self.subscriptions.max as u64,
            waiting: Arc::strong_count(&self.waiting) as u64 - 1,
            reserved_bytes: self.pools.reserved_bytes() as u64,
            events: self.events.load(Ordering::Relaxed),
            closed: self.closed.lock().clone(),
            tokens: Vec::new(),
            clients: Vec::new(),
        }
    }

    pub fn usage(&self) -> Vec<LimitUsage> {
        let subscriptions = self.subscriptions.usage(Limit::Subscriptions);
        [self.connections.usage(Limit::Sockets), subscriptions, self.watches.usage(Limit::SubscribedWatches)].concat()
    }

    pub fn metrics(&self) -> Vec<Metric> {
        let totals = self.totals();
        let evictions = self.deltas.evictions.load(Ordering::Relaxed);
        let mut metrics = vec![
            gauge("folkmoot_ws_connections", "Open WebSockets", totals.connections as f64),
            gauge("folkmoot_ws_subscriptions", "Subscriptions of all WebSockets", totals.subscriptions as f64),
            gauge("folkmoot_ws_waiting", "WebSockets that wait for an acknowledgement", totals.waiting as f64),
            gauge("folkmoot_ws_reserved_bytes", "Memory of unsent events over 4 KiB", totals.reserved_bytes as f64),
            counter("folkmoot_ws_events", "Events sent over WebSockets", totals.events),
            counter("folkmoot_ws_delta_evictions", "Documents that found no room for their next delta", evictions),
        ];
        metrics.extend(End::NAMES.map(|reason| {
            let count = totals.closed.get(reason).copied().unwrap_or_default();
            labelled(counter("folkmoot_ws_closed", "WebSockets that ended", count), [("reason", reason)])
        }));
        metrics
    }
}

//! Carries the measurements of hosts, such as their load. They change all the time and few nodes read them, so they are
//! not stored as replicated documents: they have no dot, no signature and no place in the log.
//!
//! A member sends its metrics with the heartbeats on its steady links (those with regular heartbeats), and to one
//! voter: its *home*. A node that reads the metrics of all hosts asks the voters. Without a voter, it asks its
//! neighbours.

use std::collections::{BTreeMap, BTreeSet};

use super::member::Members;
use super::membership::MembershipContext;
use crate::clock::NodeId;
use crate::engine::message::{HOST_METRICS_BYTES_MAX, HostMetrics, Message};
use crate::engine::paxos::Voters;
use crate::engine::{Config, Liveness, Now};

/// A node asks at most this often, in ms.
const REQUEST_PAUSE_MS: u64 = 2_000;

/// The latest metrics of each host that this node knows, such as its load, and the progress of this node's last request
/// for them.
#[derive(Debug, Default)]
pub(super) struct HostMetricsTable {
    known: BTreeMap<NodeId, ReceivedHostMetrics>,
    /// The peers that have not answered this node's last question.
    awaited: BTreeSet<NodeId>,
    next_request_ms: u64,
}

/// The latest metrics of one host, with the time at which this node got them, so that their age can be computed later.
#[derive(Debug)]
struct ReceivedHostMetrics {
    /// The metrics at the time `at_ms`.
    metrics: HostMetrics,
    at_ms: u64,
    /// True if the host has ever sent its metrics to this node itself. Only these are passed on.
    is_direct: bool,
}

impl ReceivedHostMetrics {
    fn at(&self, now: Now) -> HostMetrics {
        let age_ms = self.metrics.age_ms.saturating_add(now.mono_ms().saturating_sub(self.at_ms));
        HostMetrics { age_ms, ..self.metrics.clone() }
    }
}

impl HostMetricsTable {
    fn record(&mut self, metrics: HostMetrics, is_direct: bool, now: Now) {
        let known = self.known.get(&metrics.node);
        if known.is_none_or(|known| metrics.age_ms <= known.at(now).age_ms) {
            let is_direct = is_direct || known.is_some_and(|known| known.is_direct);
            self.known.insert(metrics.node, ReceivedHostMetrics { metrics, at_ms: now.mono_ms(), is_direct });
        }
    }

    pub fn forget(&mut self, node: &NodeId) {
        self.known.remove(node);
    }

    pub fn get(&self, node: &NodeId, now: Now) -> Option<HostMetrics> {
        self.known.get(node).map(|known| known.at(now))
    }

    pub fn awaited(&self) -> &BTreeSet<NodeId> {
        &self.awaited
    }

    pub fn may_request(&self, members: &Members, config: &Config, now: Now) -> bool {
        let is_large = members.present_len() > config.limits.voters;
        is_large && now.mono_ms() >= self.next_request_ms
    }

    /// Sets the metrics of this host. Longer ones than [`HOST_METRICS_BYTES_MAX`] are a bug of the caller.
    pub fn set_own(&mut self, values: &[u8], cx: &MembershipContext<'_>) {
        assert!(values.len() <= HOST_METRICS_BYTES_MAX, "the metrics of a host have {} bytes", values.len());
        self.record(HostMetrics { node: cx.own.id.node, age_ms: 0, values: values.into() }, true, cx.now);
    }

    /// Sends the metrics of this host, unless the peer has them.
    pub fn send_own(&self, peer: NodeId, cx: &mut MembershipContext<'_>) {
        let Some((own, link)) = self.known.get(&cx.own.id.node).zip(cx.peers.link_mut(&peer)) else {
            return;
        };
        if link.host_metrics_ms.replace(own.at_ms) != Some(own.at_ms) {
            cx.send(peer, &Message::HostMetrics { answers: false, hosts: vec![own.at(cx.now)] });
        }
    }

    /// Asks the voters for the metrics of all hosts, or the neighbours if no voter can answer.
    pub fn request(&mut self, members: &Members, cx: &mut MembershipContext<'_>) {
        if !self.may_request(members, cx.config, cx.now) {
            return;
        }
        let can_answer = |node: &NodeId| {
            let peer = cx.peers.get(node).filter(|peer| peer.liveness != Liveness::Down);
            peer.is_some_and(|peer| peer.established().is_some())
        };
        let mut asked = cx.electorate.voters.map(Voters::nodes).unwrap_or_default();
        asked.retain(can_answer);
        if asked.is_empty() && !cx.electorate.is_local_voter() {
            asked.extend(cx.peers.established_ids().filter(can_answer));
        }
        asked.iter().for_each(|peer| cx.send(*peer, &Message::AskHostMetrics));
        self.awaited = asked;
        self.next_request_ms = cx.now.mono_ms() + REQUEST_PAUSE_MS;
    }

    pub fn on_request(&self, peer: NodeId, cx: &mut MembershipContext<'_>) {
        let direct = self.known.values().filter(|known| known.is_direct);
        cx.send(peer, &Message::HostMetrics { answers: true, hosts: direct.map(|known| known.at(cx.now)).collect() });
    }

    pub fn on_metrics(
        &mut self,
        peer: NodeId,
        answers: bool,
        hosts: Vec<HostMetrics>,
        members: &Members,
        cx: &MembershipContext<'_>,
    ) {
        if answers {
            self.awaited.remove(&peer);
        }
        for host in hosts.into_iter().filter(|it| it.node != cx.own.id.node && members.is_present(&it.node)) {
            let is_direct = host.node == peer && !answers;
            self.record(host, is_direct, cx.now);
        }
    }
}

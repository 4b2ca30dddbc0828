//! Carries the measurements of hosts, such as their load. They change all the time and few nodes read them, so they are
//! not stored as replicated documents: they have no dot, no signature and no place in the log.
//!
//! A member sends its metrics with the heartbeats on its steady links (those with regular heartbeats), and to one
//! voter: its *home*. A node that reads the metrics of all hosts asks the voters. Without a voter, it asks its
//! neighbours.

use std::collections::{BTreeMap, BTreeSet};

use super::membership::Context;
use super::{Membership, MembershipView};
use crate::clock::NodeId;
use crate::engine::message::{HOST_METRICS_BYTES_MAX, HostMetrics, Message};
use crate::engine::paxos::Voters;
use crate::engine::{Liveness, Now};

/// A node asks at most this often, in ms.
const ASK_PAUSE_MS: u64 = 2_000;

/// The latest metrics of each host that this node knows, such as its load, and the progress of this node's last request
/// for them.
#[derive(Debug, Default)]
pub(super) struct Hosts {
    known: BTreeMap<NodeId, Known>,
    /// The peers that have not answered this node's last question.
    asked: BTreeSet<NodeId>,
    next_ask_ms: u64,
}

/// The latest metrics of one host, with the time at which this node got them, so that their age can be computed later.
#[derive(Debug)]
struct Known {
    /// The metrics at the time `at_ms`.
    metrics: HostMetrics,
    at_ms: u64,
    /// True if the host has ever sent its metrics to this node itself. Only these are passed on.
    is_direct: bool,
}

impl Known {
    fn at(&self, now: Now) -> HostMetrics {
        let age_ms = self.metrics.age_ms.saturating_add(now.mono_ms().saturating_sub(self.at_ms));
        HostMetrics { age_ms, ..self.metrics.clone() }
    }
}

impl Hosts {
    fn note(&mut self, metrics: HostMetrics, is_direct: bool, now: Now) {
        let known = self.known.get(&metrics.node);
        if known.is_none_or(|known| metrics.age_ms <= known.at(now).age_ms) {
            let is_direct = is_direct || known.is_some_and(|known| known.is_direct);
            self.known.insert(metrics.node, Known { metrics, at_ms: now.mono_ms(), is_direct });
        }
    }

    pub fn forget(&mut self, node: &NodeId) {
        self.known.remove(node);
    }
}

impl MembershipView<'_> {
    /// The newest metrics of a host that this node has.
    pub fn host_metrics(&self, node: &NodeId, now: Now) -> Option<HostMetrics> {
        self.membership.hosts.known.get(node).map(|known| known.at(now))
    }

    /// True if this node must ask for the metrics of some hosts, and has not asked just now.
    pub fn may_ask_for_host_metrics(&self, now: Now) -> bool {
        let is_large = self.membership.members.present_len() > self.config.limits.voters;
        is_large && now.mono_ms() >= self.membership.hosts.next_ask_ms
    }

    /// True until all live peers have answered the last question.
    pub fn awaits_host_metrics(&self) -> bool {
        self.membership.hosts.asked.iter().any(|node| self.link_liveness(node) == Liveness::Alive)
    }
}

impl Membership {
    /// Sets the metrics of this host. Longer ones than [`HOST_METRICS_BYTES_MAX`] are a bug of the caller.
    pub fn set_host_metrics(&mut self, values: &[u8], cx: &Context<'_>) {
        assert!(values.len() <= HOST_METRICS_BYTES_MAX, "the metrics of a host have {} bytes", values.len());
        self.hosts.note(HostMetrics { node: cx.own.id.node, age_ms: 0, values: values.into() }, true, cx.now);
    }

    /// Sends the metrics of this host, unless the peer has them.
    pub(super) fn send_host_metrics(&self, peer: NodeId, cx: &mut Context<'_>) {
        let Some((own, link)) = self.hosts.known.get(&cx.own.id.node).zip(cx.peers.link_mut(&peer)) else { return };
        if link.host_metrics_ms.replace(own.at_ms) != Some(own.at_ms) {
            cx.send(peer, &Message::HostMetrics { answers: false, hosts: vec![own.at(cx.now)] });
        }
    }

    pub fn ask_for_host_metrics(&mut self, cx: &mut Context<'_>) {
        if !self.view(cx).may_ask_for_host_metrics(cx.now) {
            return;
        }
        let can_answer = |node: &NodeId| {
            let peer = cx.peers.get(node).filter(|peer| peer.liveness != Liveness::Down);
            peer.is_some_and(|peer| peer.established().is_some())
        };
        let mut asked = cx.electorate.voters.map(Voters::nodes).unwrap_or_default();
        asked.retain(can_answer);
        if asked.is_empty() && !cx.electorate.votes_here() {
            asked.extend(cx.peers.neighbours().filter(can_answer));
        }
        asked.iter().for_each(|peer| cx.send(*peer, &Message::AskHostMetrics));
        self.hosts.asked = asked;
        self.hosts.next_ask_ms = cx.now.mono_ms() + ASK_PAUSE_MS;
    }

    pub fn on_ask_host_metrics(&self, peer: NodeId, cx: &mut Context<'_>) {
        let direct = self.hosts.known.values().filter(|known| known.is_direct);
        cx.send(peer, &Message::HostMetrics { answers: true, hosts: direct.map(|known| known.at(cx.now)).collect() });
    }

    pub fn on_host_metrics(&mut self, peer: NodeId, answers: bool, hosts: Vec<HostMetrics>, cx: &Context<'_>) {
        if answers {
            self.hosts.asked.remove(&peer);
        }
        for host in hosts.into_iter().filter(|it| it.node != cx.own.id.node && self.members.is_present(&it.node)) {
            let is_direct = host.node == peer && !answers;
            self.hosts.note(host, is_direct, cx.now);
        }
    }
}

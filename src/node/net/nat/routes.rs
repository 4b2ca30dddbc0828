//! Decides when to open a *circuit* (a relayed connection) to a member, and through which relay. The caller passes in
//! the time, in ms.
//!
//! A *round* tries each relay once, the best first, and each failed round doubles the wait. A long wait does not delay
//! a reconnection, because a member that comes back opens its own circuits.

use std::collections::BTreeMap;

use folkmoot_core::clock::NodeId;
use xxhash_rust::xxh3::xxh3_64;

use crate::net::backoff::{Backoff, Urgency};

/// A direct dial gets this head start, unless one has failed already. RFC 8305 uses the same delay.
const HEAD_START_MS: u64 = 250;
/// The failed attempts are forgotten only when a connection has lasted this long. So this node also backs off from a
/// peer that closes every connection at once.
const STABLE_MS: u64 = 2_000;
/// The maximum number of concurrent attempts. It lets a node reach a full mesh in one step.
const DIALS_MAX: usize = 32;

/// How well a peer suits as a relay, which forwards a connection to a member that this node cannot dial. The variants
/// are ordered from best to worst, and the node tries the best relay first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RelayRank {
    /// All members can dial the peer, and it is in the region of this node.
    Near,
    /// All members can dial the peer, but it is in another region.
    Far,
    /// The peer may be behind a NAT itself.
    Doubtful,
    /// The peer is silent. Its circuits move to other relays.
    Down,
}

#[derive(Debug)]
pub(super) struct CircuitPlanner {
    local: NodeId,
    backoff: Backoff,
    relays: BTreeMap<NodeId, RelayRank>,
    targets: BTreeMap<NodeId, CircuitAttempts>,
}

#[derive(Debug)]
struct CircuitAttempts {
    attempts: usize,
    due_at: u64,
    is_dialling: bool,
    /// The last time at which the member had no connection.
    wanted_at: u64,
}

impl CircuitPlanner {
    pub fn new(local: NodeId, backoff: Backoff) -> Self {
        Self { local, backoff, relays: BTreeMap::new(), targets: BTreeMap::new() }
    }

    /// Sets the usable relays. A new one is tried at once.
    pub fn set_relays(&mut self, relays: BTreeMap<NodeId, RelayRank>, now: u64) {
        if relays.keys().any(|relay| !self.relays.contains_key(relay)) {
            for target in self.targets.values_mut().filter(|target| target.attempts > 0) {
                target.attempts = 0;
                target.due_at = now;
            }
        }
        self.relays = relays;
    }

    /// Takes the members without a connection, and for each whether a direct dial has failed. Returns the members to
    /// dial now, each with its relay.
    pub fn start_due_dials(&mut self, wanted: &[(NodeId, bool)], now: u64) -> Vec<(NodeId, NodeId)> {
        self.targets.retain(|_, target| target.is_dialling || now < target.wanted_at + STABLE_MS);
        let room = DIALS_MAX.saturating_sub(self.targets.values().filter(|target| target.is_dialling).count());
        let mut dials = Vec::new();
        for (id, has_failed) in wanted {
            let due_at = if *has_failed { now } else { now + HEAD_START_MS };
            let target = self.targets.entry(*id).or_insert(CircuitAttempts {
                attempts: 0,
                due_at,
                is_dialling: false,
                wanted_at: now,
            });
            target.wanted_at = now;
            if target.is_dialling || target.due_at > now || self.relays.is_empty() || dials.len() == room {
                continue;
            }
            // The hash spreads the circuits over the relays.
            let mut relays: Vec<_> = self.relays.iter().collect();
            relays.sort_by_key(|(relay, rank)| (**rank, xxh3_64([self.local.0, id.0, relay.0].as_flattened())));
            dials.push((*id, *relays[target.attempts % relays.len()].0));
            target.attempts += 1;
            let rounds = if target.attempts.is_multiple_of(relays.len()) { target.attempts / relays.len() } else { 0 };
            target.is_dialling = true;
            target.due_at = now + self.backoff.next_delay_ms(rounds as u32, Urgency::None);
        }
        dials
    }

    /// An attempt has ended, with or without a connection.
    pub fn on_dial_ended(&mut self, id: &NodeId) {
        if let Some(target) = self.targets.get_mut(id) {
            target.is_dialling = false;
        }
    }

    /// False while a member needs a circuit, or has just got one. [`start_due_dials`](Self::start_due_dials) must then
    /// run more often than every [`STABLE_MS`], or it forgets the failed attempts.
    pub fn is_settled(&self) -> bool {
        self.targets.is_empty()
    }

    /// The time of the next call to [`start_due_dials`](Self::start_due_dials), if nothing else happens.
    pub fn next_due_ms(&self, now: u64) -> Option<u64> {
        self.targets.values().map(|target| target.due_at).filter(|at| *at > now).min()
    }
}

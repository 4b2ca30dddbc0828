//! Links between hosts. A link is ordered and reliable while it lasts, like the links of the real transport. When it
//! breaks, the messages on their way are lost, and its two ends notice at different times.
//!
//! A lost packet delays everything behind it in the stream. In addition, some kinds of messages may be dropped,
//! duplicated or overtaken, because the protocol tolerates it. A stream never does that, but relays and full send
//! windows have the same effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::message::Message;

use super::bandwidth::Outbox;
use super::nat::Circuit;
use super::rng::Rng;
use super::scenario::Network as Settings;

#[derive(Debug)]
pub struct Link {
    /// The indexes of the two hosts, in ascending order.
    pub ends: [usize; 2],
    /// The generation of each host when the link opened. A later process of the host cannot use the link.
    pub generations: [u64; 2],
    /// The node at each end when the link opened. A host that is replaced later runs another node.
    pub nodes: [NodeId; 2],
    /// For each end, `true` while it considers the link open.
    pub open: [bool; 2],
    /// Messages that wait for bandwidth, for each direction.
    pub(crate) outboxes: [Outbox; 2],
    /// Arrival time of the last message in each direction.
    arrives_us: [u64; 2],
    /// Messages that wait for a cut to end, for each direction.
    stuck: [Vec<Arc<[u8]>>; 2],
}

impl Link {
    pub fn side(&self, host: usize) -> usize {
        usize::from(self.ends[1] == host)
    }

    pub fn other(&self, host: usize) -> usize {
        self.ends[1 - self.side(host)]
    }
}

/// The current faults of the network, on top of the scenario's settings.
#[derive(Debug, Default)]
pub struct NetworkFaults {
    /// For each pair of hosts `(from, to)`, the number of faults that cut this direction.
    cut: BTreeMap<(usize, usize), usize>,
    pub loss: f64,
    pub factor: f64,
}

impl NetworkFaults {
    pub fn cut(&mut self, from: usize, to: usize) {
        *self.cut.entry((from, to)).or_default() += 1;
    }

    pub fn heal(&mut self, from: usize, to: usize) {
        if let Some(faults) = self.cut.get_mut(&(from, to)) {
            *faults -= 1;
            if *faults == 0 {
                self.cut.remove(&(from, to));
            }
        }
    }

    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut.contains_key(&(from, to))
    }
}

#[derive(Debug, Default)]
pub struct SimulatedNetwork {
    pub settings: Settings,
    pub faults: NetworkFaults,
    pub links: BTreeMap<u64, Link>,
    /// The links that each host considers open.
    open_at: BTreeMap<usize, BTreeSet<u64>>,
    /// For each pair of hosts, the link that both consider open. `opening` has the pairs that are still connecting.
    pub between: BTreeMap<(usize, usize), u64>,
    pub opening: BTreeSet<(usize, usize)>,
    /// For each pair of hosts behind NAT, the path of their latest link.
    pub(super) circuits: BTreeMap<(usize, usize), Circuit>,
    rng: Rng,
    seed: u64,
    next: u64,
}

/// The result of sending a message.
#[derive(Debug)]
pub enum Fate {
    /// The message arrives at this time, µs. `Twice` has the times of both copies.
    Arrives(u64),
    Twice(u64, u64),
    /// The message waits for a cut to end.
    Stuck,
    Dropped,
}

/// Returns the two host indexes in ascending order.
pub fn pair(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

impl SimulatedNetwork {
    pub fn new(settings: Settings, seed: u64) -> Self {
        Self {
            settings,
            faults: NetworkFaults { factor: 1.0, ..NetworkFaults::default() },
            rng: Rng::of(seed, "network"),
            seed,
            ..Self::default()
        }
    }

    /// The region of a host. Empty if the scenario has no regions.
    pub fn region(&self, host: usize) -> &str {
        let regions = &self.settings.regions;
        if regions.is_empty() { "" } else { &regions[host % regions.len()] }
    }

    /// The one-way delay without jitter, µs. Each pair of hosts keeps the same base delay for the whole run.
    pub fn delay_us(&self, from: usize, to: usize) -> u64 {
        if let Some(Circuit { relay, .. }) = self.circuits.get(&pair(from, to)) {
            return self.delay_us(from, *relay) + self.delay_us(*relay, to);
        }
        let settings = &self.settings;
        let regions = settings.regions.len();
        let ms = if regions > 0 {
            settings.region_delay_ms[from % regions][to % regions]
        } else {
            let (low, high) = pair(from, to);
            let mut rng = Rng::new(self.seed ^ (((low as u64) << 32) + high as u64 + 1));
            settings.delay_ms[0] + rng.unit() * (settings.delay_ms[1] - settings.delay_ms[0])
        };
        (ms * 1_000.0 * self.faults.factor) as u64
    }

    pub fn open(&mut self, a: (usize, u64, NodeId), b: (usize, u64, NodeId)) -> u64 {
        self.next += 1;
        let (low, low_generation, low_node) = a.min(b);
        let (high, high_generation, high_node) = a.max(b);
        let link = Link {
            ends: [low, high],
            generations: [low_generation, high_generation],
            nodes: [low_node, high_node],
            open: [true; 2],
            outboxes: Default::default(),
            arrives_us: [0; 2],
            stuck: Default::default(),
        };
        self.links.insert(self.next, link);
        for host in [low, high] {
            self.open_at.entry(host).or_default().insert(self.next);
        }
        self.between.insert((low, high), self.next);
        self.next
    }

    /// The links that a host considers open, in the order in which they were opened.
    pub fn open_links(&self, host: usize) -> impl Iterator<Item = (u64, &Link)> {
        let ids = self.open_at.get(&host).into_iter().flatten();
        ids.filter_map(|id| Some((*id, self.links.get(id)?)))
    }

    /// Sends a message from the host `from`, and decides if and when it arrives. Set `must` if the protocol depends on
    /// the message. Such a message is never dropped, duplicated or overtaken.
    pub fn send(&mut self, id: u64, from: usize, message: &Arc<[u8]>, must: bool, now_us: u64) -> Fate {
        let Some(link) = self.links.get_mut(&id) else { return Fate::Dropped };
        let side = link.side(from);
        let to = link.other(from);
        if self.faults.is_cut(from, to) {
            link.stuck[side].push(message.clone());
            return Fate::Stuck;
        }
        // A report names only what has changed since the last one. A real link breaks rather than lose it.
        if !must && self.rng.happens(self.settings.drop) && Message::kind(message) == "batch" {
            return Fate::Dropped;
        }
        let takes_us = self.takes_us(from, to);
        let overtaken = !must && self.rng.happens(self.settings.reorder);
        let doubled = !must && self.rng.happens(self.settings.duplicate);
        let late_us = self.rng.between(100, 40_000);
        let Some(link) = self.links.get_mut(&id) else { return Fate::Dropped };
        let at_us = (now_us + takes_us).max(link.arrives_us[side] + 1);
        if overtaken {
            return Fate::Arrives(at_us + late_us);
        }
        link.arrives_us[side] = at_us;
        if doubled { Fate::Twice(at_us, at_us + late_us) } else { Fate::Arrives(at_us) }
    }

    fn takes_us(&mut self, from: usize, to: usize) -> u64 {
        let mut us = self.delay_us(from, to) + self.rng.below((self.settings.jitter_ms * 1_000.0) as u64 + 1);
        let mut again_us = 2 * us + 20_000;
        let loss = self.settings.loss.max(self.faults.loss);
        // Resend a lost packet after a timeout, as TCP does. The first timeout is a round trip plus a margin. It
        // doubles with each loss.
        while self.rng.happens(loss) && again_us < 2_000_000 {
            us += again_us;
            again_us *= 2;
        }
        us
    }

    /// Removes and returns the messages that a cut has held back on their way from `from` to `to`. Groups them by link.
    pub fn unstick(&mut self, from: usize, to: usize) -> Vec<(u64, Vec<Arc<[u8]>>)> {
        let mut freed = Vec::new();
        for id in self.open_at.get(&from).into_iter().flatten() {
            let Some(link) = self.links.get_mut(id) else { continue };
            let side = link.side(from);
            if link.ends[side] == from && link.ends[1 - side] == to && !link.stuck[side].is_empty() {
                freed.push((*id, std::mem::take(&mut link.stuck[side])));
            }
        }
        freed
    }

    /// Closes one end of a link. Returns `true` once both ends are closed and the link is gone.
    pub fn close(&mut self, id: u64, host: usize) -> bool {
        let Some(link) = self.links.get_mut(&id) else { return true };
        let side = link.side(host);
        link.open[side] = false;
        if let Some(open) = self.open_at.get_mut(&host) {
            open.remove(&id);
        }
        link.stuck[side].clear();
        let ends = pair(link.ends[0], link.ends[1]);
        let gone = !link.open.contains(&true);
        if self.between.get(&ends) == Some(&id) {
            self.between.remove(&ends);
        }
        if gone {
            self.links.remove(&id);
        }
        gone
    }

    /// The time until one end of a link notices that the other end is gone, µs.
    pub fn notice_us(&mut self) -> u64 {
        let [low, high] = self.settings.notice_ms;
        self.rng.between(low, high) * 1_000
    }
}

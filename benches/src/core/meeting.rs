//! Measures how two replicas in this process catch up with each other.

use std::collections::VecDeque;
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::document::{Edit, Write};
use folkmoot_core::engine::message::{Message, PROTOCOL};
use folkmoot_core::engine::{Awaited, Input, LinkId, Now, Output, Replica};
use folkmoot_lab::documents::address;
use serde_json::json;

use super::fixture::{document, field, field_key, now, replica, state};
use super::harness::{Harness, timed};
use crate::measurement::{Target, median};

const FIELDS: usize = 20;
const RUNS: usize = 3;

/// Measures the time and the bytes of a catch-up.
pub fn catch_up(harness: &mut impl Harness) {
    for (cells, differ, target) in [
        (100_000, 1_000, Target::None),
        (100_000, 10_000, Target::AtMost(300.0)),
        (1_000_000, 10_000, Target::AtMost(300.0)),
    ] {
        let healed: Vec<(f64, f64, f64)> = (0..RUNS).map(|_| heal(cells, differ)).collect();
        let what = format!("catch-up: {} k cells, {} k differ", cells / 1_000, differ / 1_000);
        let (_, sent, packed) = healed[0];
        harness.value(what, target, "ms", median(healed.into_iter().map(|(ms, ..)| ms).collect()));
        let bytes = "… bytes sent, relative to the size of these cells";
        harness.value(bytes, Target::AtMost(1.2), "×", sent / packed);
        harness.value("… bytes sent per cell that differs", Target::None, "B", sent / differ as f64);
    }
    let mut pair = Pair::apart(100_000 / FIELDS, FIELDS);
    let ms = timed(|| pair.meet()).as_secs_f64() * 1e3;
    assert!(pair.agree());
    let digests = "… bytes sent to detect this, in both directions";
    harness.value("catch-up: 100 k cells, none differs", Target::AtMost(1.0), "ms", ms);
    harness.value(digests, Target::AtMost(200.0), "B", pair.heartbeat_bytes as f64);
    harness.value("… bytes sent in total, with the greeting", Target::None, "B", pair.bytes as f64);
}

/// Overwrites `differ` cells on one replica, and then connects the two replicas. The cells are spread evenly over the
/// documents. Returns the catch-up time in ms, the bytes sent, and the stored size of the changed cells.
pub fn heal(cells: usize, differ: usize) -> (f64, f64, f64) {
    let documents = cells / FIELDS;
    let mut pair = Pair::apart(documents, FIELDS);
    let mut packed = 0;
    for n in 0..differ {
        // Write the first field of every document, then the next field of every document.
        let (at, field_at) = (n * (documents / differ.min(documents)) % documents, n / documents);
        pair.write(1, &document(at), Edit::Set { field: field(field_at), value: json!(format!("healed-{n:06}")) });
        let key = field_key(field_at);
        let entries = pair.replicas[1].state().document(&document(at)).map_or(0, |d| d.entries_of(&key).len());
        packed += document(at).len() + key.len() + entries;
    }
    assert!(!pair.agree());
    let ms = timed(|| pair.meet()).as_secs_f64() * 1e3;
    assert!(pair.agree(), "both replicas have the same state");
    (ms, pair.bytes as f64, packed as f64)
}

const CONTESTED: usize = 10_000;

/// Two disconnected replicas write the same field of every document, and then reconnect. Measures the time until both
/// have listed and resolved all conflicts. Also measures the time to overwrite the conflicting values. For comparison,
/// another run writes different fields, which causes no conflicts.
pub fn conflicts(harness: &mut impl Harness) {
    let runs: Vec<[f64; 3]> = (0..RUNS).map(|_| [meeting(1).0, meeting(0).0, meeting(0).1]).collect();
    let of = |at: usize| median(runs.iter().map(|run| run[at]).collect());
    let (peaceful, contested, written_over) = (of(0), of(1), of(2));
    let rate = |ms: f64| CONTESTED as f64 / ms * 1e3;
    let found = "10 k conflicts after a partition: detect, resolve and list them";
    harness.value(found, Target::None, "conflicts/s", rate(contested));
    harness.value("… time relative to a partition without conflicts", Target::None, "×", contested / peaceful);
    harness.value("… overwrite them until no node lists a conflict", Target::None, "conflicts/s", rate(written_over));
}

/// Returns two durations in ms. The first covers the catch-up and the conflict detection. The second covers overwriting
/// the conflicts. Side 0 writes field 0, and side 1 writes the field with the index `apart`. So there are conflicts
/// only if `apart` is 0.
fn meeting(apart: usize) -> (f64, f64) {
    let mut pair = Pair::apart(CONTESTED, 4);
    let write_all = |pair: &mut Pair, side: usize, to: usize, value: &str| {
        for n in 0..CONTESTED {
            pair.write(side, &document(n), Edit::Set { field: field(to), value: json!(value) });
        }
    };
    let listed = |pair: &Pair| pair.replicas.each_ref().map(|replica| replica.conflicts().iter().count());
    write_all(&mut pair, 0, 0, "side-0");
    write_all(&mut pair, 1, apart, "side-1");
    let merged = timed(|| {
        pair.meet();
        pair.detect();
    });
    let expected = if apart == 0 { CONTESTED } else { 0 };
    assert!(pair.agree() && listed(&pair) == [expected; 2], "{:?}", listed(&pair));
    let written_over = timed(|| {
        write_all(&mut pair, 0, 0, "settled");
        pair.meet();
        pair.detect();
    });
    assert_eq!(listed(&pair), [0; 2]);
    (merged.as_secs_f64() * 1e3, written_over.as_secs_f64() * 1e3)
}

/// Two replicas with a link that delivers at once. The clock does not move while they exchange messages.
#[derive(Debug)]
pub struct Pair {
    pub replicas: [Replica; 2],
    wires: [VecDeque<(LinkId, Arc<[u8]>)>; 2],
    pub bytes: u64,
    /// The bytes of heartbeats, which carry the digests.
    pub heartbeat_bytes: u64,
    links: u64,
}

impl Pair {
    /// Two replicas with the same documents. They were connected once, and are disconnected now.
    pub fn apart(documents: usize, fields: usize) -> Self {
        let replicas = [1, 2].map(|n| replica(n, state(documents, fields)));
        let mut pair = Self { replicas, wires: Default::default(), bytes: 0, heartbeat_bytes: 0, links: 0 };
        pair.meet();
        pair.each(now(), |peer, link| Input::LinkDown { peer, link });
        (pair.bytes, pair.heartbeat_bytes) = (0, 0);
        pair
    }

    /// Opens a link, and delivers messages until neither replica has more to send.
    pub fn meet(&mut self) {
        self.links += 1;
        let now = now();
        self.each(now, |peer, link| Input::LinkUp { peer, link, protocol: PROTOCOL });
        while let Some(to) = (0..2).find(|to| !self.wires[*to].is_empty()) {
            let Some((link, message)) = self.wires[to].pop_front() else { continue };
            let peer = self.replicas[1 - to].id().node;
            self.handle(to, Input::Message { peer, link, bytes: message.to_vec() }, now);
        }
    }

    /// Passes a link event to both replicas.
    fn each(&mut self, now: Now, input: fn(NodeId, LinkId) -> Input) {
        for side in [0, 1] {
            let peer = self.replicas[1 - side].id().node;
            self.handle(side, input(peer, LinkId(self.links)), now);
        }
    }

    /// Changes a field of a document on one side.
    pub fn write(&mut self, side: usize, document: &str, edit: Edit) {
        let _ = self.replicas[side].write(&[(address(document), Write::Upsert(vec![edit]))], Awaited::Here, now());
        self.collect(side);
    }

    /// Sends ticks until both replicas have checked all changed documents for conflicts.
    pub fn detect(&mut self) {
        for side in [0, 1] {
            while self.replicas[side].conflicts().is_behind() {
                self.handle(side, Input::Tick, now());
            }
        }
    }

    pub fn agree(&self) -> bool {
        self.replicas[0].state().digests() == self.replicas[1].state().digests()
    }

    fn handle(&mut self, side: usize, input: Input, now: Now) {
        self.replicas[side].handle(input, now);
        self.collect(side);
    }

    /// Collects the output of one side. Its disk never answers, because other cases measure disks.
    fn collect(&mut self, from: usize) {
        for output in self.replicas[from].drain() {
            if let Output::Send { link, message, .. } = output {
                let len = message.len() as u64;
                let is_heartbeat = Message::kind(&message) == "heartbeat";
                self.bytes += len;
                self.heartbeat_bytes += if is_heartbeat { len } else { 0 };
                self.wires[1 - from].push_back((link, message));
            }
        }
    }
}

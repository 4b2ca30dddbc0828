//! Creates states and replicas of a given size. Their documents have small fields.

use std::collections::VecDeque;
use std::sync::{Arc, LazyLock, mpsc};
use std::time::Instant;

use folkmoot_core::clock::{ClusterId, Dot, HybridTime, Incarnation, NodeId, ReplicaId};
use folkmoot_core::crdt::{FieldKind, Value};
use folkmoot_core::document::CellKey;
use folkmoot_core::document::batch::{Dots, OpRef};
use folkmoot_core::document::view::EXISTENCE_KEY;
use folkmoot_core::engine::disk::persist::DiskWrite;
use folkmoot_core::engine::hooks::Hooks;
use folkmoot_core::engine::keys::{Ed25519, Keys};
use folkmoot_core::engine::state::State;
use folkmoot_core::engine::{Config, Input, Limits, Loaded, Now, Output, Replica, Ticket};

pub const CLUSTER: ClusterId = ClusterId([9; 16]);
const START_MS: u64 = 1_700_000_000_000;

/// The response time of the simulated disk. It stands for one fsync.
const DISK_US: u64 = 1_000;

pub fn document(n: usize) -> String {
    format!("bench/vm-{n:07}")
}

/// The cell key of the `n`th field of a document.
pub fn field_key(n: usize) -> Vec<u8> {
    CellKey { field: &field(n), tag: FieldKind::Contested.tag(), sub: b"" }.encode()
}

pub fn field(n: usize) -> String {
    format!("field_{n:02}")
}

/// Returns a short text that is different for each `n`.
pub fn value(n: usize) -> Vec<u8> {
    Value::Str(format!("running-{n:06}")).encode()
}

pub fn node(n: u8) -> NodeId {
    Ed25519::from_seed(&[n; 32]).node()
}

/// The replica that wrote the fixtures. It is not the measured node.
pub fn origin() -> ReplicaId {
    ReplicaId { node: node(200), incarnation: Incarnation([1; 16]) }
}

/// Creates a state with `documents` documents. Each document has `fields` fields. All ops have consecutive seqs. In
/// each document, the existence cell comes first, and the fields follow.
pub fn state(documents: usize, fields: usize) -> State {
    let mut state = State::default();
    let Some(slot) = state.intern(origin()) else { return state };
    let keys: Vec<Vec<u8>> = (0..fields).map(field_key).collect();
    let mut seq = 0;
    let null = Value::Null.encode();
    for n in 0..documents {
        let name = document(n);
        seq += 1;
        state.apply(Dot::new(slot, seq), &op(&name, EXISTENCE_KEY, &null, seq));
        for key in &keys {
            seq += 1;
            state.apply(Dot::new(slot, seq), &op(&name, key, &value(seq as usize), seq));
        }
    }
    state.clock.set(slot, seq);
    state
}

fn op<'a>(document: &'a str, key: &'a [u8], value: &'a [u8], seq: u64) -> OpRef<'a> {
    let at = HybridTime::from_ms(START_MS - 1_000_000 + seq / 1_000);
    OpRef { document, key, value: Some(value), at, supersedes: Dots::new() }
}

/// A replica with this state. All replicas are in the same cluster.
pub fn replica(n: u8, state: State) -> Replica {
    let config = Config {
        name: format!("node-{n}"),
        incarnation: Incarnation([n; 16]),
        found: None,
        joins: false,
        rebuilt: false,
        disk_id: 0,
        max_clock_skew_ms: 500,
        replace_voters_after_ms: 120_000,
        expiry: Default::default(),
        region: String::new(),
        software: "bench".to_owned(),
        limits: Limits::default(),
        hooks: Hooks::default(),
        custom_resolvers: folkmoot_core::conflict::CustomResolvers::default(),
    };
    let keys: Arc<dyn Keys> = Arc::new(Ed25519::from_seed(&[n; 32]));
    let mut loaded = Loaded::default();
    (loaded.state, loaded.cluster) = (state, Some(CLUSTER));
    Replica::new(config, keys, loaded, now())
}

/// Returns the current time in the form that a replica expects.
pub fn now() -> Now {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let mono_us = 1_000_000 + START.elapsed().as_micros() as u64;
    Now { wall_ms: START_MS + mono_us / 1_000, mono_us }
}

/// A simulated disk. It answers after the time of an fsync. Another thread frees the data, as in a real node, so that
/// the measured time does not include this work.
#[derive(Debug)]
pub struct Disk {
    asked: VecDeque<(Ticket, u64, DiskWrite)>,
    done: mpsc::Sender<DiskWrite>,
}

impl Default for Disk {
    fn default() -> Self {
        let (done, written) = mpsc::channel();
        std::thread::spawn(move || written.into_iter().for_each(drop));
        Self { asked: VecDeque::new(), done }
    }
}

impl Disk {
    /// Accepts the replica's writes, and reports them as durable after the time of an fsync.
    pub fn serve(&mut self, replica: &mut Replica, now: Now) {
        for output in replica.drain() {
            if let Output::Persist { ticket, write } = output {
                self.asked.push_back((ticket, now.mono_us, write));
            }
        }
        if let Some((ticket, _, write)) = self.asked.pop_front_if(|(_, at_us, _)| *at_us + DISK_US <= now.mono_us) {
            replica.handle(Input::Persisted { ticket }, now);
            let _ = self.done.send(write);
            self.serve(replica, now);
        }
    }
}

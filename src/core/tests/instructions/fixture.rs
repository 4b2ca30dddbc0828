//! Replicas with documents of 20 small fields. Their time is simulated, so every run does the same work.

use std::collections::BTreeMap;
use std::sync::Arc;

use folkmoot_core::clock::{ClusterId, Incarnation};
use folkmoot_core::document::{Address, Write};
use folkmoot_core::engine::hooks::Hooks;
use folkmoot_core::engine::keys::Ed25519;
use folkmoot_core::engine::message::PROTOCOL;
use folkmoot_core::engine::rows::persist::{DiskWrite, StoreTree};
use folkmoot_core::engine::{
    AwaitedDurability, Config, DiskWriteId, Input, Limits, LinkId, LoadedStore, Now, Output, Replica, StoreLoader,
};
use serde_json::json;

pub const DOCUMENTS: usize = 100;
pub const FIELDS: usize = 20;
const LINK: LinkId = LinkId(1);
/// The time between two steps of a node.
const STEP_US: u64 = 10;
/// The time between two ticks.
const TICK_US: u64 = 10_000;
/// The disk answers after this many writes.
const WRITES_PER_SYNC: u64 = 100;

pub fn address(n: usize) -> Address {
    Address::new("bench", &format!("vm-{n:07}")).unwrap()
}

pub fn field(n: usize) -> String {
    format!("field_{:02}", n % FIELDS)
}

/// The contents of a store.
pub type StoreRows = BTreeMap<(StoreTree, Vec<u8>), Vec<u8>>;

/// A replica, its time, and the outputs that are not carried out yet.
pub struct Node {
    pub replica: Replica,
    steps: u64,
    unsynced: Vec<DiskWriteId>,
    sent: Vec<Arc<[u8]>>,
    /// Their rows are read only for a start, so that the other cases do not count that work.
    flushes: Vec<DiskWrite>,
}

impl Node {
    pub fn empty(n: u8) -> Self {
        Self::new(n, Incarnation([n; 16]), LoadedStore::default())
    }

    /// An empty node that has entered itself into the list of members.
    pub fn member(n: u8) -> Self {
        let mut node = Self::empty(n);
        node.replica.announce_self(&[], "", time(0)).unwrap();
        node.drain();
        node
    }

    /// Starts the node `n` again from its store.
    pub fn start(n: u8, rows: &StoreRows) -> Self {
        let mut loader = StoreLoader::default();
        for tree in StoreTree::LOADED {
            for ((_, key), value) in rows.iter().filter(|((of, _), _)| *of == tree) {
                loader.load_row(tree, key, value).unwrap();
            }
        }
        Self::new(n, Incarnation([!n; 16]), loader.into_replay(Hooks::default()).unwrap().finish(0).unwrap())
    }

    fn new(n: u8, incarnation: Incarnation, mut loaded: LoadedStore) -> Self {
        let config = Config {
            name: format!("node-{n}"),
            incarnation,
            cluster_to_create: None,
            joins: false,
            rebuilt: false,
            disk_id: 0,
            has_disk: true,
            max_clock_skew_ms: 500,
            replace_voters_after_ms: 120_000,
            expiry: Default::default(),
            region: String::new(),
            software: "test".to_owned(),
            limits: Limits::default(),
            hooks: Hooks::default(),
            custom_resolvers: Default::default(),
        };
        loaded.cluster = Some(ClusterId([9; 16]));
        let replica = Replica::new(config, Arc::new(Ed25519::from_seed(&[n; 32])), loaded, time(0));
        Self { replica, steps: 0, unsynced: Vec::new(), sent: Vec::new(), flushes: Vec::new() }
    }

    pub fn filled() -> Self {
        let mut node = Self::empty(1);
        node.fill();
        node
    }

    pub fn fill(&mut self) {
        for n in 0..DOCUMENTS {
            let fields = (0..FIELDS).map(|at| (field(at), json!(format!("running-{:06}", n * FIELDS + at))));
            self.write(&(address(n), Write::Put(fields.collect())));
        }
    }

    pub fn write(&mut self, write: &(Address, Write)) {
        self.steps += 1;
        let written = self.replica.write(std::slice::from_ref(write), AwaitedDurability::No, time(self.steps));
        assert!(written.unwrap().seq.is_some(), "every write changes a cell");
        self.drain();
        if self.steps.is_multiple_of(WRITES_PER_SYNC) {
            self.sync();
        }
    }

    fn handle(&mut self, input: Input) {
        self.replica.handle(input, time(self.steps));
        self.drain();
    }

    fn drain(&mut self) {
        for output in self.replica.drain() {
            match output {
                Output::Persist { ticket, write } => {
                    self.unsynced.push(ticket);
                    self.flushes.extend(matches!(write, DiskWrite::Flush(_)).then_some(write));
                }
                Output::Send { message, .. } => self.sent.push(message),
                _ => {}
            }
        }
    }

    fn sync(&mut self) {
        while let Some(ticket) = self.unsynced.pop() {
            self.handle(Input::Persisted { ticket });
        }
    }

    /// Moves all data into the store, and returns its rows.
    pub fn flush(&mut self) -> StoreRows {
        self.sync();
        let commit = self.replica.flush_store(time(self.steps));
        self.drain();
        self.sync();
        assert!(self.replica.disk().is_flushed(commit));
        let mut rows = StoreRows::new();
        for write in &self.flushes {
            let DiskWrite::Flush(flush) = write else { continue };
            flush.rows().writes.iter().for_each(|write| write.apply_to(&mut rows));
        }
        rows
    }

    /// Sends the ops that wait. Returns the messages since the last call, as inputs for the peer.
    pub fn take_sent(&mut self) -> Vec<Input> {
        self.sync();
        let peer = self.replica.id().node;
        self.sent.drain(..).map(|message| Input::Message { peer, link: LINK, bytes: message.to_vec() }).collect()
    }

    pub fn receive(&mut self, inputs: Vec<Input>) {
        inputs.into_iter().for_each(|input| self.handle(input));
        self.sync();
    }

    pub fn connect(&mut self, other: &mut Self) {
        self.handle(Input::LinkUp { peer: other.replica.id().node, link: LINK, protocol: PROTOCOL });
        other.handle(Input::LinkUp { peer: self.replica.id().node, link: LINK, protocol: PROTOCOL });
        self.exchange(other);
    }

    pub fn disconnect(&mut self, other: &mut Self) {
        self.exchange(other);
        self.handle(Input::LinkDown { peer: other.replica.id().node, link: LINK });
        other.handle(Input::LinkDown { peer: self.replica.id().node, link: LINK });
    }

    /// Lets enough time pass for the open batch to be sent.
    pub fn tick(&mut self) {
        self.steps += TICK_US / STEP_US;
        self.handle(Input::Tick);
    }

    /// Lets time pass until both nodes have the same data, and have checked it for conflicts.
    pub fn settle(&mut self, other: &mut Self) {
        let is_busy = |node: &Self| node.replica.conflicts().is_behind();
        for _ in 0..10_000 {
            self.steps = self.steps.max(other.steps);
            other.steps = self.steps;
            self.tick();
            other.tick();
            self.exchange(other);
            if self.replica.state().digests() == other.replica.state().digests() && !is_busy(self) && !is_busy(other) {
                return;
            }
        }
        panic!("the nodes have not settled");
    }

    /// Delivers messages in both directions until there are none.
    pub fn exchange(&mut self, other: &mut Self) {
        loop {
            other.receive(self.take_sent());
            let answers = other.take_sent();
            if answers.is_empty() {
                return;
            }
            self.receive(answers);
        }
    }
}

fn time(steps: u64) -> Now {
    let mono_us = 1_000_000 + steps * STEP_US;
    Now { wall_ms: 1_700_000_000_000 + mono_us / 1_000, mono_us }
}

//! A small cluster in memory, for tests. Its links deliver messages in order, and its disks can lose writes. Its clock
//! moves only when a test moves it.

#![allow(missing_debug_implementations)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde_json::{Value as Json, json};

use super::hooks::Hooks;
use super::keys::{Ed25519, NodeKeys};
use super::members::gate::{FEATURE_LEVEL, OUTDATED};
use super::members::probes::SILENT;
use super::message::{Lane, Message, PROTOCOL, PROTOCOL_OF_0_5};
use super::rows::persist::{DiskWrite, StoreTree};
use super::work::uncounted;
use super::{
    AwaitedDurability, Config, DiskWriteId, Event, Input, Limits, LinkId, LoadedStore, Now, Output, Replica,
    StoreLoader,
};
use crate::clock::{ClusterId, Incarnation, NodeId};
use crate::document::{Address, Edit, Write};

/// The messages in transit on a link, in order.
type InFlightMessages = VecDeque<(LinkId, Vec<u8>)>;
/// The contents of a simulated store: the value of each key in each tree.
type TestStoreRows = BTreeMap<(StoreTree, Vec<u8>), Vec<u8>>;
/// The files of a simulated write-ahead log, by the number at which each file begins.
pub type LogFiles = BTreeMap<u64, Vec<u8>>;

/// Several replicas in one process, with simulated links, disks and time, for tests.
pub struct TestCluster {
    limits: Limits,
    pub now: Now,
    pub nodes: Vec<TestReplicaNode>,
    pub cut: BTreeSet<(usize, usize)>,
    links: BTreeMap<(usize, usize), LinkId>,
    pub wires: BTreeMap<(usize, usize), InFlightMessages>,
    next: u64,
    /// If true, disks complete their writes only in `TestCluster::sync`. If false, they complete every write at once.
    pub slow_disks: bool,
    pub sent_bytes: usize,
    /// If set, the next node that starts uses this state instead of the rows on its disk.
    pub damaged: Option<LoadedStore>,
    /// The number of the last request to a quorum.
    pub next_request: u128,
    /// When one of these nodes starts, it has a lower feature level.
    pub old_nodes: BTreeSet<usize>,
    /// The number of levels that they lack.
    old_levels_behind: u64,
    /// The protocol of their links.
    old_protocol: u16,
    /// Node 0 creates the cluster when it starts.
    creates_cluster: bool,
}

/// One node of a [`TestCluster`]: its replica, its simulated disk, and the events that it has emitted.
pub struct TestReplicaNode {
    pub replica: Replica,
    pub disk: TestStoreRows,
    pub log: LogFiles,
    pub pending: VecDeque<(DiskWriteId, DiskWrite)>,
    pub events: Vec<Event>,
}

impl TestCluster {
    /// Starts a cluster of `n` linked nodes, and runs it until all nodes have the same state.
    /// The nodes flush every commit, so tests can read and change all data as rows.
    pub fn new(n: usize) -> Self {
        Self::with_limits(n, Self::empty().limits)
    }

    pub fn with_limits(n: usize, limits: Limits) -> Self {
        Self { limits, ..Self::empty() }.create(n)
    }

    /// Like [`TestCluster::with_limits`], but all nodes have the previous feature level until their
    /// [upgrade](TestCluster::upgrade). They speak the present protocol, so an open gate does not cut them off.
    pub fn of_previous_level(n: usize, limits: Limits) -> Self {
        Self { limits, old_nodes: (0..n).collect(), ..Self::empty() }.create(n)
    }

    /// A cluster of old nodes with this feature level. They speak the protocol of 0.5, so an open gate cuts them off.
    pub fn of_level(n: usize, level: u64) -> Self {
        let old_nodes = (0..n).collect();
        let old_levels_behind = FEATURE_LEVEL - level;
        Self { old_nodes, old_levels_behind, old_protocol: PROTOCOL_OF_0_5, ..Self::empty() }.create(n)
    }

    fn create(self, n: usize) -> Self {
        let mut world = Self { creates_cluster: true, ..self };
        for node in 0..n {
            world.start(node, TestStoreRows::new());
        }
        world.settle();
        for node in 0..n {
            world.announce(node);
        }
        world.settle();
        world
    }

    /// Starts `n` linked nodes that do not belong to a cluster yet.
    pub fn without_cluster(n: usize) -> Self {
        let mut world = Self::empty();
        for node in 0..n {
            world.start(node, TestStoreRows::new());
        }
        world.settle();
        world
    }

    fn empty() -> Self {
        Self {
            now: Now { wall_ms: 1_700_000_000_000, mono_us: 1_000_000 },
            // Ticks come only when a test moves the clock, so no work may wait for one.
            limits: Limits { flush_ms: 0, visited_at_once: usize::MAX, ..Limits::default() },
            nodes: Vec::new(),
            cut: BTreeSet::new(),
            links: BTreeMap::new(),
            wires: BTreeMap::new(),
            next: 0,
            slow_disks: false,
            sent_bytes: 0,
            damaged: None,
            next_request: 0,
            old_nodes: BTreeSet::new(),
            old_levels_behind: 1,
            old_protocol: PROTOCOL,
            creates_cluster: false,
        }
    }

    pub fn id(&self, node: usize) -> NodeId {
        self.nodes[node].replica.id().node
    }

    pub fn replica(&self, node: usize) -> &Replica {
        &self.nodes[node].replica
    }

    /// Adds a node with this name.
    pub fn join_as(&mut self, name: &str) -> usize {
        let node = self.nodes.len();
        self.start_as(node, TestStoreRows::new(), name.to_owned());
        self.announce(node);
        node
    }

    /// Restarts one of the `old_nodes` with the present version.
    pub fn upgrade(&mut self, node: usize) {
        self.old_nodes.remove(&node);
        self.restart(node, None);
        self.announce(node);
    }

    pub(super) fn announce(&mut self, node: usize) {
        let now = self.now;
        self.nodes[node].replica.announce_self(&[], "", now).unwrap();
        self.carry_out(node);
    }

    fn start(&mut self, node: usize, disk: TestStoreRows) {
        self.start_as(node, disk, format!("n{node}"));
    }

    fn start_as(&mut self, node: usize, disk: TestStoreRows, name: String) {
        self.next += 1;
        let mut incarnation = [0; 16];
        incarnation[..8].copy_from_slice(&self.next.to_le_bytes());
        let levels_behind = if self.old_nodes.contains(&node) { self.old_levels_behind } else { 0 };
        let config = Config {
            name,
            incarnation: Incarnation(incarnation),
            cluster_to_create: (self.creates_cluster && node == 0).then_some(ClusterId([9; 16])),
            joins: !self.creates_cluster || node > 0,
            rebuilt: self.damaged.is_some(),
            disk_id: 0,
            has_disk: true,
            max_clock_skew_ms: 500,
            replace_voters_after_ms: 120_000,
            expiry: Default::default(),
            region: String::new(),
            software: "test".into(),
            limits: self.limits,
            hooks: Hooks::default().with_levels_behind(levels_behind),
            custom_resolvers: crate::conflict::CustomResolvers::default(),
        };
        let keys: Arc<dyn NodeKeys> = Arc::new(Ed25519::from_seed(&[node as u8 + 1; 32]));
        let log = self.nodes.get(node).map(|earlier| earlier.log.clone()).unwrap_or_default();
        let loaded = self.damaged.take().unwrap_or_else(|| load_with(&disk, &log).unwrap());
        let replica = Replica::new(config, keys, loaded, self.now);
        let started = TestReplicaNode { replica, disk, log, pending: VecDeque::new(), events: Vec::new() };
        match self.nodes.get_mut(node) {
            Some(earlier) => *earlier = started,
            None => self.nodes.push(started),
        }
        self.carry_out(node);
        for other in 0..self.nodes.len() {
            self.link(node, other);
        }
    }

    /// Kills the node and starts it again. All writes that were not durable are lost. If `disk` is given, it replaces
    /// the node's own disk.
    pub fn restart(&mut self, node: usize, disk: Option<TestStoreRows>) {
        for other in 0..self.nodes.len() {
            self.unlink(node, other);
        }
        if disk.is_some() || self.damaged.is_some() {
            self.nodes[node].log.clear();
        }
        let disk = disk.unwrap_or_else(|| self.nodes[node].disk.clone());
        self.start(node, disk);
    }

    fn link(&mut self, a: usize, b: usize) {
        let pair = (a.min(b), a.max(b));
        if a == b || self.cut.contains(&pair) || self.links.contains_key(&pair) {
            return;
        }
        self.next += 1;
        let link = LinkId(self.next);
        self.links.insert(pair, link);
        let protocol =
            if self.old_nodes.contains(&a) || self.old_nodes.contains(&b) { self.old_protocol } else { PROTOCOL };
        for (from, to) in [(a, b), (b, a)] {
            let peer = self.id(to);
            // The first end may have refused the link.
            if self.links.get(&pair) == Some(&link) {
                self.input(from, Input::LinkUp { peer, link, protocol });
            }
        }
    }

    fn unlink(&mut self, a: usize, b: usize) {
        let pair = (a.min(b), a.max(b));
        let Some(link) = self.links.remove(&pair) else { return };
        for (from, to) in [(a, b), (b, a)] {
            self.wires.remove(&(from, to));
            let peer = self.id(to);
            self.input(from, Input::LinkDown { peer, link });
        }
    }

    /// Cuts every link between two groups.
    pub fn partition(&mut self, left: &[usize], right: &[usize]) {
        for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))) {
            self.cut.insert((a.min(b), a.max(b)));
            self.unlink(a, b);
        }
    }

    pub fn heal(&mut self) {
        self.heal_but(&[]);
    }

    /// Restores all links except the links in `cut`. In each pair, the node with the lower index must come first.
    pub fn heal_but(&mut self, cut: &[(usize, usize)]) {
        self.cut = cut.iter().copied().collect();
        for a in 0..self.nodes.len() {
            for b in 0..a {
                self.link(a, b);
            }
        }
    }

    pub fn input(&mut self, node: usize, input: Input) {
        let now = self.now;
        self.nodes[node].replica.handle(input, now);
        self.carry_out(node);
    }

    pub fn write(&mut self, node: usize, document: &str, write: Write) {
        let now = self.now;
        let address = Address::parse(document).unwrap();
        self.nodes[node].replica.write(&[(address, write)], AwaitedDurability::Here, now).unwrap();
        self.carry_out(node);
    }

    pub fn put(&mut self, node: usize, document: &str, fields: Json) {
        let Json::Object(fields) = fields else { panic!("fields are an object") };
        self.write(node, document, Write::Put(fields));
    }

    pub fn edit(&mut self, node: usize, document: &str, edit: Edit) {
        self.write(node, document, Write::Upsert(vec![edit]));
    }

    pub fn set(&mut self, node: usize, document: &str, field: &str, value: impl Into<Json>) {
        self.edit(node, document, Edit::Set { field: field.into(), value: value.into() });
    }

    pub fn incr(&mut self, node: usize, document: &str, by: i64) {
        self.edit(node, document, Edit::Incr { field: "n".into(), by });
    }

    pub fn get(&self, node: usize, document: &str) -> Json {
        self.replica(node).view(document).map_or(Json::Null, |view| json!(view.fields))
    }

    pub(super) fn carry_out(&mut self, node: usize) {
        let outputs: Vec<Output> = self.nodes[node].replica.drain().collect();
        for output in outputs {
            match output {
                Output::Send { peer, link, message } => {
                    let Some(to) = (0..self.nodes.len()).find(|n| self.id(*n) == peer) else { continue };
                    if self.links.get(&(node.min(to), node.max(to))) == Some(&link) {
                        self.sent_bytes += message.len();
                        self.wires.entry((node, to)).or_default().push_back((link, message.to_vec()));
                    }
                }
                Output::Disconnect { peer, reason, .. }
                    if reason == OUTDATED || !self.replica(node).membership().wants_link(&peer) =>
                {
                    self.unlink(node, (0..self.nodes.len()).find(|n| self.id(*n) == peer).unwrap());
                }
                // A test may hold messages back for as long as it likes.
                Output::Disconnect { reason, .. } if reason == SILENT => {}
                Output::Disconnect { peer, reason, .. } => panic!("{node} hung up on {peer:?}: {reason}"),
                Output::Persist { ticket, write } => {
                    self.nodes[node].pending.push_back((ticket, write));
                    if !self.slow_disks {
                        self.sync(node);
                    }
                }
                Output::Verify(claim) => {
                    let keys = Ed25519::from_seed(&[99; 32]);
                    assert!(keys.verify(&claim.replica.node, &claim.hash, &claim.signature), "a forged batch");
                }
                Output::Check(check) => self.input(node, Input::Checked(check.run())),
                Output::Schedule { .. } | Output::Archive { .. } => {}
                Output::Emit(event) => self.nodes[node].events.push(event),
            }
        }
    }

    /// Completes all pending writes of the disk.
    pub fn sync(&mut self, node: usize) {
        while let Some((ticket, write)) = self.nodes[node].pending.pop_front() {
            self.complete(node, ticket, write);
        }
    }

    pub fn complete(&mut self, node: usize, ticket: DiskWriteId, write: DiskWrite) {
        let TestReplicaNode { disk, log, .. } = &mut self.nodes[node];
        match write {
            DiskWrite::Append(append) => log.entry(append.file.first).or_default().extend(append.sectors()),
            DiskWrite::Flush(flush) => {
                if flush.is_rewrite {
                    disk.retain(|(tree, _), _| StoreTree::KEPT_IN_REWRITE.contains(tree));
                }
                // A node lists the rows on the thread of its disk.
                uncounted(|| flush.rows()).writes.iter().for_each(|write| write.apply_to(disk));
                log.retain(|first, _| *first >= flush.keep_from);
            }
        }
        self.input(node, Input::Persisted { ticket });
    }

    /// Delivers one message on the wire `from -> to`, if there is one.
    pub fn deliver(&mut self, from: usize, to: usize) -> bool {
        let Some((link, bytes)) = self.wires.get_mut(&(from, to)).and_then(VecDeque::pop_front) else { return false };
        let peer = self.id(from);
        self.input(to, Input::Message { peer, link, bytes });
        true
    }

    pub fn advance_time(&mut self, ms: u64) {
        self.now.wall_ms += ms;
        self.now.mono_us += ms * 1_000;
        for node in 0..self.nodes.len() {
            self.input(node, Input::Tick);
        }
    }

    pub fn drain_wires(&mut self) {
        while let Some((from, to)) = self.wires.iter().find(|(_, wire)| !wire.is_empty()).map(|(pair, _)| *pair) {
            self.deliver(from, to);
        }
    }

    /// Delivers all messages, those from and to `node` first. Returns true if `node` got one that fits.
    pub fn gets_message(&mut self, node: usize, fits: impl Fn(&Message<'_>) -> bool) -> bool {
        let mut has_got = false;
        loop {
            let heads = self.wires.iter().filter_map(|(pair, wire)| Some((*pair, &wire.front()?.1)));
            let Some(((from, to), bytes)) = heads.min_by_key(|((from, to), _)| *from != node && *to != node) else {
                return has_got;
            };
            has_got |= to == node && Message::decode(bytes, &Default::default()).is_ok_and(|it| fits(&it));
            self.deliver(from, to);
        }
    }

    /// Lets eight seconds pass, in which every message and every write arrives.
    pub fn settle(&mut self) {
        self.run(8_000);
        self.drain_wires();
    }

    /// Lets time pass in steps of 100 ms. Before each step, all disk writes complete and all messages arrive.
    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            (0..self.nodes.len()).for_each(|node| self.sync(node));
            self.dial();
            self.drain_wires();
            self.advance_time(100);
        }
    }

    /// Lets time pass in which the data from `senders` to `receiver` waits, and all other messages arrive.
    pub fn congest(&mut self, senders: &[usize], receiver: usize, ms: u64) {
        let mut waiting = vec![VecDeque::new(); senders.len()];
        for _ in 0..ms / 200 {
            for (&sender, waiting) in senders.iter().zip(&mut waiting) {
                let peer = self.id(sender);
                for (link, bytes) in self.wires.remove(&(sender, receiver)).unwrap_or_default() {
                    match Message::lane(&bytes) {
                        Lane::Data => waiting.push_back((link, bytes)),
                        Lane::Control => self.input(receiver, Input::Message { peer, link, bytes }),
                    }
                }
                if let Some(&(link, _)) = waiting.front() {
                    self.input(receiver, Input::Backlog { peer, link });
                }
            }
            let mut free = Vec::from_iter(self.wires.keys().copied());
            free.retain(|(from, to)| *to != receiver || !senders.contains(from));
            while free.iter().any(|&(from, to)| self.deliver(from, to)) {}
            (0..self.nodes.len()).for_each(|node| self.sync(node));
            self.advance_time(200);
        }
        for (&sender, mut waiting) in senders.iter().zip(waiting) {
            assert!(!waiting.is_empty(), "node {sender} had no data to hold back");
            waiting.extend(self.wires.remove(&(sender, receiver)).unwrap_or_default());
            self.wires.insert((sender, receiver), waiting);
        }
    }

    /// Opens the links that the relay trees need.
    fn dial(&mut self) {
        for a in 0..self.nodes.len() {
            for b in 0..self.nodes.len() {
                if self.replica(a).membership().uses_tree() && self.replica(a).membership().wants_link(&self.id(b)) {
                    self.link(a, b);
                }
            }
        }
    }

    pub fn has_converged(&self) -> bool {
        let digests = self.nodes[0].replica.state().digests();
        let mut states = self.nodes.iter().map(|node| node.replica.state());
        states.all(|state| state.digests() == digests && state.join_stage().is_none())
    }

    pub fn disk(&self, node: usize) -> TestStoreRows {
        self.nodes[node].disk.clone()
    }
}

pub fn load(disk: &TestStoreRows) -> Result<LoadedStore, super::LoadError> {
    load_with(disk, &LogFiles::new())
}

pub fn load_with(disk: &TestStoreRows, log: &LogFiles) -> Result<LoadedStore, super::LoadError> {
    let mut loader = StoreLoader::default();
    for tree in StoreTree::LOADED {
        for ((_, key), value) in disk.iter().filter(|((of, _), _)| *of == tree) {
            loader.load_row(tree, key, value)?;
        }
    }
    let mut replay = loader.into_replay(Hooks::default())?;
    log.iter().try_for_each(|(first, file)| replay.apply_file(*first, file))?;
    replay.finish(0)
}

//! Measures the time to apply a remote op to a state with a million cells. The op is either applied directly, or sent
//! to a replica as a message. This module also measures changes of a set.

use std::time::{Duration, Instant};

use folkmoot_core::clock::{Dot, HybridTime, Incarnation, ReplicaId, Slot};
use folkmoot_core::crdt::based::{Tips, Versioning};
use folkmoot_core::document::Schema;
use folkmoot_core::document::batch::{Batch, Dots, OpReader, OpRef, OpWriter, OwnSlots};
use folkmoot_core::document::draft::Drafts;
use folkmoot_core::document::plan::{Edit, PlannedOp, Planner, Write, plan};
use folkmoot_core::engine::consensus::StoreId;
use folkmoot_core::engine::limits::GROUP_BYTES_MAX;
use folkmoot_core::engine::message::{Founding, Hello, Message, PROTOCOL};
use folkmoot_core::engine::state::State;
use folkmoot_core::engine::{Input, LinkId, Replica};
use folkmoot_sim::rng::Rng;

use super::fixture::{self, Disk, document, field_key, now, value};
use super::harness::{Harness, timed};
use crate::measurement::Target;

const DOCUMENTS: usize = 50_000;
const FIELDS: usize = 20;
const LINK: LinkId = LinkId(1);

pub fn measure(harness: &mut impl Harness) {
    apply_alone(harness, DOCUMENTS, "apply one remote op directly to a state of 1 M cells", Target::AtMost(100.0));
    // This state fits into the cache of the processor.
    apply_alone(harness, 50, "apply one remote op directly to a state of 1 k cells", Target::None);
    apply_messages(harness);
    change_set(harness);
}

/// A remote writer that overwrites random cells.
struct Writer {
    slot: Slot,
    seq: u64,
    /// The current dot of each cell. A new op supersedes this dot, as it would on a real node.
    live: Vec<Dot>,
    rng: Rng,
    keys: Vec<Vec<u8>>,
}

impl Writer {
    fn new(slot: Slot, documents: usize) -> Self {
        // The fixture uses consecutive dots. In each document, the existence cell comes first, and the fields follow.
        let dot = |cell: usize| Dot::new(Slot(0), (cell + cell / FIELDS + 2) as u64);
        let live = (0..documents * FIELDS).map(dot).collect();
        let keys = (0..FIELDS).map(field_key).collect();
        Self { slot, seq: 0, live, rng: Rng::default(), keys }
    }

    /// Generates the ops of one batch. Stops after `count` ops, or when their size reaches `bytes_max`.
    fn ops(&mut self, count: usize, bytes_max: usize) -> (u64, usize, Vec<u8>) {
        let first = self.seq + 1;
        let mut ops = OpWriter::new(self.slot, OwnSlots);
        while ((self.seq + 1 - first) as usize) < count && ops.len() < bytes_max {
            self.seq += 1;
            let cell = self.rng.index(self.live.len());
            let superseded = std::mem::replace(&mut self.live[cell], Dot::new(self.slot, self.seq));
            let (document, value) = (document(cell / FIELDS), value(self.seq as usize));
            let op = OpRef {
                document: &document,
                key: &self.keys[cell % FIELDS],
                value: Some(&value),
                at: HybridTime::from_ms(1_700_000_000_000 + self.seq / 1_000),
                supersedes: Dots::from_slice(&[superseded]),
            };
            ops.push(self.seq, &op);
        }
        (first, (self.seq + 1 - first) as usize, ops.into_bytes())
    }

    /// Builds a message with `count` ops, or with fewer if the frame is full.
    fn frame(&mut self, count: usize) -> Vec<u8> {
        let (first, count, ops) = self.ops(count, GROUP_BYTES_MAX);
        // The signature can be empty. If a batch comes directly from its author, a node applies the batch first and
        // checks the signature later. This measurement never runs that check.
        let batch = Batch { replica: self.slot, first, count, signature: [0; 64], ops: &ops };
        Message::Batch { batch, prompt: false }.encode()
    }
}

fn apply_alone(harness: &mut impl Harness, documents: usize, name: &str, target: Target) {
    let mut state = fixture::state(documents, FIELDS);
    let Some(slot) = state.intern(writer_id()) else { return };
    let mut writer = Writer::new(slot, documents);
    harness.time(name, target, |n| {
        let (first, count, bytes) = writer.ops(n as usize, usize::MAX);
        let batch = Batch { replica: slot, first, count, signature: [0; 64], ops: &bytes };
        let ops: Vec<OpRef<'_>> = OpReader::new(&batch, OwnSlots).filter_map(Result::ok).collect();
        assert_eq!(ops.len(), count);
        let took = timed(|| ops.iter().zip(first..).for_each(|(op, seq)| state.apply(Dot::new(slot, seq), op)));
        state.clock.set(slot, writer.seq);
        state.take_changed();
        took
    });
}

fn writer_id() -> ReplicaId {
    ReplicaId { node: fixture::node(2), incarnation: Incarnation([2; 16]) }
}

/// A replica with an established link to the writer's node.
fn receiver(disk: &mut Disk) -> Replica {
    let mut replica = fixture::replica(1, fixture::state(DOCUMENTS, FIELDS));
    let peer = writer_id().node;
    let hello = Hello {
        replica: writer_id(),
        cluster: Some(fixture::CLUSTER),
        founding: Founding::Never,
        name: "writer".to_owned(),
        software: "bench".to_owned(),
        store: StoreId(writer_id().incarnation.0),
        evidence: None,
    };
    let inputs = [
        Input::LinkUp { peer, link: LINK, protocol: PROTOCOL },
        Input::Message { peer, link: LINK, bytes: Message::Hello(hello).encode() },
        Input::Message {
            peer,
            link: LINK,
            bytes: Message::Announce(vec![(Slot(0), fixture::origin()), (Slot(1), writer_id())]).encode(),
        },
    ];
    for input in inputs {
        replica.handle(input, now());
        disk.serve(&mut replica, now());
    }
    replica
}

fn apply_messages(harness: &mut impl Harness) {
    let mut disk = Disk::default();
    let mut replica = receiver(&mut disk);
    // The writer is the second replica in the `Announce` message of its node, so it has slot 1.
    let mut writer = Writer::new(Slot(1), DOCUMENTS);
    let peer = writer_id().node;
    let mut deliver = |messages: Vec<Vec<u8>>, replica: &mut Replica| {
        let start = Instant::now();
        for bytes in messages {
            let now = now();
            replica.handle(Input::Message { peer, link: LINK, bytes }, now);
            disk.serve(replica, now);
        }
        start.elapsed()
    };
    harness.time("apply one remote op with message handling, one op per message", Target::None, |n| {
        let messages = (0..n).map(|_| writer.frame(1)).collect();
        deliver(messages, &mut replica)
    });
    harness.time("apply one remote op with message handling, 16 KB per message", Target::None, |n| {
        let (mut messages, mut ops) = (Vec::new(), 0);
        while ops < n {
            let before = writer.seq;
            messages.push(writer.frame((n - ops) as usize));
            ops += writer.seq - before;
        }
        deliver(messages, &mut replica)
    });
    let applied = replica.tally().ops_applied;
    assert_eq!(applied, writer.seq, "every op was applied");
    let again = writer.frame(1);
    deliver(vec![again.clone()], &mut replica);
    harness.time("ignore a duplicate batch", Target::AtMost(20.0), |n| {
        let inputs: Vec<Input> = (0..n).map(|_| Input::Message { peer, link: LINK, bytes: again.clone() }).collect();
        let now = now();
        timed(|| inputs.into_iter().for_each(|input| replica.handle(input, now)))
    });
    assert_eq!(replica.tally().ops_applied, applied + 1, "no duplicate was applied");
}

/// Measures adding and removing one element in a set of 1,000 elements.
fn change_set(harness: &mut impl Harness) {
    const ELEMENTS: usize = 1_000;
    let mut set = Set::new();
    (0..ELEMENTS).for_each(|n| set.change(n, true));
    let mut rng = Rng::default();
    harness.time("OR-set of 1,000: apply one change", Target::AtMost(50.0), |n| {
        let mut took = Duration::ZERO;
        for _ in 0..n {
            let element = rng.index(ELEMENTS);
            set.plan(element, false);
            took += set.apply();
            set.plan(element, true);
            set.apply();
        }
        took
    });
    harness.time("OR-set of 1,000: plan and apply one change", Target::None, |n| {
        let elements: Vec<usize> = (0..n / 2 + 1).map(|_| rng.index(ELEMENTS)).collect();
        let start = Instant::now();
        for at in 0..n as usize {
            set.change(elements[at / 2], at % 2 == 1);
        }
        let took = start.elapsed();
        elements.iter().for_each(|element| set.change(*element, true));
        took
    });
}

struct Set {
    state: State,
    slot: Slot,
    seq: u64,
    schema: Schema,
    planned: Vec<PlannedOp>,
    /// For each element, the write that removes it, and the write that adds it.
    writes: Vec<[Write; 2]>,
}

impl Set {
    const NAME: &str = "bench/set";

    fn new() -> Self {
        let edit = |n: usize| {
            let (field, value) = ("labels".to_owned(), serde_json::Value::from(format!("label-{n:04}")));
            let remove = Edit::Remove { field: field.clone(), value: value.clone() };
            [Write::Upsert(vec![remove]), Write::Upsert(vec![Edit::Add { field, value }])]
        };
        let mut state = State::default();
        let slot = state.intern(writer_id()).unwrap_or(Slot(0));
        let writes = (0..1_000).map(edit).collect();
        Self { state, slot, seq: 0, schema: Schema::default(), planned: Vec::new(), writes }
    }

    fn plan(&mut self, element: usize, add: bool) {
        let planner = Planner {
            schema: &self.schema,
            replica_table: &self.state.replica_table,
            me: self.slot,
            versioning: Versioning { tips: &Tips::default(), next_seq: self.seq + 1, document: Self::NAME },
            drafts: &Drafts::inline(),
            saves_room: false,
        };
        let document = self.state.document(Self::NAME);
        let planned = plan(document, planner, &self.writes[element][usize::from(add)], &mut self.planned);
        debug_assert!(planned.is_ok(), "{planned:?}");
    }

    fn apply(&mut self) -> Duration {
        let at = HybridTime::from_ms(1_700_000_000_000);
        let start = Instant::now();
        for op in &self.planned {
            self.seq += 1;
            let supersedes = Dots::from_slice(&op.supersedes);
            let op = OpRef { document: Self::NAME, key: &op.key, value: op.value.as_deref(), at, supersedes };
            self.state.apply(Dot::new(self.slot, self.seq), &op);
        }
        let took = start.elapsed();
        self.state.clock.set(self.slot, self.seq);
        self.planned.clear();
        self.state.take_changed();
        took
    }

    fn change(&mut self, element: usize, add: bool) {
        self.plan(element, add);
        self.apply();
    }
}

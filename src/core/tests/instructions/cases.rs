//! The hot paths. Each case prepares its inputs, and then repeats one operation inside [`counted`].

use std::hint::black_box;

use folkmoot_core::clock::{Clock, Dot, HybridTime, Slot};
use folkmoot_core::crdt::{FieldKind, Value};
use folkmoot_core::document::batch::{Batch, Dots, OpReader, OpRef, OwnSlots};
use folkmoot_core::document::{Address, CellKey, Edit, Write};
use serde_json::json;

use crate::counts::counted;
use crate::fixture::{DOCUMENTS, Node, address, field};

pub const REPEATS: usize = 500;
/// The core does the same work in every run.
pub const ROUNDS: usize = 1;

pub const CASES: [(&str, fn()); 10] = [
    ("write-field", || write(&mut Node::filled(), set)),
    ("write-counter", || write(&mut Node::filled(), increment)),
    ("write-set-element", || write(&mut Node::filled(), add)),
    ("write-new-document", || write(&mut Node::filled(), put)),
    ("read-field", read_field),
    ("read-json", read_json),
    ("apply-remote-op", apply_remote),
    ("encode-op", encode),
    ("decode-op", decode),
    ("compare-and-join-clocks", clocks),
];

/// Visits the documents in a scattered order.
fn any_address(n: usize) -> Address {
    address(n * 37 % DOCUMENTS)
}

fn set(n: usize) -> (Address, Write) {
    let edit = Edit::Set { field: field(n / 7), value: json!(format!("stopped-{n:06}")) };
    (any_address(n), Write::Upsert(vec![edit]))
}

fn increment(n: usize) -> (Address, Write) {
    (any_address(n), Write::Upsert(vec![Edit::Incr { field: "restarts".to_owned(), by: 1 }]))
}

fn add(n: usize) -> (Address, Write) {
    let value = json!(format!("label-{:04}", n * 37 % REPEATS));
    (address(DOCUMENTS), Write::Upsert(vec![Edit::Add { field: "labels".to_owned(), value }]))
}

fn put(n: usize) -> (Address, Write) {
    let fields = [("state", json!("running")), ("side", json!("west")), ("n", json!(n))];
    (address(DOCUMENTS + n), Write::Put(fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()))
}

fn write(node: &mut Node, nth: fn(usize) -> (Address, Write)) {
    let writes: Vec<_> = (0..REPEATS).map(nth).collect();
    counted(&mut || writes.iter().for_each(|write| node.write(write)));
}

fn field_key(n: usize) -> Vec<u8> {
    CellKey { field: &field(n), tag: FieldKind::Contested.tag(), sub: b"" }.encode()
}

fn read_field() {
    let node = Node::filled();
    let reads: Vec<_> = (0..REPEATS).map(|n| (any_address(n), field_key(n))).collect();
    counted(&mut || {
        for (address, key) in &reads {
            let cell = node.replica.state().document(address.as_str()).unwrap().cell(key).unwrap();
            black_box(Value::decode(cell.live_entries().next().unwrap().value.unwrap()).unwrap());
        }
    });
}

fn read_json() {
    let node = Node::filled();
    let addresses: Vec<_> = (0..REPEATS).map(any_address).collect();
    counted(&mut || addresses.iter().for_each(|address| _ = black_box(node.replica.view(address.as_str()).unwrap())));
}

fn apply_remote() {
    let mut writer = Node::empty(1);
    let mut reader = Node::empty(2);
    writer.connect(&mut reader);
    writer.fill();
    writer.exchange(&mut reader);
    (0..REPEATS).for_each(|n| writer.write(&set(n)));
    let mut messages = writer.take_sent();
    let before = reader.replica.statistics().ops_applied;
    counted(&mut || reader.receive(std::mem::take(&mut messages)));
    assert_eq!(reader.replica.statistics().ops_applied - before, REPEATS as u64);
}

/// Calls `run` with a batch and its ops. Each document has four ops.
fn with_batch(run: impl FnOnce(&Batch<'_>, &[OpRef<'_>])) {
    let value = Value::Str("running-000000".to_owned()).encode();
    let names: Vec<_> = (0..REPEATS).map(|n| (address(n / 4), field_key(n % 4))).collect();
    let ops = names.iter().zip(1..).map(|((address, key), seq)| OpRef {
        document: address.as_str(),
        key,
        value: Some(&value),
        at: HybridTime::from_ms(1_700_000_000_000 + seq / 8),
        supersedes: Dots::from_slice(&[Dot::new(Slot(0), seq)]),
    });
    let ops: Vec<_> = ops.collect();
    let empty = Batch { replica: Slot(0), first: 5_000, count: REPEATS, signature: [0; 64], ops: &[] };
    run(&Batch { ops: &empty.encode_ops(&ops, OwnSlots), ..empty }, &ops);
}

fn encode() {
    with_batch(|batch, ops| counted(&mut || _ = black_box(batch.encode_ops(ops, OwnSlots))));
}

fn decode() {
    with_batch(|batch, _| counted(&mut || OpReader::new(batch, OwnSlots).for_each(|op| _ = black_box(op.unwrap()))));
}

fn clocks() {
    let newer: Clock = (0..64).map(|n| (Slot(n), 1_000 + u64::from(n))).collect();
    let mut joined = Clock::new();
    counted(&mut || {
        for _ in 0..REPEATS {
            black_box(black_box(&joined).compare(&newer));
            joined.join(black_box(&newer));
        }
    });
}

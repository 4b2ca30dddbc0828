//! Measures the documents of one replica in this process: memory, reads and writes.

use folkmoot_core::crdt::Value;
use folkmoot_core::document::{Address, CellRef, Edit, Write};
use folkmoot_core::engine::{Awaited, Replica};
use folkmoot_lab::documents::{address, put};
use folkmoot_lab::processes::allocated_bytes;
use folkmoot_sim::rng::Rng;
use serde_json::json;

use super::fixture::{self, Disk, document, field, field_key, now};
use super::harness::Harness;
use crate::measurement::Target;
use crate::plot::short;

pub const FIELDS: usize = 20;

pub fn memory(harness: &mut impl Harness) {
    const DOCUMENTS: usize = 100_000;
    let before = allocated_bytes(std::process::id());
    let state = fixture::state(DOCUMENTS, FIELDS);
    let after = allocated_bytes(std::process::id());
    let mut each = |name: &str, bytes: u64| {
        harness.value(name, Target::AtMost(1_200.0), "B", bytes as f64 / DOCUMENTS as f64);
    };
    each("memory per document of 20 fields, as the node reports it", state.bytes() as u64);
    // The process may reuse memory that was freed earlier. So its growth can be smaller than the size of the state.
    if let (Some(before), Some(after)) = (before, after) {
        each("memory per document of 20 fields, as the process grows", after.saturating_sub(before));
    }
}

pub fn reads(harness: &mut impl Harness) {
    const DOCUMENTS: usize = 1_000_000;
    let replica = fixture::replica(1, fixture::state(DOCUMENTS, 1));
    read_field(harness, &replica, DOCUMENTS);
    let (mut rng, target) = (Rng::default(), Target::AtMost(150.0));
    let any = |_| document(rng.index(DOCUMENTS));
    harness.over("read one of 1 M documents as JSON (1 field)", target, any, |name| replica.view(name));
    drop(replica);
    read_json(harness, &fixture::replica(1, fixture::state(DOCUMENTS / FIELDS, FIELDS)), DOCUMENTS / FIELDS);
}

pub fn read_field(harness: &mut impl Harness, replica: &Replica, documents: usize) {
    let (mut rng, key) = (Rng::default(), field_key(0));
    harness.over(
        format!("read one field of one of {} documents", short(documents as f64)),
        Target::AtMost(150.0),
        |_| document(rng.index(documents)),
        |name| {
            let entries = replica.state().document(name).map(|document| document.entries_of(&key)).unwrap_or_default();
            let value = CellRef { key: &key, packed: entries }.valued().next().and_then(|entry| entry.value);
            value.map(Value::decode)
        },
    );
}

pub fn read_json(harness: &mut impl Harness, replica: &Replica, documents: usize) {
    let name = format!("read one of {} documents as JSON (20 fields)", short(documents as f64));
    let mut rng = Rng::default();
    harness.over(name, Target::None, |_| document(rng.index(documents)), |name| replica.view(name));
}

pub fn writes(harness: &mut impl Harness) {
    const DOCUMENTS: usize = 50_000;
    write_to(harness, fixture::replica(1, fixture::state(DOCUMENTS, FIELDS)), DOCUMENTS);
}

/// Measures local writes. The disk answers after a millisecond. The time includes everything until the batch is handed
/// to the disk.
pub fn write_to(harness: &mut impl Harness, mut replica: Replica, documents: usize) {
    let (mut disk, mut rng) = (Disk::default(), Rng::default());
    let set = |rng: &mut Rng, n: u64| {
        let edit = Edit::Set { field: field(rng.index(FIELDS)), value: json!(format!("stopped-{n:06}")) };
        (address(&document(rng.index(documents))), Write::Upsert(vec![edit]))
    };
    // The fixture's own rows go to the disk first.
    let _ = replica.write(&[set(&mut rng, 0)], Awaited::No, now());
    disk.serve(&mut replica, now());
    let mut write = |write: &mut (Address, Write)| {
        let now = now();
        let written = replica.write(std::slice::from_ref(write), Awaited::No, now);
        assert!(written.is_ok_and(|written| written.seq.is_some()), "every write changes a cell");
        disk.serve(&mut replica, now);
    };
    // Set a new value each time, because an equal value would write nothing.
    let mut count = 0;
    let target = Target::AtMost(500.0);
    let next = |_| {
        count += 1;
        set(&mut rng, count)
    };
    let name = format!("write `memory`: set one field of one of {} documents", short(documents as f64));
    harness.over(name, target, next, &mut write);
    let increment = |_| {
        let edit = Edit::Incr { field: "restarts".to_owned(), by: 1 };
        (address(&document(rng.index(documents))), Write::Upsert(vec![edit]))
    };
    harness.over("write `memory`: increment a counter", target, increment, &mut write);
    let new = |n| {
        let name = format!("bench/new-{n}-{}", rng.bits());
        put(&name, json!({ "state": "running", "side": "west", "n": n }))
    };
    harness.over("write `memory`: put a new document of 3 fields", Target::None, new, &mut write);
}

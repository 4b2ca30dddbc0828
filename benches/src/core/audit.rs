//! Measures the audit: appends, verification and queries.

use std::hint::black_box;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::keys::{Ed25519, Keys};
use folkmoot_core::history::audit::chain::ANCHOR_RECORDS;
use folkmoot_core::history::audit::survey::Window;
use folkmoot_core::history::audit::{
    Anchor, Chain, Entry, Index, Kind, Query, RecordRef, Row, Survey, export, import, verify,
};
use serde_json::json;

use super::harness::{Harness, timed};
use crate::measurement::Target;

/// The number of records in the chain. Their rows take 14 MB. The time of a query grows linearly with this number.
const RECORDS: usize = 100_000;
const DOCUMENTS: usize = 1_000;

/// A signed chain, as it is stored.
struct Audit {
    keys: Ed25519,
    chain: Chain,
    rows: Vec<Row>,
    anchors: Vec<Anchor>,
}

pub fn measure(harness: &mut impl Harness) {
    let entries: Vec<Entry> = (0..DOCUMENTS).map(entry).collect();
    harness.time("append a record", Target::None, |n| {
        let mut chain = Chain::new(NodeId([1; 32]));
        timed(|| {
            for (at, entry) in (0..n).zip(entries.iter().cycle()) {
                black_box(chain.append(entry));
                chain.stored(at);
            }
        })
    });
    let audit = Audit::of(&entries);
    verifying(harness, &audit);
    asking(harness, &audit);
}

/// Measures one pass over all records.
fn pass(harness: &mut impl Harness, name: &str, run: impl FnOnce()) {
    harness.value(name, Target::None, "records/s", RECORDS as f64 / timed(run).as_secs_f64());
}

fn verifying(harness: &mut impl Harness, audit: &Audit) {
    let check = |node: &NodeId, message: &[u8; 32], signature: &[u8; 64]| audit.keys.verify(node, message, signature);
    let (node, rows) = (audit.keys.node(), || audit.rows.iter().map(|row| (&row.key, &row.bytes)));
    pass(harness, "verify a chain", || drop(black_box(verify(node, rows(), &[], &check))));
    pass(harness, "verify it against an anchor every 256", || {
        drop(black_box(verify(node, rows(), &audit.anchors, &check)));
    });
    let mut lines: Vec<String> = Vec::with_capacity(RECORDS);
    pass(harness, "export", || lines.extend(export(node, rows(), &audit.anchors).filter_map(Result::ok)));
    pass(harness, "import", || drop(black_box(import(&lines, &[], &check, &mut |row| drop(black_box(row))))));
}

fn asking(harness: &mut impl Harness, audit: &Audit) {
    let records = || audit.rows.iter().filter_map(|row| RecordRef::decode(&row.bytes).ok());
    let mut index = Index::default();
    pass(harness, "index", || records().for_each(|record| index.insert(&record)));
    let read = |at: u64| audit.rows.get(at as usize).map(|row| row.bytes.clone());
    let newest = Query { document: Some("vms/vm-7".into()), limit: 50, newest_first: true, ..Query::default() };
    let none = Query { document: Some("vms/none".into()), ..Query::default() };
    for (name, query) in [("newest 50 of a document", newest), ("query without a match", none)] {
        harness.each(name, Target::None, || query.page(audit.chain.span(), &index, &read));
    }
    let mut survey = Survey::new(Window::new(0, u64::MAX));
    pass(harness, "survey of patterns", || records().for_each(|record| survey.add(&record)));
    black_box(survey.finish());
}

impl Audit {
    fn of(entries: &[Entry]) -> Self {
        let keys = Ed25519::from_seed(&[1; 32]);
        let mut chain = Chain::new(keys.node());
        let (mut rows, mut anchors) = (Vec::with_capacity(RECORDS), Vec::new());
        for (at, entry) in (0..RECORDS as u64).zip(entries.iter().cycle()) {
            rows.push(chain.append(entry).row);
            chain.stored(at);
            if at % ANCHOR_RECORDS == ANCHOR_RECORDS - 1 {
                anchors.extend(chain.anchor(at, &|message| keys.sign(message)));
            }
        }
        Self { keys, chain, rows, anchors }
    }
}

fn entry(n: usize) -> Entry {
    let kind = if n.is_multiple_of(2) { Kind::Detected } else { Kind::Resolved };
    Entry::new(kind, "policy/vms", 1_700_000_000_000 + n as u64)
        .conflict(format!("c{n}"))
        .document(format!("vms/vm-{n}"))
        .field("power_state")
        .detail(json!({ "nodes": ["worker-1", "worker-2"], "strategy": "last_writer", "value": "running" }))
}

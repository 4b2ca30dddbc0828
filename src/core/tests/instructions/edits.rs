//! Counts the instructions of the first edits of a `text` and a `json` field, and of those after 10,000 others. The
//! test compares two counts of the same run, so it needs no baseline.

use std::fs;
use std::hint::black_box;
use std::ops::Range;

use folkmoot_core::document::{Address, Edit, Patch, Revision, Schema, Write};
use folkmoot_core::engine::members::gate::{FEATURE_LEVEL, opening_edit};
use serde_json::json;

use crate::counts::{counted, instructions, run_under_callgrind};
use crate::fixture::{Node, address};

/// Each of these includes several snapshots.
const EARLY: Range<usize> = 0..500;
const LATE: Range<usize> = 10_000..10_500;

type MakeEdit = fn(&Node, &Schema, usize) -> Write;
const EDITS: [(&str, MakeEdit); 2] = [("a keystroke", keystroke), ("a patch of a small value", report)];

fn keystroke(_: &Node, _: &Schema, n: usize) -> Write {
    let insert = char::from(b'a' + (n * n % 26) as u8).to_string();
    Write::Edits(vec![Edit::Splice { field: "notes".into(), at: n, delete: 0, insert }])
}

fn report(node: &Node, schema: &Schema, n: usize) -> Write {
    let patch = Patch::Merge(json!({ "status": { "progress": n } }));
    Write::Revision(Revision::new(patch, node.replica.view(address(0).as_str()), schema, false).unwrap())
}

#[test]
#[ignore = "needs valgrind"]
fn a_late_edit_needs_at_most_twice_the_instructions_of_an_early_one() {
    let profiles = run_under_callgrind("edits::edits_under_callgrind");
    let counts = profiles.iter().map(|path| instructions(&fs::read_to_string(path).unwrap()));
    // Callgrind also writes some empty profiles, which belong to no call.
    let counts = Vec::from_iter(counts.filter(|count| *count > 0).map(|count| count / EARLY.len() as u64));
    assert_eq!(counts.len(), 2 * EDITS.len());
    let lines = EDITS.iter().zip(counts.chunks(2)).map(|((name, _), counts)| format!("{name}: {counts:?}"));
    let report = Vec::from_iter(lines).join("\n");
    println!("{report}");
    assert!(counts.chunks(2).all(|counts| counts[1] <= 2 * counts[0]), "early and late instructions:\n{report}");
}

#[test]
#[ignore = "the first test runs this one under callgrind"]
fn edits_under_callgrind() {
    let schema = Schema::parse("[fields.notes]\ntype = 'text'\n[fields.status]\ntype = 'json'").unwrap();
    let definition = json!({ "fields": { "notes": { "type": "text" }, "status": { "type": "json" } } });
    for (_, edit) in EDITS {
        let mut node = Node::member(1);
        let member = Address::new("members", &node.replica.id().node.to_string()).unwrap();
        node.write(&(member, Write::Edits(vec![opening_edit(FEATURE_LEVEL)])));
        assert!(node.replica.members().is_gate_open(FEATURE_LEVEL));
        let declaration = Write::Upsert(vec![Edit::set("definition", definition.clone())]);
        node.write(&(Address::new("schemas", address(0).collection()).unwrap(), declaration));
        let first = vec![Edit::set("notes", ""), Edit::set("status", json!({ "state": "running" }))];
        node.write(&(address(0), Write::Upsert(first)));
        // A node answers an edit with the document, so it reads it too.
        let mut run = |numbers: Range<usize>| {
            for n in numbers {
                node.write(&(address(0), edit(&node, &schema, n)));
                black_box(node.replica.view(address(0).as_str()));
            }
        };
        counted(&mut || run(EARLY));
        run(EARLY.end..LATE.start);
        counted(&mut || run(LATE));
    }
}

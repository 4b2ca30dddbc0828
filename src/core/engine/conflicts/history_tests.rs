//! Tests that no edit of a `text` or `json` field is lost when the field starts a new history.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::crdt::FieldKind;
use crate::crdt::collaborative::{CHANGES, PREVIOUS};
use crate::document::{CellKey, Edit, Patch, Revision, Schema, Write};
use crate::engine::Limits;
use crate::engine::test_cluster::TestCluster;
use crate::history::ledger::LedgerOutcome;

const NAME: &str = "jobs/1";
const SCHEMA: &str = "[fields.log]\ntype = 'text'\n[fields.status]\ntype = 'json'";
const FIELDS: [(&str, FieldKind); 2] = [("log", FieldKind::Text), ("status", FieldKind::Json)];

/// Nodes that edit the fields of one document. Each edit leaves a *mark*, which no edit removes.
struct Editors {
    world: TestCluster,
    seed: u64,
    draws: u64,
    marks: Vec<(&'static str, String)>,
}

impl Editors {
    fn new(nodes: usize, history_bytes_max: usize, is_gate_open: bool, seed: u64) -> Self {
        let limits = Limits { history_bytes_max, ..Limits::default() };
        let mut world = if is_gate_open {
            TestCluster::with_limits(nodes, limits)
        } else {
            TestCluster::of_previous_level(nodes, limits)
        };
        let fields = json!({ "log": { "type": "text" }, "status": { "type": "json" } });
        world.put(0, "schemas/jobs", json!({ "definition": { "fields": fields } }));
        world.settle();
        let mut editors = Self { world, seed, draws: 0, marks: Vec::new() };
        // The values are large enough for edits to store changes.
        let noise = editors.noise(history_bytes_max / 2);
        editors.world.put(0, NAME, json!({ "log": noise, "status": { "noise": noise, "steps": [] } }));
        editors.world.settle();
        editors
    }

    fn draw(&mut self, below: usize) -> usize {
        self.draws += 1;
        xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed) as usize % below
    }

    /// A text that a snapshot needs about this many bytes for. Large characters keep the number of ops low.
    fn noise(&mut self, bytes: usize) -> String {
        (0..bytes / 3).filter_map(|_| char::from_u32(0x2_0000 + self.draw(0x2_0000) as u32)).collect()
    }

    fn mark(&mut self, field: &'static str) -> String {
        let mark = format!("<{}>", self.marks.len());
        self.marks.push((field, mark.clone()));
        mark
    }

    fn log(&self, node: usize) -> String {
        self.world.get(node, NAME)["log"].as_str().unwrap().to_owned()
    }

    fn splice(&mut self, node: usize, at: usize, delete: usize, insert: String) {
        self.world.edit(node, NAME, Edit::Splice { field: "log".into(), at, delete, insert });
    }

    fn patch(&mut self, node: usize, status: Json) {
        let shown = self.world.replica(node).view(NAME);
        let patch = Patch::Merge(json!({ "status": status }));
        let revision = Revision::new(patch, shown, &Schema::parse(SCHEMA).unwrap(), false).unwrap();
        self.world.write(node, NAME, Write::Revision(revision));
    }

    /// Makes one small edit of each field.
    fn leave_marks(&mut self, node: usize) {
        let mark = self.mark("log");
        match self.draw(8) {
            0 => self.world.set(node, NAME, "log", self.log(node) + &mark),
            _ => self.splice(node, self.log(node).chars().count(), 0, mark),
        }
        let mark = self.mark("status");
        let mut fields = self.world.get(node, NAME);
        fields["status"]["steps"].as_array_mut().unwrap().push(mark.as_str().into());
        match self.draw(8) {
            0 => self.world.put(node, NAME, fields),
            1 => self.world.set(node, NAME, "status", fields["status"].take()),
            2 | 3 => self.patch(node, json!({ "steps": fields["status"]["steps"], "by": node })),
            _ => self.patch(node, json!({ mark: true })),
        }
    }

    /// Makes the history of each field longer by about `len` bytes, but not its value.
    fn churn(&mut self, node: usize, len: usize) {
        let noise = self.noise(len);
        self.splice(node, 0, 0, noise.clone());
        self.splice(node, 0, noise.chars().count(), String::new());
        self.patch(node, json!({ "output": noise }));
        self.patch(node, json!({ "output": "" }));
    }

    /// The hashes of the values in one cell of a field.
    fn entries(&self, node: usize, (field, kind): (&str, FieldKind), sub: &[u8]) -> Vec<u64> {
        let document = self.world.replica(node).state().document(NAME).unwrap();
        let cell = document.cell(&CellKey { field, tag: kind.tag(), sub }.encode());
        cell.into_iter().flat_map(|cell| cell.live_entries()).filter_map(|entry| entry.value.map(xxh3_64)).collect()
    }

    fn heal(&mut self) {
        self.world.heal();
        self.world.settle();
        assert!(self.world.has_converged());
    }

    fn siblings(&self, node: usize, field: &str) -> Vec<String> {
        let view = self.world.replica(node).view(NAME).unwrap();
        view.siblings.get(field).into_iter().flatten().map(|sibling| sibling.value.to_string()).collect()
    }

    fn ledger(&self, node: usize, field: &str) -> Vec<String> {
        let ledger = self.world.replica(node).conflicts().ledger();
        let entries = ledger.iter().map(|(_, entry)| entry).filter(|entry| entry.field == field);
        entries.filter(|it| ledger.outcome(it).0 == LedgerOutcome::Overruled).map(|it| it.value.clone()).collect()
    }

    #[track_caller]
    fn assert_no_mark_is_lost_or_doubled(&self) {
        let nodes = 0..self.world.nodes.len();
        for node in nodes.clone() {
            let replica = self.world.replica(node);
            assert_eq!(replica.view(NAME), self.world.replica(0).view(NAME), "seed {}", self.seed);
            assert_eq!(replica.conflicts().of(NAME), replica.documents().detect_conflicts(NAME), "seed {}", self.seed);
        }
        for (field, _) in FIELDS {
            let mut shown = self.siblings(0, field);
            shown.push(self.world.get(0, NAME)[field].to_string());
            let recorded = Vec::from_iter(nodes.clone().flat_map(|node| self.ledger(node, field)));
            for (_, mark) in self.marks.iter().filter(|(of, _)| *of == field) {
                let is_kept = shown.iter().chain(&recorded).any(|value| value.contains(mark));
                assert!(is_kept, "seed {}: {field} has lost {mark}", self.seed);
                assert!(shown.iter().all(|value| value.matches(mark).count() < 2), "seed {}: {mark} twice", self.seed);
            }
        }
    }
}

/// Returns the number of new histories. Those behind a closed gate leave no record, and do not count.
fn edit_at_random(seed: u64, steps: usize) -> usize {
    let bytes_max = [1_500, 3_000][seed as usize % 2];
    let is_gate_open = seed % 3 != 2;
    let mut editors = Editors::new(3, bytes_max, is_gate_open, seed);
    let mut histories = BTreeSet::new();
    for _ in 0..steps {
        let node = editors.draw(3);
        editors.world.advance_time(1);
        match editors.draw(20) {
            0 => editors.world.partition(&[node], &[(node + 1) % 3, (node + 2) % 3]),
            1 => editors.world.heal(),
            2..=4 => editors.world.run(50),
            5..=7 => _ = editors.world.deliver(node, (node + 1) % 3),
            8..=11 => editors.churn(node, bytes_max / 3),
            _ => editors.leave_marks(node),
        }
        histories.extend(FIELDS.into_iter().flat_map(|field| editors.entries(node, field, PREVIOUS)));
        if !is_gate_open {
            assert!(histories.is_empty() && editors.entries(node, FIELDS[1], CHANGES).is_empty());
        }
    }
    editors.heal();
    editors.assert_no_mark_is_lost_or_doubled();
    // The next write ends the conflicts, so the ledger alone must have what the value lacks.
    editors.leave_marks(0);
    editors.heal();
    assert!(FIELDS.iter().all(|(field, _)| editors.siblings(0, field).is_empty()), "seed {seed}");
    editors.assert_no_mark_is_lost_or_doubled();
    histories.len()
}

#[test]
fn random_concurrent_edits_cross_new_histories_and_none_is_lost() {
    assert!(edit_at_random(0, 24) >= 2);
}

#[test]
#[ignore = "slow"]
fn random_concurrent_edits_cross_many_new_histories_and_none_is_lost() {
    let histories: usize = (1..=12).map(|seed| edit_at_random(seed, 100)).sum();
    assert!(histories > 100, "{histories}");
}

/// Two nodes that are cut off from each other. Node 1 has stored one change of each field.
fn with_late_changes() -> Editors {
    let mut editors = Editors::new(2, 4_000, true, 0);
    editors.world.partition(&[0], &[1]);
    editors.splice(1, 0, 0, "<late>".to_owned());
    editors.patch(1, json!({ "note": "<late>" }));
    assert!(FIELDS.iter().all(|field| editors.entries(1, *field, CHANGES).len() == 1));
    editors
}

#[test]
fn a_change_that_comes_after_later_histories_leaves_what_it_wrote_in_the_ledger() {
    let mut editors = with_late_changes();
    for _ in 0..3 {
        editors.churn(0, 8_000);
    }
    editors.heal();
    for node in 0..2 {
        assert!(!editors.world.get(node, NAME).to_string().contains("<late>"));
        assert_eq!(editors.ledger(node, "log"), [r#""<late>""#]);
        assert_eq!(editors.ledger(node, "status"), [r#"[{"note":"<late>"}]"#]);
    }
}

#[test]
fn a_change_of_the_previous_history_is_a_sibling_with_its_whole_value_also_after_a_restart() {
    let mut editors = with_late_changes();
    for field in FIELDS {
        while editors.entries(0, field, PREVIOUS).is_empty() {
            let noise = editors.noise(1_500);
            let value = if field.1 == FieldKind::Text { json!(noise) } else { json!({ "output": noise }) };
            editors.world.set(0, NAME, field.0, value);
        }
    }
    let [newest, late] = [0, 1].map(|node| editors.world.get(node, NAME));
    editors.heal();
    editors.world.restart(1, None);
    editors.world.settle();
    for node in 0..2 {
        assert_eq!(editors.world.get(node, NAME), newest);
        let conflicts = editors.world.replica(node).conflicts().of(NAME);
        assert_eq!(Vec::from_iter(conflicts.iter().map(|it| it.resolver)), [Some("new_history"); 2]);
        for conflict in conflicts {
            assert!(folkmoot_base::conflict_reason::of_current(&conflict).starts_with("Nothing was merged"));
            assert_eq!(conflict.severity, crate::document::rule::Severity::Warning);
        }
        for (field, _) in FIELDS {
            let both = BTreeSet::from([newest[field].to_string(), late[field].to_string()]);
            assert_eq!(BTreeSet::from_iter(editors.siblings(node, field)), both);
            assert_eq!(editors.ledger(node, field), [late[field].to_string()]);
        }
    }
}

#[test]
fn concurrent_changes_of_one_part_of_a_json_value_are_a_conflict() {
    let mut editors = Editors::new(2, 20_000, true, 0);
    editors.world.partition(&[0], &[1]);
    for node in 0..2 {
        editors.patch(node, json!({ "steps": [{ "id": "build" }], format!("seen_by_{node}"): true }));
        editors.patch(node, json!({ "state": node }));
        assert_eq!(editors.entries(node, FIELDS[1], CHANGES).len(), 2);
    }
    editors.heal();
    let status = editors.world.get(0, NAME)["status"].take();
    assert_eq!([&status["seen_by_0"], &status["seen_by_1"]], [true; 2]);
    assert_eq!(status["steps"], json!([{ "id": "build" }]));
    for node in 0..2 {
        let [conflict] = &editors.world.replica(node).conflicts().of(NAME)[..] else { panic!("not one conflict") };
        let lost = Vec::from_iter(conflict.overruled.iter().map(|lost| (lost.path.as_str(), lost.lost.clone())));
        assert_eq!(lost, [("state", Some(json!(1 - status["state"].as_u64().unwrap())))]);
        assert_eq!(editors.ledger(node, "status").len(), 1);
    }
    editors.patch(1, json!({ "state": 2 }));
    editors.heal();
    assert!(editors.world.replica(0).conflicts().of(NAME).is_empty());
    assert_eq!(editors.world.get(0, NAME)["status"]["steps"], status["steps"]);
}

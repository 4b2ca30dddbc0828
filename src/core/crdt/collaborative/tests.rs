use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use super::editing::CHANGES_MAX;
use super::*;
use crate::clock::{Dot, HybridTime, Incarnation, NodeId, ReplicaId, Slot};
use crate::crdt::text::{self, TextEdit};
use crate::crdt::{creation, json};

pub fn replica(n: u8) -> ReplicaId {
    ReplicaId { node: NodeId([n; 32]), incarnation: Incarnation([n; 16]) }
}

/// A field as one replica holds it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Field {
    entries: BTreeMap<Dot, (&'static [u8], Option<Vec<u8>>)>,
    superseded: BTreeSet<Dot>,
}

impl Field {
    pub fn cells(&self) -> AutomergeCells<'_> {
        let mut cells = AutomergeCells::default();
        for (dot, (sub, value)) in &self.entries {
            let state = match *sub {
                CHANGES => &mut cells.changes,
                PREVIOUS => &mut cells.previous,
                _ => &mut cells.snapshots,
            };
            let replica = replica(dot.slot().0 as u8);
            match value.as_deref().map(creation::strip_creation_ids) {
                Some(value) => state.live.push(LiveEntry { dot: *dot, replica, at: HybridTime(dot.seq()), value }),
                None => state.tombstones.push(*dot),
            }
        }
        cells
    }

    /// The field after replica `n` wrote this edit.
    pub fn after(&self, n: u8, draft: Result<EditDraft, EditError>) -> Self {
        self.with(n, draft.unwrap().to_ops(&self.cells(), replica(n)).expect("the draft is based on these cells"))
    }

    fn with(&self, n: u8, ops: Vec<SuffixedCellOp>) -> Self {
        static SEQ: AtomicU64 = AtomicU64::new(1);
        let mut field = self.clone();
        for (sub, change) in ops {
            let dot = Dot::new(Slot(n.into()), SEQ.fetch_add(1, Ordering::Relaxed));
            field.superseded.extend(change.supersedes);
            field.entries.insert(dot, (sub, change.value));
        }
        field.entries.retain(|dot, _| !field.superseded.contains(dot));
        field
    }

    fn removed(&self, n: u8) -> Self {
        let cells = self.cells();
        let ops = [(&b""[..], cells.snapshots.remove()), (CHANGES, cells.changes.remove())];
        self.with(n, ops.into_iter().filter_map(|(sub, change)| Some((sub, change?))).collect())
    }

    pub fn joined(&self, other: &Self) -> Self {
        let mut both = self.clone();
        both.entries.extend(other.entries.clone());
        both.superseded.extend(other.superseded.iter().copied());
        both.entries.retain(|dot, _| !both.superseded.contains(dot));
        both
    }

    fn edited(&self, n: u8, step: TextEdit<'_>) -> Self {
        self.after(n, text::edit(&self.cells(), replica(n), &[step]))
    }

    fn text(&self) -> String {
        text::read(&self.cells()).unwrap().as_str().unwrap().to_owned()
    }

    fn written(&self, before: &Self) -> usize {
        let new = self.entries.iter().filter(|(dot, _)| !before.entries.contains_key(dot));
        new.map(|(_, (_, value))| value.as_ref().map_or(0, Vec::len)).sum()
    }
}

/// Returns `len` pseudo-random hex digits.
fn long(seed: u64, len: usize) -> String {
    let block = |n: usize| format!("{:016x}", xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_le_bytes(), seed));
    (0..len.div_ceil(16)).map(block).collect::<String>()[..len].to_owned()
}

fn insert(at: usize, insert: &str) -> TextEdit<'_> {
    TextEdit::Splice { at, delete: 0, insert }
}

#[test]
#[ignore = "slow"]
fn edits_of_a_large_text_write_few_bytes_and_leave_few_entries() {
    let mut field = Field::default().edited(1, TextEdit::Set(&long(1, 50_000)));
    let mut text = field.text();
    let mut written = 0;
    let mut most = 0;
    for n in 0..200 {
        let next = field.edited(1, insert(n * 10, "é"));
        text.insert(text.char_indices().nth(n * 10).unwrap().0, 'é');
        written += next.written(&field);
        field = next;
        most = most.max(field.entries.len());
    }
    assert_eq!(field.text(), text);
    assert!(most <= CHANGES_MAX + 2, "{most} entries");
    // The written bytes include three snapshots of about 30 kB.
    assert!(written < 200 * 1_000, "{written} bytes");
}

#[test]
fn concurrent_snapshots_and_changes_merge() {
    let first = Field::default().edited(1, TextEdit::Set(&long(2, 20_000)));
    let mut sides = [first.clone(), first.clone(), first.clone()];
    for n in 0..CHANGES_MAX + 5 {
        sides[0] = sides[0].edited(1, insert(0, "a"));
        sides[1] = sides[1].edited(2, insert(10_000 + n, "b"));
    }
    sides[2] = sides[2].edited(3, insert(20_000, "c"));
    let [a, b, c] = &sides;
    let all = a.joined(b).joined(c);
    assert_eq!(all.text(), c.joined(&a.joined(b)).text());
    let many_a = "a".repeat(CHANGES_MAX + 5);
    let many_b = "b".repeat(CHANGES_MAX + 5);
    let text = first.text();
    assert_eq!(all.text(), format!("{many_a}{}{many_b}{}c", &text[..10_000], &text[10_000..]));
}

#[test]
fn a_change_waits_for_its_dependency_and_survives_a_snapshot() {
    let first = Field::default().edited(1, TextEdit::Set(&long(3, 20_000)));
    let needed = first.edited(1, insert(0, "needed "));
    let later = needed.edited(2, insert(7, "later "));
    // Replica 3 has the second change, but not the first.
    let mut early = first.clone();
    early.entries.extend(
        later.entries.iter().filter(|(dot, _)| !needed.entries.contains_key(dot)).map(|(a, b)| (*a, b.clone())),
    );
    assert_eq!(early.text(), first.text());
    early = early.edited(3, insert(20_000, "."));
    assert!(early.entries.len() < 5, "no snapshot was made");
    assert!(early.joined(&needed).text().starts_with("needed later "));
}

#[test]
fn removing_a_large_text_discards_concurrent_splices() {
    let first = Field::default().edited(1, TextEdit::Set(&long(4, 20_000)));
    let edited = first.edited(2, insert(0, "edited"));
    let both = first.removed(1).joined(&edited);
    assert_eq!(text::read(&both.cells()), None);
    assert_eq!(both.edited(1, TextEdit::Set("anew")).text(), "anew");
}

#[test]
#[ignore = "slow"]
fn setting_the_whole_value_restarts_a_full_history() {
    let mut field = Field::default();
    for n in 0..4 {
        let value = serde_json::json!({ "long": long(10 + n, 900_000) });
        let next = field.after(1, json::set(&field.cells(), replica(1), &value));
        field = next;
        assert!(json::read(&field.cells()) == Some(value));
        assert!(field.cells().bytes() < 2 * VALUE_BYTES_MAX);
    }
}

#[test]
fn a_draft_stays_valid_after_remote_edits_but_not_after_local_edits() {
    let first = Field::default().edited(1, TextEdit::Set(&long(5, 20_000)));
    let draft = text::edit(&first.cells(), replica(1), &[insert(0, "draft ")]).unwrap();
    let by_other = first.edited(2, insert(20_000, " other"));
    let both = by_other.with(1, draft.to_ops(&by_other.cells(), replica(1)).unwrap());
    assert_eq!(both.text(), format!("draft {} other", first.text()));
    let by_me = first.edited(1, insert(0, "first "));
    assert_eq!(draft.to_ops(&by_me.cells(), replica(1)), None);
    assert_eq!(draft.to_ops(&first.removed(2).cells(), replica(1)), None);
}

#[test]
fn the_cache_changes_neither_the_value_nor_the_bytes_of_a_snapshot() {
    let mut field = Field::default().edited(1, TextEdit::Set(&long(6, 10_000)));
    for n in 0..10 {
        field = field.edited(1, TextEdit::Splice { at: 3 * n, delete: n, insert: "é😀" });
    }
    let cells = AutomergeCells { is_rewritten: true, ..field.cells() };
    let snapshot = || text::edit(&cells, replica(1), &[insert(1, "x")]).unwrap();
    // The first draft takes the cached document, so the second one loads the entries.
    assert_eq!(snapshot(), snapshot());
    let mut loaded = AutoCommit::load(cells.snapshots.live[0].value).unwrap();
    for entry in sorted(&cells.changes) {
        loaded.load_incremental(entry.value).unwrap();
    }
    assert_eq!(text_of(&loaded), field.text());
}

/// Version 0.5 loads all snapshots into one document.
#[test]
fn automerge_alone_shows_the_newest_history_too() {
    let first = Field::default().edited(1, TextEdit::Set("first"));
    let cells = AutomergeCells { rules: HistoryRules { is_gate_open: false, bytes_max: 0 }, ..first.cells() };
    let restarted = first.after(1, text::edit(&cells, replica(1), &[insert(0, "new ")]));
    let both = restarted.joined(&first.edited(2, insert(0, "late ")));
    let mut loaded = AutoCommit::new();
    for snapshot in &both.cells().snapshots.live {
        loaded.load_incremental(snapshot.value).unwrap();
    }
    assert_eq!([text_of(&loaded), both.text()], ["new first"; 2]);
}

/// The value in the entries themselves, without the cache.
pub(in crate::crdt) fn load<C: AutomergeContent>(cells: &AutomergeCells<'_>) -> Option<Json> {
    Some(loading::load::<C>(cells).unwrap().1.content?.to_json())
}

#[test]
fn a_snapshot_is_recognized_without_its_columns() {
    let [one, other] = [7, 8].map(|seed| Field::default().edited(1, TextEdit::Set(&long(seed, 10_000))));
    let [one, other] = [&one, &other].map(|field| field.cells().snapshots.live[0].value);
    assert!(chunks::without_columns(one).unwrap().concat().len() < 200);
    assert_ne!(hash_entry(one), hash_entry(other));
    assert_ne!(hash_entry(one), hash_entry(&[one, b"a change that waits"].concat()));
}

fn text_of(document: &AutoCommit) -> String {
    use automerge::ReadDoc;
    document.text(document.get(automerge::ROOT, KEY).unwrap().unwrap().1).unwrap()
}

#[test]
#[ignore = "slow"]
fn a_late_edit_writes_about_as_many_bytes_as_an_early_one() {
    let keystroke = |field: &Field, n: usize| field.edited(1, insert(n, &long(n as u64, 1)));
    let report = |field: &Field, n: usize| {
        let progress =
            json::JsonEdit { path: vec!["progress".into()], value: Some(n.into()), inserts: false, begins_move: false };
        let whole = serde_json::json!({ "progress": n });
        let write = json::JsonWrite { value: Some(&whole), edits: &[progress], rewrites: true, within: None };
        field.after(1, json::edit(&field.cells(), replica(1), write))
    };
    for edit in [&keystroke as &dyn Fn(&Field, usize) -> Field, &report] {
        let mut field = Field::default();
        let mut written = [0; 11];
        for n in 0..11_000 {
            let next = edit(&field, n);
            written[n / 1_000] += next.written(&field);
            field = Field { superseded: BTreeSet::new(), ..next };
        }
        assert!(written[10] <= 2 * written[0], "{written:?}");
    }
}

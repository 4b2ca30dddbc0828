//! Tests of the field types as users see them. They plan writes at several replicas, exchange them, and read the
//! result.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json, json};
use xxhash_rust::xxh3::xxh3_64;

use replicated_document::*;

use super::draft::EditDrafts;
use super::*;
use crate::clock::{Dot, HybridTime, Slot};
use crate::crdt::ancestry::{ChainTips, Versioning};
use crate::crdt::cell::EntryRef;
use crate::crdt::collaborative::{AutomergeCells, EditDraft};
use crate::crdt::text::{self, TextEdit};
use crate::crdt::{FieldKind, Value};

mod folds;
mod named_parts;
mod objects;
mod replicated_document;
mod types;

#[test]
fn every_type_round_trips_and_a_repeated_diff_writes_nothing() {
    let mut world = ReplicatedDocument::new(2);
    let fields = json!({
        "restarts": -3, "served": 7, "seen": ["a", "b"], "labels": [1, "gpu"], "draining": true, "frozen": false,
        "peak": 3.5, "lowest": "a", "phase": {"any": ["json"]}, "creator": "ann", "notes": "a note",
        "config": {"deep": {"er": [1, {"x": null}]}}, "views": 1, "owner": null, "usage": {"cpu": 4, "gpu": 0},
        "undeclared": "x", "list": [3, 1, 3], "mixed": [[1], 2], "tree": {"a": {"b": 1}, "c": "d"},
        "big": u64::MAX, "half": 0.5, "zero": 0,
    });
    let expected = fields;
    world.put(0, expected.clone()).unwrap();
    assert_eq!(world.fields(0), expected);
    assert_eq!(world.put_diff(0, expected.clone()), Ok(0));
    assert_eq!(world.patch(0, Patch::Put(object(expected.clone()))), Ok(0));
    world.sync();
    assert_eq!(world.put_diff(1, expected.clone()), Ok(0));
    // A plain put writes all values again, so they all survive a deletion.
    world.write(0, Write::Delete).unwrap();
    world.put(1, expected.clone()).unwrap();
    world.sync();
    assert_eq!(world.fields(0), expected);
    let inferred = world.view(1).unwrap().inferred;
    assert_eq!(inferred, ["big", "half", "list", "mixed", "tree", "undeclared", "zero"]);
}

#[test]
fn a_diff_removes_absent_fields_and_writes_only_differences() {
    let mut world = ReplicatedDocument::new(1).holding(json!({"a": 1, "b": 2, "restarts": 5, "labels": ["x", "y"]}));
    // The five ops remove `a`, write `b`, add `z`, remove `x`, and change the counter.
    let ops = world.put_diff(0, json!({"b": 3, "restarts": 9, "labels": ["y", "z"]}));
    assert_eq!(ops, Ok(5));
    assert_eq!(world.fields(0), json!({"b": 3, "restarts": 9, "labels": ["y", "z"]}));
}

#[test]
fn increments_on_both_sides_add_up() {
    let mut world = ReplicatedDocument::new(3).holding(json!({"restarts": 10}));
    world.edit(0, incr("restarts", 5)).unwrap();
    world.edit(1, incr("restarts", -2)).unwrap();
    world.edit(1, incr("restarts", -2)).unwrap();
    world.put(2, json!({"restarts": 11})).unwrap();
    world.sync();
    assert_eq!(world.fields(0), json!({"restarts": 12}));
}

#[test]
fn concurrent_increments_continue_from_a_plain_number() {
    let mut world = ReplicatedDocument::with_schema(2, "").holding(json!({"n": 5}));
    world.meet(&[incr("n", 1)], &[incr("n", 2)]);
    assert_eq!(world.fields(0), json!({"n": 8}));
    assert_eq!(world.put_diff(0, json!({"n": 8})), Ok(0));
    world.put(0, json!({"n": 3})).unwrap();
    assert_eq!(world.fields(0), json!({"n": 3}));
    // This `set` has not seen the counter. So it replaces only the number that the counter starts from.
    world.sync();
    world.put(0, json!({"m": 5})).unwrap();
    world.sync();
    world.meet(&[incr("m", 1)], &[set("m", json!(10))]);
    assert_eq!(world.fields(0), json!({"m": 11}));
    world.put(0, json!({"n": 3})).unwrap();
    world.edit(0, set("n", json!("none"))).unwrap();
    assert_eq!(world.fields(0), json!({"n": "none"}));
    let error = world.edit(0, incr("n", 1)).unwrap_err();
    assert!(matches!(error, PlanError::Edit { edit: "incr", .. }), "{error}");
    world.edit(0, unset("n")).unwrap();
    world.edit(0, incr("n", 1)).unwrap();
    assert_eq!(world.fields(0), json!({"n": 1}));
}

#[test]
fn an_add_wins_over_a_concurrent_remove() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"labels": ["gpu", "old"]}));
    world.edit(0, remove("labels", json!("gpu"))).unwrap();
    world.edit(0, remove("labels", json!("old"))).unwrap();
    world.edit(1, add("labels", json!("gpu"))).unwrap();
    assert_eq!(world.fields(0), json!({"labels": []}));
    world.sync();
    assert_eq!(world.fields(0), json!({"labels": ["gpu"]}));
    assert_eq!(world.edit(0, remove("labels", json!("never there"))), Ok(0));
    for _ in 0..3 {
        world.edit(0, add("labels", json!("gpu"))).unwrap();
    }
    let entries = |cell: CellRef<'_>| cell.entries().count();
    assert_eq!(world.replicas[0].document.cells_of("labels").map(entries).max(), Some(1), "entries pile up");
}

#[test]
fn flags_let_the_declared_side_win() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"draining": true, "frozen": true}));
    for field in ["draining", "frozen"] {
        world.edit(0, set(field, json!(false))).unwrap();
        world.edit(1, set(field, json!(true))).unwrap();
    }
    world.sync();
    assert_eq!(world.fields(0), json!({"draining": true, "frozen": false}));
}

#[test]
fn concurrent_values_of_a_contested_field_stay_until_a_write_settles_them() {
    let mut world = ReplicatedDocument::with_schema(2, "").holding(json!({"power": "on"}));
    world.meet(&[set("power", json!("stopped"))], &[set("power", json!("migrating"))]);
    assert_eq!(world.fields(0), json!({"power": "migrating"}));
    assert_eq!(world.siblings(0, "power"), [json!("migrating"), json!("stopped")]);
    let sibling = &world.view(0).unwrap().siblings["power"][0];
    assert_eq!(sibling.dot, format!("{}:1", replica_id(1)));
    assert_eq!(sibling.replica, replica_id(1).to_string());
    // A patch that does not change the field keeps the conflict. A `set` resolves it, even if it sets the shown value.
    assert_eq!(world.patch(0, Patch::Put(object(json!({"power": "migrating"})))), Ok(0));
    assert_eq!(world.edit(0, set("power", json!("migrating"))), Ok(1));
    world.sync();
    assert!(world.siblings(1, "power").is_empty());
    // Equal values are no conflict.
    world.meet(&[set("power", json!("off"))], &[set("power", json!("off"))]);
    assert!(world.siblings(1, "power").is_empty());
}

#[test]
fn keep_all_and_mv_show_every_value() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"owner": "a", "views": 1}));
    world.put(0, json!({"owner": "b", "views": 2})).unwrap();
    world.put(1, json!({"owner": "c", "views": 3})).unwrap();
    world.sync();
    assert_eq!(world.fields(0), json!({"owner": ["c", "b"], "views": [3, 2]}));
    assert_eq!(world.siblings(0, "owner").len(), 2);
    assert!(world.siblings(0, "views").is_empty(), "the values of an mv register are no conflict");
}

#[test]
fn max_and_min_move_one_way_and_fww_is_not_overwritten() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"peak": 5, "lowest": 5, "creator": "ann"}));
    assert_eq!(world.edit(0, set("peak", json!(4.9))), Ok(0));
    assert_eq!(world.edit(0, set("lowest", json!(6))), Ok(0));
    let refused = world.edit(0, set("creator", json!("bob"))).unwrap_err();
    assert_eq!(refused, PlanError::AlreadyWritten { field: "creator".into() });
    world.sync();
    world.meet(&[set("peak", json!(7))], &[set("peak", json!(6.5))]);
    assert_eq!(world.fields(1), json!({"peak": 7, "lowest": 5, "creator": "ann"}));
}

#[test]
fn no_write_can_shrink_a_grow_only_set() {
    let mut world = ReplicatedDocument::new(1).holding(json!({"seen": [1]}));
    let refused = Err(PlanError::GrowOnly { field: "seen".into() });
    assert_eq!(world.edit(0, remove("seen", json!(1))), refused);
    assert_eq!(world.edit(0, unset("seen")), refused);
    assert_eq!(world.put(0, json!({"seen": [2]})), refused);
    assert_eq!(world.put(0, json!({})), refused);
    world.edit(0, add("seen", json!(2))).unwrap();
    assert_eq!(world.fields(0), json!({"seen": [1, 2]}));
}

#[test]
fn a_map_merges_key_by_key() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"usage": {"cpu": 1}, "tags": {"a": 1, "b": 2}}));
    world.edit(0, Edit::IncrKey { field: "usage".into(), key: "cpu".into(), by: 2 }).unwrap();
    world.edit(1, Edit::IncrKey { field: "usage".into(), key: "cpu".into(), by: 3 }).unwrap();
    world.meet(
        &[set_key("tags", "a", json!("x"))],
        &[set_key("tags", "a", json!({"deep": [1]})), Edit::UnsetKey { field: "tags".into(), key: "b".into() }],
    );
    assert_eq!(world.fields(0), json!({"usage": {"cpu": 6}, "tags": {"a": {"deep": [1]}}}));
    assert_eq!(world.siblings(0, "tags.a"), [json!({"deep": [1]}), json!("x")]);
    world.put(0, json!({"usage": {"gpu": 1}})).unwrap();
    assert_eq!(world.fields(0), json!({"usage": {"gpu": 1}}));
}

#[test]
fn texts_edited_on_both_sides_keep_both_edits() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"notes": "the fox"}));
    let splice = Edit::Splice { field: "notes".into(), at: 4, delete: 0, insert: "quick ".into() };
    world.meet(&[splice], &[set("notes", json!("the fox jumps"))]);
    assert_eq!(world.fields(0), json!({"notes": "the quick fox jumps"}));
    let outside = Edit::Splice { field: "notes".into(), at: 90, delete: 0, insert: "x".into() };
    assert!(matches!(world.edit(0, outside), Err(PlanError::Text { .. })));
}

#[test]
fn a_concurrent_heartbeat_does_not_revive_a_deleted_document() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"heartbeat": 1, "power": "on"}));
    world.write(0, Write::Delete).unwrap();
    world.edit(1, set("heartbeat", json!(2))).unwrap();
    world.edit(1, incr("restarts", 1)).unwrap();
    world.sync();
    assert_eq!(world.view(0), None);
    assert_eq!(world.edit(0, incr("restarts", 1)), Err(PlanError::Missing));
    assert_eq!(world.write(0, Write::Delete), Err(PlanError::Missing));
    // Values from before the deletion do not appear in the new document.
    world.put(1, json!({"restarts": 2})).unwrap();
    world.sync();
    assert_eq!(world.fields(0), json!({"restarts": 2}));
    world.write(0, Write::Delete).unwrap();
    world.edit(1, set("heartbeat", json!(3))).unwrap();
    world.sync();
    world.write(1, Write::Upsert(vec![incr("served", 1)])).unwrap();
    world.sync();
    assert_eq!(world.fields(0), json!({"served": 1}));
}

#[test]
fn a_value_that_is_written_again_does_not_expire() {
    let mut world = ReplicatedDocument::new(1).holding(json!({"heartbeat": "alive", "phase": "up"}));
    let written = |world: &ReplicatedDocument| {
        let cells = world.replicas[0].document.cells_of("heartbeat");
        cells.flat_map(|cell| cell.live_entries().map(|entry| entry.at).max()).max()
    };
    for write in [
        Write::Put(object(json!({"heartbeat": "alive", "phase": "up"}))),
        Write::Edits(vec![set("heartbeat", json!("alive"))]),
        Write::Edits(vec![set("heartbeat", json!("alive"))]).diff(),
    ] {
        let before = written(&world);
        world.write(0, write).unwrap();
        assert!(written(&world) > before);
    }
}

#[test]
fn a_document_above_the_field_limit_can_be_written_back() {
    let mut world = ReplicatedDocument::with_schema(1, "");
    let fields = |from: usize, to: usize| (from..to).map(|n| (format!("f{n}"), json!(n))).collect::<Map<_, _>>();
    world.write(0, Write::Put(fields(0, 1_000))).unwrap();
    let edits = (1_000..1_100).map(|n| set(&format!("f{n}"), json!(n))).collect();
    world.write(0, Write::Edits(edits)).unwrap();
    let mut all = fields(0, 1_100);
    all["f7"] = json!("changed");
    world.write(0, Write::Put(all.clone())).unwrap();
    assert_eq!(world.write(0, Write::Put(fields(2_000, 3_025))), Err(PlanError::TooManyFields(1_025)));
    assert_eq!(world.fields(0), Json::Object(all));
}

#[test]
fn a_put_wins_over_a_concurrent_delete_and_keeps_what_it_wrote() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"a": 1, "b": 1}));
    world.write(0, Write::Delete).unwrap();
    world.put(1, json!({"a": 2, "b": 1})).unwrap();
    world.sync();
    assert_eq!(world.fields(0), json!({"a": 2, "b": 1}));
    // A put of the differences is an edit.
    world.write(0, Write::Delete).unwrap();
    world.put_diff(1, json!({"a": 3, "b": 1})).unwrap();
    world.sync();
    assert_eq!(world.view(0), None);
}

#[test]
fn an_increment_beside_a_removal_brings_back_only_itself() {
    let mut world = ReplicatedDocument::new(2).holding(json!({}));
    world.edit(1, incr("restarts", 100)).unwrap();
    world.sync();
    world.meet(&[unset("restarts")], &[incr("restarts", 4)]);
    assert_eq!(world.fields(0), json!({"restarts": 4}));
    // The share starts again, while a concurrent assignment has seen its old count.
    world.meet(&[set("restarts", json!(10))], &[unset("restarts"), incr("restarts", 3)]);
    assert_eq!(world.fields(0), json!({"restarts": 13}));
}

#[test]
fn the_siblings_of_a_counter_include_the_later_increments() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"restarts": 100}));
    world.meet(&[set("restarts", json!(12))], &[set("restarts", json!(15))]);
    world.edit(0, incr("restarts", -5)).unwrap();
    assert_eq!((world.fields(0), world.siblings(0, "restarts")), (json!({"restarts": 10}), vec![json!(10), json!(7)]));
}

/// Version 0.2 set a counter through its share, named a list by its value, and gave a text or a JSON value no
/// generation.
#[test]
fn the_entries_of_version_0_2_can_be_read_and_edited() {
    let empty = AutomergeCells::default();
    let me = replica_id(0);
    let snapshot = |draft: EditDraft| draft.to_ops(&empty, me).unwrap().remove(0).1.value.unwrap();
    let list = Value::encode_json(&json!(["a", "b"]));
    let a = Value::encode_json(&json!("a"));
    let entries = [
        ("restarts", FieldKind::Contested, vec![], Value::Int(5).encode()),
        ("restarts", FieldKind::PnCounter, vec![], Value::Count { up: 1, down: 4 }.encode()),
        ("labels", FieldKind::OrSet, a, xxh3_64(&list).to_le_bytes().to_vec()),
        ("labels", FieldKind::OrSet, vec![], vec![]),
        ("labels", FieldKind::Contested, vec![], list),
        ("notes", FieldKind::Text, vec![], snapshot(text::edit(&empty, me, &[TextEdit::Set("old")]).unwrap())),
        ("config", FieldKind::Json, vec![], snapshot(crate::crdt::json::set(&empty, me, &json!({"a": 1})).unwrap())),
    ];
    let ops = entries.map(|(field, kind, sub, value)| {
        let key = CellKey { field, tag: kind.tag(), sub: &sub }.encode();
        PlannedOp { key, value: Some(value), supersedes: Vec::new() }
    });
    let mut world = ReplicatedDocument::new(2).holding(json!({}));
    world.apply(0, ops.into());
    world.sync();
    assert_eq!(world.fields(1), json!({"restarts": 2, "labels": ["b"], "notes": "old", "config": {"a": 1}}));

    let insert = |at, text: &str| Edit::Splice { field: "notes".into(), at, delete: 0, insert: text.into() };
    world.meet(
        &[incr("restarts", 1), add("labels", json!("c")), insert(0, "an "), set("config", json!({"a": 2}))],
        &[set("restarts", json!(10)), insert(3, " text"), set("config", json!({"a": 1, "b": 1}))],
    );
    let edited = json!({"restarts": 11, "labels": ["b", "c"], "notes": "an old text", "config": {"a": 2, "b": 1}});
    assert_eq!(world.fields(1), edited);
}

#[test]
fn a_large_text_that_is_put_during_a_delete_stays() {
    // These numbers do not compress, so the history is large. A small history is always written whole.
    let text: String = (0..3_000u64).map(|n| format!("{:x} ", n.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
    for field in ["notes", "config"] {
        let mut world = ReplicatedDocument::new(2);
        world.put(0, json!({ field: text })).unwrap();
        world.sync();
        world.write(0, Write::Delete).unwrap();
        let last = format!("{text} and last");
        world.put(1, json!({ field: last })).unwrap();
        world.sync();
        assert_eq!(world.fields(0), json!({ field: last }));
    }
}

#[test]
fn an_upsert_creates_or_edits_the_document() {
    let mut world = ReplicatedDocument::new(1);
    let upsert = |edits: Vec<Edit>| Write::Upsert(edits);
    world.write(0, upsert(vec![incr("n", 2), incr("n", 3), add("tags", json!("x"))])).unwrap();
    assert_eq!(world.fields(0), json!({"n": 5, "tags": ["x"]}));
    assert_eq!(world.write(0, upsert(vec![incr("n", 1)])), Ok(1));
    world.write(0, Write::Delete).unwrap();
    world.write(0, upsert(vec![incr("n", 1), incr("n", 1)])).unwrap();
    assert_eq!(world.fields(0), json!({"n": 2}));
}

#[test]
fn edits_of_one_write_apply_in_order_with_one_op_per_cell() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"restarts": 1, "labels": ["old"], "phase": "a"}));
    world.edit(1, incr("restarts", 10)).unwrap();
    world.sync();
    let edits = vec![
        incr("restarts", 1),
        incr("restarts", 2),
        add("labels", json!("new")),
        remove("labels", json!("old")),
        add("labels", json!("brief")),
        remove("labels", json!("brief")),
        set("phase", json!("b")),
        set("phase", json!("c")),
    ];
    assert_eq!(world.write(0, Write::Edits(edits)), Ok(4));
    assert_eq!(world.fields(0), json!({"restarts": 14, "labels": ["new"], "phase": "c"}));
    let edits = vec![unset("restarts"), incr("restarts", 2), set("x", json!([1])), set("x", json!("s"))];
    world.write(0, Write::Edits(edits)).unwrap();
    world.sync();
    assert_eq!(world.fields(1), json!({"restarts": 2, "labels": ["new"], "phase": "c", "x": "s"}));
}

#[test]
fn an_empty_list_set_or_map_stays_visible() {
    let mut world = ReplicatedDocument::new(2);
    let empty = json!({"list": [], "labels": [], "seen": [], "tree": {}, "usage": {}, "deep": {"list": [], "map": {}}});
    world.put(0, empty.clone()).unwrap();
    assert_eq!(world.fields(0), empty);
    assert_eq!(world.put_diff(0, empty.clone()), Ok(0));
    // The set also stays when its last element is removed, no matter which replica removes it.
    world.write(0, Write::Edits(vec![add("labels", json!("a")), add("labels", json!("b"))])).unwrap();
    world.edit(0, set_key("usage", "cpu", json!(1))).unwrap();
    world.sync();
    world.meet(
        &[remove("labels", json!("a"))],
        &[remove("labels", json!("b")), Edit::UnsetKey { field: "usage".into(), key: "cpu".into() }],
    );
    assert_eq!(world.fields(1), empty);
    // An emptied set also stays if nobody ever wrote it as a whole.
    world.edit(0, add("fresh", json!(1))).unwrap();
    world.edit(0, remove("fresh", json!(1))).unwrap();
    assert_eq!(world.fields(0)["fresh"], json!([]));
    // Removing an element from a field that does not exist does not create the field.
    world.write(0, Write::Delete).unwrap();
    world.put(0, json!({})).unwrap();
    let unset_key = Edit::UnsetKey { field: "usage".into(), key: "cpu".into() };
    assert_eq!(world.write(0, Write::Edits(vec![remove("labels", json!("a"))])), Ok(0));
    assert_eq!(world.edit(0, unset_key), Ok(0));
    assert_eq!(world.fields(0), json!({}));
}

#[test]
fn a_wrong_type_fails_the_whole_write_and_the_error_names_the_expected_type() {
    let mut world = ReplicatedDocument::new(1).holding(json!({"phase": "a"}));
    for (field, value, words) in [
        ("restarts", json!("many"), "an integer"),
        ("restarts", json!(1.5), "1.5"),
        ("served", json!(-1), "from 0"),
        ("labels", json!({"a": 1}), "an array"),
        ("draining", json!("yes"), "true or false"),
        ("usage", json!(1), "an object"),
        ("peak", json!(null), "a number"),
        ("notes", json!(4), "a string"),
        ("restarts", json!(u64::MAX), "signed"),
    ] {
        let error = world.put(0, json!({"phase": "b", field: value})).unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, PlanError::Type { .. }) && text.contains(field) && text.contains(words), "{text}");
    }
    let error = world.put(0, json!({"usage": {"cpu": "much"}})).unwrap_err();
    assert!(error.to_string().contains("`usage.cpu`"), "{error}");
    assert!(matches!(world.edit(0, incr("served", -1)), Err(PlanError::Count { .. })));
    assert!(matches!(world.edit(0, add("phase", json!(1))), Err(PlanError::Edit { edit: "add", .. })));
    assert!(matches!(world.edit(0, set("", json!(1))), Err(PlanError::FieldName(_))));
    assert!(matches!(world.edit(0, set("a\nb", json!(1))), Err(PlanError::FieldName(_))));
    assert_eq!(world.fields(0), json!({"phase": "a"}));
}

#[test]
fn oversized_writes_are_refused() {
    let mut world = ReplicatedDocument::new(1).holding(json!({}));
    let long = "x".repeat(1 << 20);
    assert!(matches!(world.edit(0, set("x", json!(long))), Err(PlanError::TooLong { .. })));
    assert!(matches!(world.edit(0, add("labels", json!("x".repeat(4096)))), Err(PlanError::TooLong { .. })));
    assert!(matches!(world.edit(0, set_key("usage", &"x".repeat(4096), json!(1))), Err(PlanError::TooLong { .. })));
    let deep = (0..100).fold(json!(1), |inner, _| json!([inner]));
    assert!(matches!(world.edit(0, set("x", deep)), Err(PlanError::TooDeep { .. })));
    let many: Map<_, _> = (0..1025).map(|i| (format!("f{i}"), json!(1))).collect();
    assert_eq!(world.write(0, Write::Put(many)), Err(PlanError::TooManyFields(1025)));
}

#[test]
fn an_old_heartbeat_expires_and_a_removed_one_does_not() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"heartbeat": 1}));
    world.sync();
    for at in 0..2 {
        let view = world.view(at).unwrap();
        assert_eq!(view.expired(|_| Some(15_000)), [""; 0]);
        assert_eq!(view.expired(|_| Some(15_001)), ["heartbeat"]);
    }
    world.edit(1, unset("heartbeat")).unwrap();
    assert!(world.view(1).unwrap().expired(|_| Some(u64::MAX)).is_empty());
}

#[test]
fn the_etag_follows_every_change_and_nothing_else() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"a": 1, "labels": ["x"]}));
    let tag =
        |world: &ReplicatedDocument, at: usize| etag(&world.replicas[at].document, &world.replicas[at].replica_table);
    let mut tags = vec![tag(&world, 0)];
    for edit in [set("a", json!(2)), add("labels", json!("y")), remove("labels", json!("x")), unset("a")] {
        world.edit(0, edit).unwrap();
        tags.push(tag(&world, 0));
    }
    world.write(0, Write::Edits(vec![set("labels", json!(["y"]))]).diff()).unwrap();
    assert_eq!(tag(&world, 0), tags[4]);
    tags.sort_unstable();
    tags.dedup();
    assert_eq!(tags.len(), 5);
}

#[test]
fn one_element_of_a_large_set_is_edited_without_reading_the_set() {
    let mut world = ReplicatedDocument::with_schema(1, "");
    world.write(0, Write::Upsert((0..3_000).map(|n| add("s", json!(n))).collect())).unwrap();
    let key = CellKey { field: "s", tag: FieldKind::Contested.tag(), sub: b"" }.encode();
    // A concurrent writer used the field as a register. The cell of the register comes after all elements.
    let mut packed = Vec::new();
    let value = Value::Null.encode();
    EntryRef { dot: Dot::new(Slot(0), 9_000), at: HybridTime(1), value: Some(&value) }.encode_into(&mut packed);
    world.replicas[0].document.put(&key, &packed);
    let mut ops = Vec::new();
    let replica = &world.replicas[0];
    let planner = Planner {
        schema: &world.schema,
        replica_table: &replica.replica_table,
        me: Slot(0),
        versioning: Versioning { tips: &ChainTips::default(), next_seq: 1, document: "a/1" },
        drafts: &EditDrafts::inline(),
        is_size_limited: false,
        may_have_leftovers: true,
        histories: Default::default(),
    };
    plan(Some(&replica.document), planner, &Write::Edits(vec![add("s", json!(1))]), &mut ops).unwrap();
    let removed: BTreeMap<_, _> = ops.iter().map(|op| (op.key.clone(), op.value.is_none())).collect();
    assert_eq!((ops.len(), removed[&key]), (2, true));
}

#[test]
fn overrule_sets_the_value_even_in_max_and_fww_fields() {
    let mut world = ReplicatedDocument::new(2);
    let edits = |schema: &Schema, field: &str| schema.overrule(field.into(), None, json!(3));
    for field in ["peak", "creator", "phase"] {
        world.put(0, json!({ field: 9 })).unwrap();
        let edits = edits(&world.schema, field);
        world.write(0, Write::Edits(edits)).unwrap();
        world.sync();
        assert_eq!(world.fields(1), json!({ field: 3 }));
        world.write(0, Write::Delete).unwrap();
        world.sync();
    }
}

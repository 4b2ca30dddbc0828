//! Tests of fields whose type changes, or that have values of several types.

use super::*;
use crate::crdt::FieldKind;

#[test]
fn a_type_that_is_declared_later_takes_over_the_value() {
    let mut world = ReplicatedDocument::with_schema(2, "[fields.old]\ntype = \"gset\"\n[fields.size]\ntype = \"lww\"");
    let before = json!({
        "tags": ["b", "a"], "old": [1, 2], "sold": 5, "lost": 5, "note": "hello", "size": {"cpus": 2, "mb": 1}
    });
    world.put(0, before.clone()).unwrap();
    world.sync();
    world.schema = Schema::parse(
        "[fields]\ntags = { type = \"orset\" }\nold = { type = \"orset\" }\nsold = { type = \"gcounter\" }\n\
         lost = { type = \"pncounter\" }\nnote = { type = \"text\" }\nsize = { type = \"map\" }",
    )
    .unwrap();
    assert_eq!(world.fields(0), before);
    // Each side edits a part of each value.
    let splice = |at, insert: &str| Edit::Splice { field: "note".into(), at, delete: 0, insert: insert.into() };
    let left = [add("tags", json!("c")), remove("old", json!(1)), incr("sold", 1), incr("lost", -1), splice(0, "<")];
    let right = [remove("tags", json!("a")), add("old", json!(3)), incr("sold", 1), incr("lost", -1), splice(5, ">")];
    world.write(0, Write::Edits([&left[..], &[set_key("size", "cpus", json!(4))]].concat())).unwrap();
    world.write(1, Write::Edits(right.to_vec())).unwrap();
    world.sync();
    let after = json!({
        "tags": ["b", "c"], "old": [2, 3], "sold": 7, "lost": 3, "note": "<hello>", "size": {"cpus": 4, "mb": 1}
    });
    assert_eq!(world.fields(0), after);
    assert!(world.view(0).unwrap().siblings.is_empty());
}

#[test]
fn a_type_no_longer_restricts_writes_after_its_declaration_is_removed() {
    let mut world =
        ReplicatedDocument::with_schema(1, "[fields]\npeak = { type = \"max\" }\nserved = { type = \"gcounter\" }")
            .holding(json!({"peak": 15, "served": 15}));
    world.schema = Schema::parse("").unwrap();
    world.put(0, json!({"peak": 12, "served": 12})).unwrap();
    assert_eq!(world.fields(0), json!({"peak": 12, "served": 12}));
}

#[test]
fn a_former_gset_can_shrink_and_can_be_removed() {
    let schema = "[fields]\na = { type = \"gset\" }\nb = { type = \"gset\" }\nc = { type = \"gset\" }";
    let mut world = ReplicatedDocument::with_schema(1, schema).holding(json!({"a": [1], "b": [1], "c": [1, 2]}));
    world.schema = Schema::parse("[fields.a]\ntype = \"orset\"").unwrap();
    world.write(0, Write::Edits(vec![unset("a"), unset("b"), remove("c", json!(1))])).unwrap();
    assert_eq!(world.fields(0), json!({"c": [2]}));
}

#[test]
fn no_declaration_changes_a_value_that_continues_from_an_older_one() {
    let mut world = ReplicatedDocument::with_schema(1, "[fields.down]\ntype = \"gcounter\"")
        .holding(json!({"n": 5, "l": ["a", "b"], "m": {"k": 5}, "down": 5}));
    world.schema = Schema::parse("[fields.down]\ntype = \"pncounter\"").unwrap();
    let key = Edit::IncrKey { field: "m".into(), key: "k".into(), by: 3 };
    world.write(0, Write::Edits(vec![incr("n", 3), remove("l", json!("a")), key, incr("down", -9)])).unwrap();
    let before = json!({"n": 8, "l": ["b"], "m": {"k": 8}, "down": -4});
    for kind in FieldKind::DECLARABLE {
        let inner = if kind.fits_map() { kind } else { FieldKind::Lww };
        let own = json!({"type": kind.name()});
        let map = json!({"type": "map", "inner": inner.name()});
        let schema = json!({"fields": {"n": own, "l": own, "m": map, "down": own}});
        world.schema = Schema::from_json(&schema.to_string()).unwrap();
        assert_eq!(world.fields(0), before, "{kind}");
    }
    world.schema = Schema::parse("[fields]\nn = { type = \"contested\" }\ndown = { type = \"gcounter\" }").unwrap();
    world.put(0, json!({"n": 5, "down": 0})).unwrap();
    assert_eq!(world.fields(0), json!({"n": 5, "down": 0}));
}

#[test]
fn a_type_that_restricts_writes_also_protects_the_value_from_before_its_declaration() {
    let before = json!({"max": 7, "min": 7, "fww": 7, "gset": [1, 2]});
    let mut world = ReplicatedDocument::with_schema(1, "").holding(before.clone());
    let text = ["max", "min", "fww", "gset"].map(|kind| format!("[fields.{kind}]\ntype = \"{kind}\"\n")).concat();
    world.schema = Schema::parse(&text).unwrap();
    world.write(0, Write::Edits(vec![set("max", json!(3)), set("min", json!(9))])).unwrap();
    assert_eq!(world.edit(0, set("fww", json!(8))), Err(PlanError::AlreadyWritten { field: "fww".into() }));
    assert_eq!(world.edit(0, set("gset", json!([1, 3]))), Err(PlanError::GrowOnly { field: "gset".into() }));
    assert_eq!(world.fields(0), before);
    let after = json!({"max": 8, "min": 6, "fww": 7, "gset": [1, 2, 3]});
    world.put(0, after.clone()).unwrap();
    assert_eq!(world.fields(0), after);
}

#[test]
fn a_gset_protects_older_elements_also_after_an_add() {
    for old in ["contested", "orset"] {
        let schema = |kind: &str| format!("[fields.l]\ntype = \"{kind}\"");
        let mut world = ReplicatedDocument::with_schema(1, &schema(old)).holding(json!({"l": [1, 2]}));
        world.schema = Schema::parse(&schema("gset")).unwrap();
        world.edit(0, add("l", json!(3))).unwrap();
        assert_eq!(world.edit(0, set("l", json!([3]))), Err(PlanError::GrowOnly { field: "l".into() }), "{old}");
        world.put(0, json!({"l": [4, 3, 2, 1]})).unwrap();
        assert_eq!(world.fields(0), json!({"l": [1, 2, 3, 4]}));
    }
}

#[test]
fn a_gcounter_counts_up_from_any_older_number() {
    let mut world = ReplicatedDocument::with_schema(1, "[fields.n]\ntype = \"lww\"")
        .holding(json!({"n": 7, "below": -5, "other": -5}));
    let reset = json!({"type": "gcounter", "overflow": "reset"});
    let schema = json!({"fields": {"n": reset, "below": reset, "other": reset}});
    world.schema = Schema::from_json(&schema.to_string()).unwrap();
    assert!(matches!(world.edit(0, set("n", json!(3))), Err(PlanError::Count { .. })));
    world.write(0, Write::Edits(vec![set("n", json!(8)), incr("below", 1), set("other", json!(2))])).unwrap();
    assert_eq!(world.fields(0), json!({"n": 8, "below": -4, "other": 2}));
}

#[test]
fn a_partial_edit_is_refused_if_the_value_does_not_fit_its_new_type() {
    let mut world = ReplicatedDocument::with_schema(1, "").holding(json!({"n": "five", "owner": "ada"}));
    world.schema = Schema::parse("[fields.n]\ntype = \"pncounter\"").unwrap();
    let refused = world.write(0, Write::Edits(vec![incr("n", 1)])).unwrap_err();
    assert!(refused.to_string().contains("still contains the string \"five\""), "{refused}");
    // A value that was read can be written back, and restored elsewhere.
    world.put(0, json!({"n": "five", "owner": "bob"})).unwrap();
    world.write(0, Write::Delete).unwrap();
    assert!(world.put(0, json!({"n": "five"})).is_err());
    world.patch(0, Patch::Restore(object(json!({"n": "five", "owner": "bob"})))).unwrap();
    assert_eq!(world.fields(0), json!({"n": "five", "owner": "bob"}));
}

#[test]
fn an_element_that_was_removed_from_a_list_does_not_return() {
    let mut world = ReplicatedDocument::with_schema(3, "").holding(json!({"l": ["b", "a", "d"]}));
    world.write(0, Write::Edits(vec![add("l", json!("c"))])).unwrap();
    world.write(1, Write::Edits(vec![remove("l", json!("a"))])).unwrap();
    world.sync();
    assert_eq!(world.fields(2), json!({"l": ["b", "c", "d"]}));
    // Removing a missing element changes nothing. An element that is added again stays.
    assert_eq!(world.write(2, Write::Edits(vec![remove("l", json!("x"))])), Ok(0));
    world.write(2, Write::Edits(vec![add("l", json!("a")), remove("l", json!("b"))])).unwrap();
    assert_eq!(world.fields(2), json!({"l": ["a", "c", "d"]}));
    // A removal does not affect a list that is written concurrently.
    world.put(0, json!({"l": ["a", "new"]})).unwrap();
    world.write(2, Write::Edits(vec![remove("l", json!("a"))])).unwrap();
    world.sync();
    assert_eq!(world.fields(1), json!({"l": ["a", "new"]}));
    // A single write can set a list, and then remove and add elements.
    world.write(1, Write::Edits(vec![set("l", json!([1, 2, 3])), remove("l", json!(2)), add("l", json!(4))])).unwrap();
    assert_eq!(world.fields(1), json!({"l": [1, 3, 4]}));
}

#[test]
fn a_field_that_changes_its_type_leaves_nothing_of_the_old_one() {
    let mut world = ReplicatedDocument::with_schema(2, "");
    let shapes = [json!("s"), json!([1, 2]), json!({"k": 1}), json!([[1]]), json!(null), json!({"k": {"l": 2}})];
    world.put(0, json!({})).unwrap();
    for shape in &shapes {
        world.edit(0, set("x", shape.clone())).unwrap();
        assert_eq!(world.fields(0)["x"], *shape);
        world.sync();
    }
    world.edit(0, unset("x")).unwrap();
    assert_eq!(world.fields(0), json!({}));
}

#[test]
fn concurrent_values_of_several_types_are_siblings_until_a_write_settles_them() {
    let mut world = ReplicatedDocument::with_schema(2, "");
    let text = || set("x", json!("text"));
    let cases = [
        (set("x", json!({"k": 1})), text(), json!({"k": 1})),
        (set("x", json!({})), text(), json!({})),
        (add("x", json!("a")), text(), json!(["a"])),
        (incr("x", 3), text(), json!(3)),
        (set_key("x", "k", json!(1)), add("x", json!("a")), json!({"k": 1})),
    ];
    for (n, (earlier, later, hidden)) in cases.into_iter().enumerate() {
        world.put(0, json!({"n": n})).unwrap();
        world.sync();
        world.edit(0, earlier).unwrap();
        world.edit(1, later).unwrap();
        let shown = world.fields(1)["x"].clone();
        world.sync();
        assert_eq!(world.fields(0)["x"], shown);
        assert_eq!(world.siblings(0, "x"), [shown.clone(), hidden]);
        let settled = if n % 2 == 0 { shown } else { json!({"settled": n}) };
        world.put(0, json!({"n": n, "x": settled})).unwrap();
        world.sync();
        assert_eq!(world.fields(1), json!({"n": n, "x": settled}));
        assert!(world.siblings(1, "x").is_empty());
    }
    // Concurrent values of different types also become siblings in a map key.
    world.put(0, json!({"m": {}})).unwrap();
    world.sync();
    world.meet(&[Edit::IncrKey { field: "m".into(), key: "k".into(), by: 2 }], &[set_key("m", "k", json!("text"))]);
    assert_eq!(world.siblings(0, "m.k"), [json!("text"), json!(2)]);
}

#[test]
fn the_latest_write_says_whether_an_undeclared_array_is_a_list_or_a_set() {
    let mut world = ReplicatedDocument::with_schema(2, "");
    let command = json!({"command": ["tar", "-x", "-f", "a.tar", "-x"]});
    world.put(0, command.clone()).unwrap();
    assert_eq!(world.fields(0), command);
    world.edit(0, add("command", json!("-v"))).unwrap();
    assert_eq!(world.fields(0), json!({"command": ["-f", "-v", "-x", "a.tar", "tar"]}));
    world.edit(0, remove("command", json!("tar"))).unwrap();
    let shown = world.fields(0);
    assert_eq!(world.put_diff(0, shown), Ok(0), "writing back the value that was read changes nothing");
    world.put(0, command.clone()).unwrap();
    assert_eq!(world.fields(0), command);
    world.edit(0, remove("command", json!("-x"))).unwrap();
    assert_eq!(world.fields(0), json!({"command": ["-f", "a.tar", "tar"]}));
    // Two concurrent lists both add their items to the set.
    world.put(0, json!({"l": [1]})).unwrap();
    world.sync();
    world.meet(&[set("l", json!([1, 2]))], &[set("l", json!([3]))]);
    world.edit(0, add("l", json!(4))).unwrap();
    world.sync();
    assert_eq!(world.fields(1), json!({"l": [1, 2, 3, 4]}));
}

#[test]
fn a_value_of_another_type_takes_nothing_away_from_a_set_or_a_counter() {
    for (whole, edit, next, shown, after) in [
        (json!(["v"]), add("f", json!("z")), add("f", json!("y")), json!(["v", "z"]), json!(["v", "y", "z"])),
        (json!(150), incr("f", 4), incr("f", 1), json!(154), json!(155)),
    ] {
        let mut world = ReplicatedDocument::with_schema(2, "").holding(json!({}));
        world.edit(0, set("f", whole)).unwrap();
        world.edit(1, set("f", json!("w"))).unwrap();
        world.edit(0, edit).unwrap();
        world.sync();
        assert_eq!(world.fields(1), json!({ "f": shown }));
        assert!(world.siblings(1, "f").contains(&json!("w")));
        world.edit(1, next).unwrap();
        assert_eq!((world.fields(1), world.siblings(1, "f")), (json!({ "f": after }), Vec::new()));
    }
}

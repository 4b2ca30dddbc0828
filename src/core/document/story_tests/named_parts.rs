//! Reading only the named parts of a document gives the same values and the same ops as reading all of it.

use proptest::prelude::*;
use serde_json::{Map, Value as Json, json};

use super::replicated_document::*;
use crate::document::*;

const KEYS: [&str; 4] = ["a", "ab", "b", ""];
/// An undeclared field, a map of counters, a field whose type is no map, and a `json` field.
const FIELDS: [&str; 4] = ["tree", "usage", "phase", "config"];

fn json_patch(steps: Json) -> json_patch::Patch {
    serde_json::from_value(steps).unwrap()
}

fn patch() -> impl Strategy<Value = Patch> {
    let values = vec![json!(null), json!(1), json!(2), json!("x"), json!({}), json!({"a": 1}), json!({"b": {"c": 2}})];
    let place = || (prop::sample::select(&FIELDS[..]), prop::sample::select(&KEYS[..]));
    (0..9, place(), place(), prop::sample::select(values)).prop_map(|(sort, (field, key), (to, other), value)| {
        let path = format!("/{field}/{key}");
        match sort {
            0 => Patch::Merge(json!({ field: value })),
            1 | 2 => Patch::Merge(json!({ field: { key: value } })),
            3 => Patch::Merge(json!({ field: { key: value, other: 1 }, "seen": ["x"] })),
            4 => Patch::Json(json_patch(json!([{ "op": "add", "path": path, "value": value }]))),
            5 => Patch::Json(json_patch(json!([{ "op": "move", "from": path, "path": format!("/{to}/{other}") }]))),
            6 => Patch::Json(json_patch(json!([{ "op": "copy", "from": format!("/{to}"), "path": path }]))),
            7 => Patch::Update(json_patch(json!([{ "op": "add", "path": format!("{path}/a"), "value": value }]))),
            _ => Patch::Update(json_patch(json!([{ "op": "remove", "path": path }]))),
        }
    })
}

fn start(other_keys: usize) -> Json {
    let tree = Map::from_iter((0..other_keys).map(|n| (format!("key-{n}"), json!("x".repeat(500)))));
    let config = json!({ "a": { "a": 0, "z": [1] }, "b": [1], "z": 1 });
    json!({ "tree": tree, "usage": { "a": 3, "b": 4 }, "phase": { "a": 1 }, "config": config })
}

/// Makes sure that no lookup contradicts the whole view.
fn check_lookups(world: &ReplicatedDocument, at: usize) {
    let Replica { document, replica_table, .. } = &world.replicas[at];
    let Some(view) = world.view(at) else { return };
    for (field, key) in FIELDS.into_iter().flat_map(|field| KEYS.map(|key| (field, key))) {
        let found = match KeyLookup::of(document, field, key, &world.schema, replica_table) {
            KeyLookup::Found(value) => Some(value.into_owned()),
            KeyLookup::Missing => None,
            KeyLookup::Unknown => continue,
        };
        assert_eq!(found.as_ref(), view.fields[field].as_object().unwrap().get(key), "{field}.{key}");
        assert!(!view.has_siblings(field, None) && !view.has_siblings(field, Some(key)), "{field}.{key}");
    }
    assert!(may_have_siblings(document) || view.siblings.is_empty());
    let contestable = contestable_part(document, &world.schema);
    assert_eq!(DocumentView::of(&contestable, &world.schema, replica_table).unwrap().siblings, view.siblings);
}

/// Plans a patch in both ways, and applies it.
fn check_patch(world: &mut ReplicatedDocument, at: usize, patch: Patch, is_diff: bool) {
    let Replica { document, replica_table, .. } = &world.replicas[at];
    let plan = |revision: Result<Revision, PatchError>| {
        let ops = world.plan(at, &Write::Revision(revision.map_err(|it| it.to_string())?));
        ops.map_err(|it| it.to_string())
    };
    let of_whole = plan(Revision::new(patch.clone(), world.view(at), &world.schema, is_diff));
    if let Some(parts) = PatchedParts::read(&patch, &Indivisible::new(), document, &world.schema, replica_table) {
        let of_parts = plan(parts.revise(patch.clone(), &world.schema, is_diff));
        // A plan on the whole map also clears cells of other keys that nobody sees.
        let visible = |ops: &Result<Vec<PlannedOp>, String>| {
            let mut after = document.clone();
            for (op, seq) in ops.clone()?.iter().zip(1 << 30..) {
                op.apply_to_copy(&mut after, crate::clock::Dot::new(crate::clock::Slot(0), seq));
            }
            let written = Vec::from_iter(ops.clone()?.into_iter().filter(|op| op.value.is_some()));
            Ok::<_, String>((written, DocumentView::of(&after, &world.schema, replica_table)))
        };
        assert_eq!(visible(&of_parts), visible(&of_whole), "{patch:?}");
    }
    if let Ok(ops) = of_whole {
        world.apply(at, ops);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn named_parts_agree_with_the_whole_document(
        other_keys in prop::sample::select(vec![1, 20]),
        steps in prop::collection::vec((0..2usize, patch(), 0..12), 1..16),
    ) {
        let mut world = ReplicatedDocument::new(2).holding(start(other_keys));
        for (at, patch, then) in steps {
            check_patch(&mut world, at, patch, then == 0);
            match then {
                1..=3 => world.sync(),
                4 | 5 => _ = world.edit(at, Edit::IncrKey { field: FIELDS[then as usize - 4].into(), key: "a".into(), by: 1 }),
                6 => _ = world.write(at, Write::Delete).and(world.put(at, start(other_keys))),
                _ => {}
            }
            check_lookups(&world, at);
        }
    }
}

#[test]
fn a_patch_and_a_lookup_read_only_their_keys() {
    let mut world = ReplicatedDocument::new(2).holding(start(100));
    // Siblings of another key do not matter.
    world.meet(&[set_key("tree", "key-1", json!(1))], &[set_key("tree", "key-1", json!(2))]);
    let Replica { document, replica_table, .. } = &world.replicas[0];
    let lookup = |key| KeyLookup::of(document, "tree", key, &world.schema, replica_table);
    assert!(matches!(lookup("key-7"), KeyLookup::Found(_)));
    assert_eq!([lookup("key"), lookup("key-1")], [KeyLookup::Missing, KeyLookup::Unknown]);

    let patch = Patch::Merge(json!({ "tree": { "key-7": 7 } }));
    let written = |indivisible: Indivisible| {
        let parts = PatchedParts::read(&patch, &indivisible, document, &world.schema, replica_table)?;
        Some(Json::from(parts.revise(patch.clone(), &world.schema, false).unwrap().into_values()))
    };
    assert_eq!(written(Indivisible::new()), Some(json!({ "tree": { "key-7": 7 } })));
    // An indivisible object needs all keys, also the contested one.
    assert_eq!(written([vec!["tree".to_owned()]].into_iter().collect()), None);
}

#[test]
fn a_patch_of_a_json_field_reads_only_the_members_on_its_way() {
    let world = ReplicatedDocument::new(1).holding(start(1));
    let Replica { document, replica_table, .. } = &world.replicas[0];
    let replace = json_patch(json!([{ "op": "replace", "path": "/config/a/a", "value": 7 }]));
    for patch in
        [Patch::Merge(json!({ "config": { "a": { "a": 7 } } })), Patch::Json(replace.clone()), Patch::Update(replace)]
    {
        let parts = PatchedParts::read(&patch, &Indivisible::new(), document, &world.schema, replica_table).unwrap();
        let written = parts.revise(patch, &world.schema, false).unwrap().into_values();
        assert_eq!(Json::from(written), json!({ "config": { "a": { "a": 7 } } }));
    }
    let lookup = KeyLookup::of(document, "config", "z", &world.schema, replica_table);
    assert!(matches!(lookup, KeyLookup::Found(value) if *value == 1));
}

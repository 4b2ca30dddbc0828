//! Edits inside nested objects, and objects that are written as one value.

use super::*;

fn db(host: &str, port: u16) -> Json {
    json!({"host": host, "port": port})
}

/// Two replicas that have `env.db`.
fn with_db() -> ReplicatedDocument {
    ReplicatedDocument::new(2).holding(json!({"env": {"db": db("old", 1)}}))
}

fn merge(world: &mut ReplicatedDocument, at: usize, patch: Json) -> usize {
    world.patch(at, Patch::Merge(patch)).unwrap()
}

fn merge_db(world: &mut ReplicatedDocument, at: usize, patch: Json) -> usize {
    merge(world, at, json!({"env": {"db": patch}}))
}

fn steps(steps: Json) -> json_patch::Patch {
    serde_json::from_value(steps).unwrap()
}

fn indivisible(paths: &[&str]) -> Indivisible {
    paths.iter().map(|path| path.split('.').map(str::to_owned).collect()).collect()
}

/// A put that stores the objects at these dotted paths as one value each, as a typed collection does.
fn put_typed(world: &mut ReplicatedDocument, at: usize, fields: Json, paths: &[&str]) {
    world.write(at, Write::Put(object(fields)).with_indivisible(indivisible(paths))).unwrap();
}

/// Replaces the object at a dotted path by another indivisible one.
fn update_typed(world: &mut ReplicatedDocument, at: usize, path: &str, value: Json) {
    let patch = steps(json!([{"op": "add", "path": format!("/{}", path.replace('.', "/")), "value": value}]));
    let revision = Revision::new(Patch::Update(patch), world.view(at), &world.schema, false).unwrap();
    world.write(at, Write::Revision(revision).with_indivisible(indivisible(&[path]))).unwrap();
}

#[track_caller]
fn assert_healed(world: &mut ReplicatedDocument, fields: Json) {
    world.sync();
    assert_eq!(world.fields(0), fields);
    assert_eq!(world.view(0).unwrap().siblings, BTreeMap::new());
}

#[test]
fn edits_of_different_members_of_a_nested_object_both_count() {
    let mut world = with_db();
    assert_eq!(merge_db(&mut world, 0, json!({"host": "new"})), 1);
    merge_db(&mut world, 1, json!({"port": 2, "a.b/c": {"": 1}}));
    assert_healed(&mut world, json!({"env": {"db": {"host": "new", "port": 2, "a.b/c": {"": 1}}}}));
}

#[test]
fn an_object_that_is_put_is_one_cell_and_replaces_the_edits() {
    let mut world = with_db();
    let cells = |world: &ReplicatedDocument| world.replicas[0].document.cells_of("env").count();
    assert_eq!(cells(&world), 2, "the marker of the map, and its key");
    merge_db(&mut world, 0, json!({"host": null, "pool": {"max": 3}}));
    world.put(0, json!({"env": {"db": db("old", 1)}})).unwrap();
    assert_eq!(cells(&world), 2);
    assert_healed(&mut world, json!({"env": {"db": db("old", 1)}}));
}

#[test]
fn objects_that_two_patches_create_merge() {
    let mut world = ReplicatedDocument::new(2).holding(json!({}));
    merge_db(&mut world, 0, json!({"pool": {"min": 1}}));
    merge_db(&mut world, 1, json!({"pool": {"max": 2}}));
    assert_healed(&mut world, json!({"env": {"db": {"pool": {"min": 1, "max": 2}}}}));
    merge_db(&mut world, 0, json!({"pool": {"min": null}}));
    merge_db(&mut world, 1, json!({"pool": {"max": null}}));
    assert_healed(&mut world, json!({"env": {"db": {"pool": {}}}}));
}

#[test]
fn two_values_of_one_leaf_are_siblings_with_the_rest_of_the_object() {
    let mut world = with_db();
    merge_db(&mut world, 0, json!({"host": "earlier", "port": 2}));
    merge_db(&mut world, 1, json!({"host": "later"}));
    world.sync();
    assert_eq!(world.fields(0)["env"]["db"], db("later", 2));
    assert_eq!(world.siblings(0, "env.db"), [db("later", 2), db("earlier", 2)]);

    let dots = |world: &ReplicatedDocument| {
        Vec::from_iter(world.view(0).unwrap().siblings["env.db"].iter().map(|sibling| sibling.dot.clone()))
    };
    let before = dots(&world);
    merge_db(&mut world, 0, json!({"port": 3}));
    assert_eq!(dots(&world), before, "an edit of another leaf continues the same conflict");
    merge_db(&mut world, 0, json!({"host": "later"}));
    assert_healed(&mut world, json!({"env": {"db": db("later", 3)}}));
}

#[test]
fn of_a_removed_object_only_a_concurrent_leaf_survives() {
    let mut world = with_db();
    merge_db(&mut world, 1, json!({"port": 2}));
    merge_db(&mut world, 0, Json::Null);
    assert_healed(&mut world, json!({"env": {"db": {"port": 2}}}));
    merge_db(&mut world, 0, json!({"port": null}));
    assert_healed(&mut world, json!({"env": {"db": {}}}));
}

#[test]
fn a_removal_inside_an_object_leaves_no_trace_beside_a_write_that_replaces_it() {
    let mut world = with_db();
    merge_db(&mut world, 0, json!(5));
    merge_db(&mut world, 1, json!({"port": null}));
    assert_healed(&mut world, json!({"env": {"db": 5}}));
    world.edit(0, Edit::incr_key("env", "db", 1)).unwrap();
    assert_healed(&mut world, json!({"env": {"db": 6}}));
}

#[test]
fn what_a_scalar_has_replaced_stays_hidden_when_an_object_replaces_the_scalar() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"env": {"db": {"pool": {"min": 1, "max": 2}}}}));
    merge_db(&mut world, 0, json!({"pool": "off"}));
    merge_db(&mut world, 1, json!({"pool": {"max": 3}}));
    world.sync();
    assert_eq!(world.siblings(0, "env.db"), [json!({"pool": {"max": 3}}), json!({"pool": "off"})]);
    merge_db(&mut world, 0, json!({"pool": {"idle": 4}}));
    assert_healed(&mut world, json!({"env": {"db": {"pool": {"max": 3, "idle": 4}}}}));
}

#[test]
fn a_counter_that_was_assigned_later_shows_in_place_of_an_object() {
    let mut world = ReplicatedDocument::new(2).holding(json!({"env": {}}));
    world.edit(0, Edit::incr_key("env", "db", 4)).unwrap();
    merge_db(&mut world, 1, json!({"port": 2}));
    world.edit(0, set_key("env", "db", json!(12))).unwrap();
    world.sync();
    assert_eq!(world.siblings(0, "env.db"), [json!(12), json!({"port": 2})]);
}

#[test]
fn an_edit_of_an_object_that_has_overruled_a_counter_still_names_only_its_leaf() {
    let mut world = ReplicatedDocument::new(3).holding(json!({"env": {}}));
    world.edit(2, Edit::incr_key("env", "db", 4)).unwrap();
    world.edit(0, set_key("env", "db", db("old", 1))).unwrap();
    world.sync();
    assert_eq!(merge_db(&mut world, 0, json!({"missing": null})), 0);
    merge_db(&mut world, 0, json!({"host": "new"}));
    merge_db(&mut world, 1, json!({"port": 2}));
    assert_healed(&mut world, json!({"env": {"db": db("new", 2)}}));
}

#[test]
fn edits_apply_inside_each_of_two_whole_values() {
    let mut world = with_db();
    world.meet(&[set_key("env", "db", db("a", 1))], &[set_key("env", "db", db("b", 1))]);
    merge_db(&mut world, 0, json!({"port": 2}));
    world.sync();
    assert_eq!(world.siblings(0, "env.db"), [db("b", 2), db("a", 2)]);
}

#[test]
fn an_edit_that_a_concurrent_put_overrules_is_a_sibling() {
    let mut world = with_db();
    merge_db(&mut world, 0, json!({"host": "patched", "tls": true}));
    world.put(1, json!({"env": {"db": db("put", 2)}})).unwrap();
    world.sync();
    let with_host = |host| json!({"host": host, "port": 2, "tls": true});
    assert_eq!(world.siblings(0, "env.db"), [with_host("put"), with_host("patched")]);
}

#[test]
fn a_map_that_declares_the_type_of_its_keys_keeps_them_whole() {
    let schema = "[fields.env]\ntype = 'map'\ninner = 'lww'";
    let mut world = ReplicatedDocument::with_schema(2, schema).holding(json!({"env": {"db": db("old", 1)}}));
    merge_db(&mut world, 0, json!({"host": "new"}));
    merge_db(&mut world, 1, json!({"port": 2}));
    assert_healed(&mut world, json!({"env": {"db": db("old", 2)}}));
}

#[test]
fn edits_stay_under_a_schema_that_is_declared_later() {
    for declaration in ["type = 'map'", "type = 'map'\ninner = 'lww'", "type = 'json'", "type = 'contested'"] {
        for paths in [&[][..], &["env"]] {
            let mut world = ReplicatedDocument::new(2);
            put_typed(&mut world, 0, json!({"env": {"db": db("old", 1)}}), paths);
            merge_db(&mut world, 0, json!({"host": "new"}));
            world.schema = Schema::parse(&format!("[fields.env]\n{declaration}")).unwrap();
            assert_healed(&mut world, json!({"env": {"db": db("new", 1)}}));
            merge_db(&mut world, 1, json!({"port": 2}));
            assert_healed(&mut world, json!({"env": {"db": db("new", 2)}}));
        }
    }
}

#[test]
fn a_member_with_a_name_too_long_for_a_cell_is_written_with_its_object() {
    let mut world = with_db();
    let long = "n".repeat(5_000);
    merge_db(&mut world, 0, json!({"pool": {&long: 1}}));
    merge_db(&mut world, 0, json!({"pool": {&long: 2}}));
    merge_db(&mut world, 1, json!({"port": 2}));
    assert_healed(&mut world, json!({"env": {"db": {"host": "old", "port": 2, "pool": {&long: 2}}}}));
}

#[test]
fn an_object_cannot_grow_too_large_to_be_put() {
    let mut world = with_db();
    let half = "x".repeat(600_000);
    merge_db(&mut world, 0, json!({"a": half}));
    let refused = world.patch(0, Patch::Merge(json!({"env": {"db": {"b": half}}})));
    assert!(matches!(refused, Err(PlanError::TooLong { .. })), "{refused:?}");
}

#[test]
fn indivisible_values_are_siblings_at_any_depth() {
    let done = json!({"Done": {"code": 0}});
    let failed = json!({"Failed": {"why": "x"}});
    let nested = |path: &str, value: &Json| path.rsplit('.').fold(value.clone(), |inner, name| json!({name: inner}));
    for (path, register) in [("state", "state"), ("jobs.a", "jobs.a"), ("jobs.a.b", "jobs.a")] {
        for was_typed in [false, true] {
            let mut world = ReplicatedDocument::new(2);
            let paths = Vec::from_iter(was_typed.then_some(path));
            put_typed(&mut world, 0, nested(path, &json!({"Running": {}})), &paths);
            world.sync();
            update_typed(&mut world, 0, path, done.clone());
            update_typed(&mut world, 1, path, failed.clone());
            world.sync();
            assert_eq!(world.fields(0), nested(path, &failed));
            assert_eq!(world.siblings(0, register).len(), 2, "{path}");
        }
    }
}

#[test]
fn a_later_edit_that_had_not_seen_an_indivisible_value_is_its_sibling() {
    let nested = |path: &str, value: Json| path.rsplit('.').fold(value, |inner, name| json!({name: inner}));
    for (path, register) in [("state", "state"), ("jobs.a", "jobs.a"), ("jobs.a.b", "jobs.a")] {
        for was_typed in [false, true] {
            let mut world = ReplicatedDocument::new(2);
            let paths = Vec::from_iter(was_typed.then_some(path));
            put_typed(&mut world, 0, nested(path, json!({"Running": {"pid": 1}})), &paths);
            world.sync();
            update_typed(&mut world, 0, path, json!({"Done": {"code": 0}}));
            merge(&mut world, 1, nested(path, json!({"Running": {"pid": 2}})));
            world.sync();
            assert_eq!(world.fields(0), nested(path, json!({"Done": {"code": 0}})));
            let siblings = world.siblings(0, register);
            assert!(siblings.len() == 2 && siblings[1].to_string().contains(r#""pid":2"#), "{path}: {siblings:?}");
        }
    }
}

#[test]
fn edits_that_have_seen_an_indivisible_value_merge_inside_it() {
    let mut world = ReplicatedDocument::new(2);
    put_typed(&mut world, 0, json!({"db": {"host": "old", "port": 1, "tls": true}}), &["db"]);
    world.sync();
    merge(&mut world, 0, json!({"db": {"host": "new"}}));
    world.write(1, Write::Edits(vec![set_key("db", "port", json!(2)), Edit::unset_key("db", "tls")])).unwrap();
    assert_healed(&mut world, json!({"db": db("new", 2)}));

    // An untyped put makes the field a map again.
    world.put(0, json!({"db": db("new", 2)})).unwrap();
    merge(&mut world, 1, json!({"db": {"tls": false}}));
    assert_healed(&mut world, json!({"db": {"host": "new", "port": 2, "tls": false}}));
    world.edit(0, set_key("db", "port", json!(3))).unwrap();
    assert_healed(&mut world, json!({"db": {"host": "new", "port": 3, "tls": false}}));
}

#[test]
fn a_member_of_an_indivisible_value_can_count() {
    let mut world = ReplicatedDocument::new(2);
    put_typed(&mut world, 0, json!({"stats": {"hits": 5, "note": "a"}}), &["stats"]);
    world.sync();
    world.meet(&[Edit::incr_key("stats", "hits", 1)], &[Edit::incr_key("stats", "hits", 2)]);
    update_typed(&mut world, 0, "stats", json!({"hits": 8, "note": "b"}));
    world.edit(1, Edit::incr_key("stats", "hits", 1)).unwrap();
    assert_healed(&mut world, json!({"stats": {"hits": 9, "note": "b"}}));
}

#[test]
fn a_concurrent_edit_of_another_member_takes_no_increment_away() {
    let mut world = ReplicatedDocument::new(2);
    put_typed(&mut world, 0, json!({"stats": {"hits": 0, "note": "a"}}), &["stats"]);
    world.sync();
    world.edit(0, Edit::incr_key("stats", "hits", 5)).unwrap();
    merge(&mut world, 1, json!({"stats": {"note": "b"}}));
    (0..world.log.len()).for_each(|op| world.deliver(0, op));
    world.meet(&[Edit::incr_key("stats", "hits", 1)], &[Edit::incr_key("stats", "hits", 2)]);
    assert_healed(&mut world, json!({"stats": {"hits": 8, "note": "b"}}));
}

#[test]
fn an_update_may_remove_a_counter_but_not_set_it() {
    let mut world = ReplicatedDocument::new(1).holding(json!({"restarts": 1, "usage": {"cpu": 1}, "plain": 1}));
    world.edit(0, incr("inferred", 1)).unwrap();
    let mut set_to_9 = |path| world.patch(0, Patch::Update(steps(json!([{"op": "add", "path": path, "value": 9}]))));
    for path in ["/restarts", "/served", "/inferred", "/usage/cpu", "/usage/gpu"] {
        let field = path[1..].replace('/', ".");
        assert_eq!(set_to_9(path), Err(PlanError::CounterInUpdate { field }));
    }
    assert_eq!(set_to_9("/plain"), Ok(1));
    world.patch(0, Patch::Update(steps(json!([{"op": "remove", "path": "/restarts"}])))).unwrap();
    assert_eq!(world.fields(0), json!({"usage": {"cpu": 1}, "plain": 9, "inferred": 1}));
}

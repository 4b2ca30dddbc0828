//! Conflicts: all nodes list the same ones, and resolvers and people resolve them.

use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::harness::conflict::{ConflictCluster, EAST, MANUAL, WEST, dot, id, listed, merge, next_millisecond, values};

#[tokio::test]
async fn every_resolver_gives_the_same_result_in_reads_and_lists_on_all_nodes() {
    let world = ConflictCluster::start().await;
    // The resolver, its options, the value before, the value of the west, the later value of the east, the value that
    // readers see, and the status.
    let cases: &[(&str, &str, Value, Value, Value, Value, &str)] = &[
        ("last_writer", "", json!("x"), json!("a"), json!("b"), json!("b"), "settled"),
        ("first_writer", "", json!("x"), json!("a"), json!("b"), json!("a"), "settled"),
        ("keep_all", "", json!("x"), json!("a"), json!("b"), json!(["b", "a"]), "settled"),
        ("max", "", json!(1), json!(9), json!(3), json!(9), "settled"),
        ("min", "", json!(1), json!(2), json!(3), json!(2), "settled"),
        ("union", "", json!(["x"]), json!(["x", "a"]), json!(["b"]), json!(["a", "b", "x"]), "settled"),
        ("deep_merge", "", json!({}), json!({"a": 1}), json!({"b": 2}), json!({"a": 1, "b": 2}), "settled"),
        ("priority", "order = [\"up\"]", json!("x"), json!("up"), json!("down"), json!("up"), "settled"),
        (
            "prioritize",
            "by = [\"confidence\"]",
            json!({}),
            json!({"v": 1, "confidence": 0.9}),
            json!({"v": 2, "confidence": 0.5}),
            json!({"v": 1, "confidence": 0.9}),
            "settled",
        ),
        ("discard", "", json!("x"), json!("a"), json!("b"), json!("x"), "settled"),
        (
            "three_way",
            "",
            json!({"a": 1, "b": 1}),
            json!({"a": 2, "b": 1}),
            json!({"a": 1, "b": 3}),
            json!({"a": 2, "b": 3}),
            "settled",
        ),
        ("text", "", json!("one two"), json!("ONE two"), json!("one TWO"), json!("ONE TWO"), "settled"),
        ("rollback", "", json!(5), json!(8), json!(20), json!(8), "settled"),
        ("expr", "expr = \"siblings[0].value + siblings[1].value\"", json!(0), json!(1), json!(2), json!(3), "settled"),
        ("custom", "custom = \"ours\"", json!(0), json!(1), json!(2), json!(2), "unresolved"),
        ("manual", "", json!("x"), json!("a"), json!("b"), json!("b"), "open"),
    ];
    let mut writes = Vec::new();
    let documents: Vec<String> = cases.iter().map(|(resolver, ..)| format!("{resolver}/1")).collect();
    for ((resolver, answer, before, west, east, ..), document) in cases.iter().zip(&documents) {
        let rule = if *resolver == "rollback" {
            "[[rules]]\nname = \"small\"\nclass = \"invariant\"\ncheck = \"doc.f <= 10\"\nenforce = false\n"
        } else {
            ""
        };
        let text = format!("[fields.f]\ntype = \"contested\"\nresolver = \"{resolver}\"\n{answer}\n{rule}");
        world.schema(resolver, &text).await;
        world.http(WEST).put(document, json!({ "f": before })).await.ok();
        writes.push((document.as_str(), json!({ "f": west }), json!({ "f": east })));
    }
    world.both(&writes).await;
    for ((resolver, .., expected, status), document) in cases.iter().zip(&documents) {
        let conflict = world.conflict(document).await;
        assert_eq!(world.reads(document, "f").await, *expected, "{resolver}: {conflict}");
        assert_eq!((&conflict["value"], &conflict["status"]), (expected, &json!(status)), "{resolver}: {conflict}");
        assert_eq!((&conflict["resolver"], &conflict["class"]), (&json!(resolver), &json!("concurrent_update")));
        assert_eq!(conflict["severity"], if *status == "settled" { "info" } else { "warning" });
        assert_eq!(conflict["siblings"], world.http(EAST).document(document).await["siblings"]["f"]);
    }
    let ended = world.cli(&["conflicts", "ls", "--status", "open", "--check"]).await;
    ended.failed(5);
    assert!(ended.stdout.contains("manual/1") && !ended.stdout.contains("max/1"), "{}", ended.stdout);
    assert!(world.cli(&["conflicts", "ls", "--status", "closed"]).await.failed(2).contains("no_quorum"));
}

#[tokio::test]
async fn a_person_resolves_with_a_sibling_a_value_or_a_resolver_and_a_preview_writes_nothing() {
    let world = ConflictCluster::start().await;
    world.schema("things", MANUAL).await;
    let writes: Vec<_> =
        ["things/1", "things/2", "things/3"].map(|name| (name, json!({"f": 3}), json!({"f": 2}))).into();
    for (name, ..) in &writes {
        world.http(WEST).put(name, json!({ "f": 1 })).await.ok();
    }
    world.both(&writes).await;

    let first = world.conflict("things/1").await;
    let path = format!("/v1/conflicts/{}/resolve", id(&first));
    let preview = world.post(0, &format!("{path}?dry_run=true"), json!({ "resolver": "max" })).await;
    assert_eq!((&preview["value"], &preview["written"], &preview["receipt"]), (&json!(3), &json!(false), &Value::Null));
    assert_eq!(world.conflict("things/1").await, first, "a preview changes nothing");
    let refused = async |body: Value| world.http(0).ask("POST", &path, &[], body).await.refused(422, "not-settled");
    assert!(refused(json!({ "choose": "x:1" })).await.contains(&dot(&first, 0)), "the error lists the valid dots");
    assert!(refused(json!({ "resolver": "priority" })).await.contains("needs `order`"));
    assert!(refused(json!({ "resolver": "dice" })).await.contains("three_way"), "the error lists the resolvers");
    assert!(refused(json!({ "resolver": "vote" })).await.contains("leaves the decision to a person"));
    refused(json!({ "value": 1, "choose": "x:1" })).await;
    assert_eq!(world.reads("things/1", "f").await, 2);

    world.post(0, &path, json!({ "choose": dot(&first, 1), "by": "ada" })).await;
    assert_eq!(world.reads("things/1", "f").await, 3);
    assert_eq!(world.conflicts_of("things/1").await, [] as [Value; 0]);
    let decision = world.http(EAST).fields(&format!("conflicts/{}", id(&first))).await;
    assert_eq!(
        (&decision["by"], &decision["value"], &decision["siblings"]),
        (&json!("ada"), &json!(3), &first["siblings"])
    );
    world.http(EAST).ask("POST", &path, &[], json!({ "value": 1 })).await.refused(404, "no-such-conflict");

    let second = world.conflict("things/2").await;
    world.cli(&["conflicts", "resolve", id(&second), "--value", r#"{"n":1}"#]).await.ok();
    assert_eq!(world.reads("things/2", "f").await, json!({ "n": 1 }));
    let third = world.conflict("things/3").await;
    world.cli(&["conflicts", "resolve", id(&third), "--resolver", "dice"]).await.failed(2);
    assert!(
        world.cli(&["conflicts", "resolve", id(&third), "--resolver", "min"]).await.ok().starts_with("wrote 2 to f of")
    );
    assert_eq!(world.reads("things/3", "f").await, 2);
    let none = world.cli(&["conflicts", "ls"]).await;
    assert_eq!((none.ok(), none.stderr.as_str()), ("", "no conflicts\n"));
}

#[tokio::test]
#[ignore = "slow"]
async fn two_concurrent_resolutions_create_exactly_one_new_conflict() {
    let world = ConflictCluster::start().await;
    world.schema("things", MANUAL).await;
    world.http(WEST).put("things/1", json!({ "f": 1 })).await.ok();
    world.both(&[("things/1", json!({ "f": "a" }), json!({ "f": "b" }))]).await;
    let old = world.conflict("things/1").await;
    let path = format!("/v1/conflicts/{}/resolve", id(&old));
    world.cut().await;
    world.post(WEST, &path, json!({ "value": "west" })).await;
    next_millisecond().await;
    world.post(EAST, &path, json!({ "value": "east" })).await;
    world.heal().await;
    let new = world.conflict("things/1").await;
    assert_ne!(id(&new), id(&old));
    assert_eq!((values(&new["siblings"]), &new["status"]), (vec![&json!("east"), &json!("west")], &json!("open")));
    assert_eq!(listed(world.http(0), "").await.len(), 1, "their two notes about the decision are no conflict");
    world
        .http(0)
        .ask("POST", &format!("/v1/conflicts/{}/reopen", id(&old)), &[], json!({}))
        .await
        .refused(412, "precondition-failed");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_patch_of_another_field_does_not_change_the_conflict() {
    let world = ConflictCluster::start().await;
    world.schema("things", "[fields.f]\ntype = \"contested\"\nresolver = \"priority\"\norder = [9]\n").await;
    world.http(WEST).put("things/1", json!({ "f": 1, "m": { "k": 0 } })).await.ok();
    world.both(&[("things/1", json!({ "f": 9, "m": { "k": "a" } }), json!({ "f": 3, "m": { "k": "b" } }))]).await;
    let before = world.conflicts_of("things/1").await;
    assert_eq!(before.len(), 2, "{before:?}");
    merge(world.http(1), "things/1", json!({ "note": "n", "m": { "other": 1 } })).await;
    world.0.agree().await;
    assert_eq!(world.conflicts_of("things/1").await, before, "a merge patch wrote a settled value back");
    let media = [("content-type", "application/json-patch+json")];
    let patch = json!([{ "op": "test", "path": "/f", "value": 9 }, { "op": "add", "path": "/more", "value": 1 }]);
    world.http(2).ask("PATCH", "/v1/docs/things/1", &media, patch).await.ok();
    world.0.agree().await;
    assert_eq!(world.conflicts_of("things/1").await, before, "a JSON Patch wrote a settled value back");
    assert_eq!(world.reads("things/1", "m").await, json!({ "k": "b", "other": 1 }));
    // Fields that the patch names are written.
    merge(world.http(1), "things/1", json!({ "f": 9 })).await;
    world.0.agree().await;
    assert_eq!(world.reads("things/1", "f").await, 9);
}

#[tokio::test]
async fn resolving_and_reopening_a_map_key_does_not_affect_other_keys() {
    let world = ConflictCluster::start().await;
    let both = |value: &str| json!({ "m": { "k.x": value, "j": value }, "a.b": value });
    world.http(WEST).put("things/1", both("before")).await.ok();
    world.both(&[("things/1", both("west"), both("east"))]).await;
    let listed = world.conflicts_of("things/1").await;
    assert_eq!(listed.len(), 3, "{listed:?}");
    let of = |field: &str| listed.iter().find(|conflict| conflict["field"] == field).unwrap();
    let key = of("m.k.x");
    let field = of(r#""a.b""#);
    for conflict in [key, field] {
        world.post(1, &format!("/v1/conflicts/{}/resolve", id(conflict)), json!({ "value": "neither" })).await;
    }
    assert_eq!(world.reads("things/1", "m").await, json!({ "k.x": "neither", "j": "east" }));
    assert_eq!(world.reads("things/1", "a.b").await, "neither");
    world.post(2, &format!("/v1/conflicts/{}/reopen", id(key)), json!({})).await;
    assert_eq!(world.reads("things/1", "m").await, json!({ "k.x": "east", "j": "east" }));
    assert_eq!(world.conflicts_of("things/1").await.len(), 2, "the conflicts of the key and of its neighbour");
    let undo = format!("/v1/conflicts/{}/undo", id(field));
    world.post(0, &undo, json!({ "dot": dot(field, 1) })).await;
    assert_eq!(world.reads("things/1", "a.b").await, "west");
}

#[tokio::test]
async fn a_merge_starts_from_what_both_writers_saw_while_a_member_is_off() {
    let mut cluster = Cluster::start(3).await;
    let field = |resolver| json!({ "type": "contested", "resolver": resolver });
    let mut fields = json!({ "spec": field("three_way"), "owner": field("discard"), "stock": field("three_way") });
    fields["stock"]["merge"] = json!({ "default": "sum_of_changes" });
    cluster[0].http.ask("PUT", "/v1/schemas/apps", &[], json!({ "fields": fields })).await.ok();
    let shop = |image, replicas, owner, stock| {
        let spec = json!({ "image": image, "replicas": replicas });
        json!({ "spec": spec, "owner": owner, "stock": stock })
    };
    cluster[0].http.put("apps/shop", shop("v1", 1, "former", 0)).await.ok();
    cluster.agree().await;
    cluster[2].stop().await;
    // The second round overwrites the siblings of the first.
    for stock in [100, 50] {
        cluster[0].http.put("apps/shop", shop("v2", 1, "present", stock)).await.ok();
        cluster.agree().await;
        cluster.partition(&[&[0], &[1]]).await;
        cluster[0].http.put("apps/shop", shop("v1", 1, "x", stock - 1)).await.ok();
        cluster[1].http.put("apps/shop", shop("v2", 5, "y", stock - 2)).await.ok();
        cluster.heal().await;
        cluster.agree().await;
        for node in cluster.running() {
            assert_eq!(node.http.fields("apps/shop").await, shop("v1", 5, "present", stock - 3));
        }
    }
}

#[tokio::test]
async fn a_patch_can_change_a_merged_value_to_that_of_the_newest_sibling() {
    let world = ConflictCluster::start().await;
    world.schema("apps", "[fields.f]\ntype = \"contested\"\nresolver = \"discard\"").await;
    world.http(WEST).put("apps/1", json!({ "f": 100 })).await.ok();
    world.both(&[("apps/1", json!({ "f": 99 }), json!({ "f": 98 }))]).await;
    assert_eq!(world.reads("apps/1", "f").await, 100);
    merge(world.http(WEST), "apps/1", json!({ "f": 98 })).await;
    assert_eq!(world.http(WEST).fields("apps/1").await["f"], 98);
}

const STOCK: &str = "[fields.f]\ntype = 'contested'\nresolver = 'three_way'\nmerge.default = 'sum_of_changes'";

#[tokio::test]
async fn a_patch_of_one_key_keeps_the_rest_of_a_merged_value() {
    let world = ConflictCluster::start().await;
    world.schema("apps", STOCK).await;
    world.http(WEST).put("apps/1", json!({ "f": { "n": 100, "note": "old" } })).await.ok();
    world.both(&[("apps/1", json!({ "f": { "n": 99 } }), json!({ "f": { "n": 98 } }))]).await;
    merge(world.http(WEST), "apps/1", json!({ "f": { "note": "new" } })).await;
    assert_eq!(world.http(WEST).fields("apps/1").await["f"], json!({ "n": 97, "note": "new" }));
}

#[tokio::test]
async fn a_value_from_before_the_schema_is_the_base_of_a_merge() {
    let world = ConflictCluster::start().await;
    world.http(WEST).put("apps/1", json!({ "f": { "n": 100 } })).await.ok();
    world.schema("apps", STOCK).await;
    world.both(&[("apps/1", json!({ "f": { "n": 99 } }), json!({ "f": { "n": 99 } }))]).await;
    assert_eq!(world.reads("apps/1", "f").await, json!({ "n": 98 }));
}

//! Defaults, new names and new types of fields, while a part of the cluster has the old schema.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::harness::conflict::{ConflictCluster, EAST, WEST, dot, id, merge, next_millisecond, put_text, values};
use crate::harness::{Cluster, Events, Http, LIMIT, Reply, eventually, run_with_input};

async fn declare(http: &Http, fields: Value) -> Reply {
    http.ask("PUT", "/v1/schemas/c", &[], json!({ "fields": fields })).await
}

/// One field of each type. Its name is the type and `version`. Each lower version is a former name.
fn all_types(version: usize) -> Value {
    let kinds = ["pncounter", "orset", "map", "text", "json", "flag", "max", "lww", "mv", "contested"];
    let field = |kind: &str| {
        let former: Vec<_> = (0..version).map(|n| format!("{kind}{n}")).collect();
        (format!("{kind}{version}"), json!({ "type": kind, "renamed_from": former }))
    };
    Map::from_iter(kinds.map(field)).into()
}

async fn all_read(world: &ConflictCluster, document: &str, fields: Value) {
    world.0.agree().await;
    for node in 0..3 {
        assert_eq!(world.http(node).fields(document).await, fields, "node {node}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn late_writes_of_each_type_count_after_two_renames_and_a_restart() {
    let mut world = ConflictCluster::start().await;
    let west = world.http(WEST);
    let east = world.http(EAST);
    declare(west, all_types(0)).await.ok();
    let policy = "[[rules]]\nname = 'r'\nfields = ['contested0']\nresolver = 'first_writer'";
    put_text(west, "/v1/policies/p", policy).await.ok();
    let first = json!({
        "pncounter0": 1, "orset0": ["a", "b"], "map0": { "a": 1, "b": 1 }, "text0": "-", "json0": { "a": 1 },
        "flag0": false, "max0": 1, "lww0": "first", "mv0": "first", "contested0": "first",
    });
    west.put("c/1", first).await.ok();
    west.put("c/removed", json!({ "lww0": 1, "contested0": 1 })).await.ok();
    world.cut().await;
    let edits = |n: usize, side: &str, removed: &str, at: usize| {
        let of = |kind: &str| format!("{kind}{n}");
        json!([
            { "field": of("pncounter"), "incr": 10 }, { "field": of("flag"), "set": n == 0 },
            { "field": of("orset"), "add": side }, { "field": of("orset"), "remove": removed },
            { "field": of("map"), "key": side, "set": 2 }, { "field": of("map"), "key": removed, "unset": true },
            { "field": of("text"), "splice": { "at": at, "delete": 0, "insert": side } },
            { "field": of("json"), "set": { "a": 1, side: 2 } }, { "field": of("max"), "set": 5 + n },
            { "field": of("lww"), "set": side }, { "field": of("mv"), "set": side },
            { "field": of("contested"), "set": side },
        ])
    };
    declare(west, all_types(1)).await.ok();
    west.ops("c/1", edits(1, "west", "a", 0)).await.ok();
    declare(west, all_types(2)).await.ok();
    merge(west, "c/removed", json!({ "lww2": null })).await;
    next_millisecond().await;
    east.ops("c/1", edits(0, "east", "b", 1)).await.ok();
    merge(east, "c/removed", json!({ "contested0": null })).await;
    world.heal().await;
    world.0[EAST].kill();
    world.0.restart(EAST).await;

    let merged = json!({
        "pncounter2": 21, "orset2": ["east", "west"], "map2": { "east": 2, "west": 2 }, "text2": "west-east",
        "json2": { "a": 1, "east": 2, "west": 2 }, "flag2": true, "max2": 6, "lww2": "east", "mv2": ["east", "west"],
        "contested2": "west",
    });
    all_read(&world, "c/1", merged).await;
    all_read(&world, "c/removed", json!({})).await;
    let conflict = world.conflict("c/1").await;
    assert_eq!(conflict["field"], "contested2");
    assert_eq!(values(&conflict["siblings"]), ["east", "west"]);
    world.cli(&["conflicts", "resolve", id(&conflict), "--choose", &dot(&conflict, 0)]).await.ok();
    assert_eq!(world.reads("c/1", "contested2").await, "east");
}

#[tokio::test]
#[ignore = "slow"]
async fn writes_under_the_new_name_count_if_their_node_has_the_old_schema() {
    let mut world = ConflictCluster::start().await;
    let west = world.http(WEST);
    let east = world.http(EAST);
    declare(west, all_types(0)).await.ok();
    west.put("c/1", json!({ "pncounter0": 1, "orset0": ["a"], "map0": { "a": 1 } })).await.ok();
    world.cut().await;
    declare(west, all_types(1)).await.ok();
    for (http, side) in [(west, "west"), (east, "east")] {
        let ops = json!([
            { "field": "pncounter1", "incr": 10 }, { "field": "orset1", "add": side },
            { "field": "orset1", "add": "a" },
            { "field": "map1", "key": side, "set": 2 }, { "field": "contested1", "set": side },
        ]);
        http.ops("c/1", ops).await.ok();
        next_millisecond().await;
    }
    world.heal().await;
    world.0[WEST].kill();
    world.0.restart(WEST).await;

    let map = json!({ "a": 1, "east": 2, "west": 2 });
    let merged = json!({ "pncounter1": 21, "orset1": ["a", "east", "west"], "map1": map, "contested1": "east" });
    all_read(&world, "c/1", merged).await;
    assert_eq!(values(&world.conflict("c/1").await["siblings"]), ["east", "west"]);
    let ledger = world.http(WEST).get("/v1/ledger").await.ok();
    assert_eq!(ledger["items"].as_array().unwrap().iter().filter(|it| it["field"] == "contested1").count(), 2);
    let ops = json!([
        { "field": "pncounter0", "incr": 100 }, { "field": "pncounter1", "incr": 100 },
        { "field": "orset1", "remove": "a" }, { "field": "map1", "unset": true }, { "field": "contested1", "set": "x" },
    ]);
    world.http(EAST).ops("c/1", ops).await.ok();
    all_read(&world, "c/1", json!({ "pncounter1": 221, "orset1": ["east", "west"], "contested1": "x" })).await;
    assert!(world.conflicts_of("c/1").await.is_empty());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_default_counts_once_and_concurrent_changes_of_a_schema_merge() {
    let world = ConflictCluster::start().await;
    let west = world.http(WEST);
    let east = world.http(EAST);
    let with = |mut fields: Value| {
        fields["left"] = json!({ "type": "pncounter", "default": 5 });
        fields["tags"] = json!({ "type": "orset", "default": ["a", "b"] });
        fields["note"] = json!({ "type": "text", "default": "-" });
        fields
    };
    let of = |kind: &str| json!({ "type": kind });
    let renamed = |kind: &str, from: &str| json!({ "type": kind, "renamed_from": [from] });
    declare(west, with(json!({ "n": of("gcounter"), "s": of("gset"), "r": of("lww") }))).await.ok();
    west.put("c/1", json!({ "n": 1, "s": [1], "r": "first", "x": 1 })).await.ok();
    world.cut().await;
    let of_west = json!({
        "count": renamed("pncounter", "n"), "s": of("orset"), "r": of("lww"), "w": renamed("contested", "x"),
        "zone": { "type": "contested", "default": "eu" }, "size": { "type": "lww", "default": 1 },
    });
    declare(west, with(of_west)).await.ok();
    next_millisecond().await;
    let of_east = json!({ "n": of("gcounter"), "s": of("gset"), "r": of("contested"), "e": renamed("contested", "x") });
    declare(east, with(of_east)).await.ok();
    let ops = json!([
        { "field": "left", "incr": -1 }, { "field": "tags", "add": "c" }, { "field": "n", "incr": 10 },
        { "field": "note", "splice": { "at": 1, "delete": 0, "insert": ">" } }, { "field": "s", "add": 2 },
        { "field": "zone", "set": "us" }, { "field": "r", "set": "east" },
    ]);
    east.ops("c/1", ops).await.ok();
    next_millisecond().await;
    // This patch is the later write, but it must not store the default of `zone`.
    merge(west, "c/1", json!({ "left": 3, "r": "west", "w": 2 })).await;
    let ops = json!([
        { "field": "tags", "remove": "a" }, { "field": "count", "incr": -3 }, { "field": "s", "remove": 1 },
        { "field": "note", "splice": { "at": 0, "delete": 0, "insert": "<" } },
    ]);
    west.ops("c/1", ops).await.ok();
    world.heal().await;

    let mut merged = json!({
        "left": 2, "tags": ["b", "c"], "note": "<->", "count": 8, "s": [2], "r": "west", "e": 2,
        "zone": "us", "size": 1,
    });
    all_read(&world, "c/1", merged.clone()).await;
    assert_eq!(values(&world.conflict("c/1").await["siblings"]), ["west", "east"]);
    world.conflict("schemas/c").await;
    world.schema("c", world.cli(&["schema", "show", "c"]).await.ok()).await;
    assert!(world.conflicts_of("schemas/c").await.is_empty());
    merge(east, "c/1", json!({ "w": 3, "count": -1, "left": null })).await;
    json_patch::merge(&mut merged, &json!({ "e": 3, "count": -1, "left": 5 }));
    all_read(&world, "c/1", merged).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_late_value_replaces_the_default_that_a_counter_started_from() {
    let mut world = ConflictCluster::start().await;
    let west = world.http(WEST);
    let east = world.http(EAST);
    west.put("c/1", json!({})).await.ok();
    world.cut().await;
    merge(east, "c/1", json!({ "n": 100 })).await;
    next_millisecond().await;
    let counter = json!({ "type": "pncounter", "default": -5 });
    declare(west, json!({ "n": counter, "m": counter })).await.ok();
    let ops = json!([{ "field": "n", "incr": 1 }, { "field": "m", "incr": 1 }]);
    west.ops("c/1", ops.clone()).await.ok();
    world.heal().await;
    all_read(&world, "c/1", json!({ "n": 101, "m": -4 })).await;
    let ledger = world.http(WEST).get("/v1/ledger").await.ok();
    let overruled = ledger["items"].as_array().unwrap().iter().filter(|it| it["overruled"] == true);
    assert_eq!(overruled.map(|it| it["value"].clone()).collect::<Vec<_>>(), [-5], "{ledger}");

    world.0[WEST].stop().await;
    world.0.restart(WEST).await;
    world.http(WEST).ops("c/1", ops).await.ok();
    all_read(&world, "c/1", json!({ "n": 102, "m": -3 })).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_concurrent_schema_neither_narrows_a_type_nor_mixes_two_fields() {
    let world = ConflictCluster::start().await;
    let west = world.http(WEST);
    let east = world.http(EAST);
    let mut narrow = json!({
        "keys": { "type": "map", "inner": "gcounter" }, "top": { "type": "max" }, "once": { "type": "fww" },
        "on": { "type": "flag", "disable_wins": true },
    });
    declare(west, narrow.clone()).await.ok();
    west.put("c/1", json!({ "keys": { "k": 5 }, "top": 5, "once": 5, "on": true })).await.ok();
    west.ops("c/1", json!([{ "field": "x", "incr": 1 }, { "field": "y", "incr": 10 }])).await.ok();
    world.cut().await;
    let wide = json!({
        "keys": { "type": "map", "inner": "pncounter" }, "top": { "type": "lww" }, "once": { "type": "mv" },
        "on": { "type": "contested", "resolver": "priority", "order": ["off", "auto"] },
        "z": { "type": "pncounter", "renamed_from": ["x"] },
    });
    declare(west, wide).await.ok();
    next_millisecond().await;
    narrow["z"] = json!({ "type": "pncounter", "renamed_from": ["y"] });
    declare(east, narrow).await.ok();
    world.heal().await;

    merge(east, "c/1", json!({ "keys": { "k": 1 }, "top": 1, "once": 1, "on": "auto" })).await;
    let merged = json!({ "keys": { "k": 1 }, "top": 1, "once": 1, "on": "auto", "x": 1, "z": 10 });
    all_read(&world, "c/1", merged.clone()).await;
    world.schema("c", world.cli(&["schema", "show", "c"]).await.ok()).await;
    all_read(&world, "c/1", merged).await;
}

#[tokio::test]
async fn all_reads_and_writes_use_the_new_schema() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    http.put("c/1", json!({ "user": "ada" })).await.ok();
    let old_tag = http.get("/v1/docs/c/1").await.header("etag").to_owned();
    let at = node.cli(&["history", "c/1", "--json"]).await.json_lines()[0]["at"].as_str().unwrap().to_owned();
    let old_export = node.cli(&["export", "c"]).await;
    let mut plain = Events::open(http, "/v1/watch?prefix=c/", None).await;
    let mut filtered = Events::open(http, "/v1/watch?prefix=c/&where=user==%22ada%22", None).await;
    assert_eq!(plain.next().await.name, "ready");
    while filtered.next().await.name != "synced" {}
    let schema = |size: u8| {
        let owner = json!({ "type": "contested", "renamed_from": ["user"] });
        json!({ "index": ["owner", "size"], "fields": { "owner": owner, "size": { "type": "lww", "default": size } } })
    };
    http.ask("PUT", "/v1/schemas/c", &[], schema(1)).await.ok();

    let shown = json!({ "owner": "ada", "size": 1 });
    assert_eq!(plain.next().await.data["fields"], shown);
    assert_eq!(filtered.next().await.data["fields"], shown);
    assert_eq!(node.cli(&["export", "c"]).await.json()["fields"], shown);
    assert_eq!(node.cli(&["history", "c/1", "--json"]).await.json_lines().len(), 1, "nothing is rewritten");
    for (field, value) in [("owner", "%22ada%22"), ("size", "1")] {
        let is_found = |it: &Value| it["items"][0]["fields"] == shown && it["explain"]["indexes"] == json!([field]);
        http.shows(&format!("/v1/docs/c?where={field}=={value}&explain=true"), is_found).await;
    }
    let selected = http.get("/v1/docs/c?where=user==%22ada%22&select=user,size").await.ok();
    assert_eq!(selected["items"][0]["fields"], json!({ "user": "ada", "size": 1 }));

    let steps = json!([
        { "op": "test", "path": "/user", "value": "ada" },
        { "op": "replace", "path": "/user", "value": "bob" },
    ]);
    let tag = http.get("/v1/docs/c/1").await.header("etag").to_owned();
    for (tag, status) in [(old_tag, 412), (tag, 200)] {
        let headers = [("content-type", "application/json-patch+json"), ("if-match", &tag)];
        assert_eq!(http.ask("PATCH", "/v1/docs/c/1", &headers, steps.clone()).await.status, status);
    }
    assert_eq!(http.fields("c/1").await["owner"], "bob");
    assert_eq!(node.cli(&["get", "c/1", "--at", &at, "--json"]).await.json()["fields"], shown);
    node.cli(&["restore", "c/1", "--at", &at]).await.ok();
    assert_eq!(http.fields("c/1").await, shown);
    merge(http, "c/1", json!({ "user": null })).await;
    assert_eq!(http.fields("c/1").await, json!({ "size": 1 }));
    run_with_input(&["import", "-"], &[("FOLKMOOT_API", &http.base)], old_export.ok(), LIMIT).await.ok();
    assert!(http.put("c/2", json!({ "user": 1, "owner": 2 })).await.refused(422, "does-not-fit").contains("only one"));

    // Only a write that names the field stores the default.
    http.put("c/2", json!({ "user": "eve" })).await.ok();
    merge(http, "c/2", json!({ "size": 1 })).await;
    http.ask("PUT", "/v1/schemas/c", &[], schema(2)).await.ok();
    assert_eq!(http.fields("c/1").await, json!({ "owner": "ada", "size": 2 }));
    assert_eq!(http.fields("c/2").await, json!({ "owner": "eve", "size": 1 }));
}

#[tokio::test]
async fn an_import_of_an_old_export_does_not_undo_a_rename() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    declare(http, json!({ "tries": { "type": "pncounter" } })).await.ok();
    http.put("c/old", json!({ "tries": 1 })).await.ok();
    let export = node.cli(&["export", "schemas", "c"]).await;
    declare(http, json!({ "attempts": { "type": "pncounter", "renamed_from": ["tries"] } })).await.ok();
    http.incr("c/old", "attempts", 10).await.ok();
    http.put("c/new", json!({ "attempts": 5 })).await.ok();

    let api = [("FOLKMOOT_API", http.base.as_str())];
    let imported = run_with_input(&["import", "-"], &api, export.ok(), LIMIT).await;
    assert!(imported.failed(1).contains("must keep its former names"), "{imported:?}");
    assert_eq!(http.fields("c/old").await, json!({ "attempts": 1 }));
    assert_eq!(http.fields("c/new").await, json!({ "attempts": 5 }));

    node.cli(&["schema", "rm", "c"]).await.ok();
    run_with_input(&["import", "-"], &api, export.ok(), LIMIT).await.ok();
    assert_eq!(http.fields("c/new").await, json!({ "tries": 5 }));
}

#[tokio::test]
async fn a_late_renewal_under_the_old_name_undoes_an_expiry() {
    let world = ConflictCluster::start().await;
    let west = world.http(WEST);
    let east = world.http(EAST);
    west.put("c/1", json!({ "beat": 1, "user": "ada" })).await.ok();
    world.cut().await;
    let renamed = "[fields.heartbeat]\ntype = 'contested'\nrenamed_from = ['beat']";
    put_text(west, "/v1/schemas/c?force=true", &format!("ttl_delete = true\n{renamed}\nttl_ms = 1")).await.ok();
    eventually("the expiry", async || west.get("/v1/docs/c/1").await.status, |status| *status == 404).await;
    world.schema("c", renamed).await;
    world.http(1).shows("/v1/schemas/c", |schema| schema["ttl_delete"].is_null()).await;
    merge(east, "c/1", json!({ "beat": 2 })).await;
    world.heal().await;
    all_read(&world, "c/1", json!({ "heartbeat": 2, "user": "ada" })).await;
}

#[tokio::test]
async fn an_incompatible_change_is_refused_with_the_way_to_do_it() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let active = json!({ "fields": { "b": { "type": "lww", "renamed_from": ["a"] }, "n": { "type": "pncounter" } } });
    declare(http, active["fields"].clone()).await.ok();
    for (change, advice) in [
        (json!({ "fields": { "b": { "type": "orset" } } }), "Add a field of type orset with another name"),
        (json!({ "fields": { "n": { "type": "gcounter" } } }), "from pncounter to gcounter"),
        (json!({ "fields": { "n": null, "m": { "type": "lww", "renamed_from": ["n"] } } }), "from pncounter to lww"),
        (json!({ "fields": { "b": null, "c": { "type": "lww", "renamed_from": ["b"] } } }), r#"= ["a", "b"]"#),
        (json!({ "fields": { "b": null } }), r#"renamed_from = ["a"]"#),
        (json!({ "fields": { "n": null, "b": { "renamed_from": ["a", "b", "n"] } } }), "a name that is not in use"),
        (json!({ "fields": { "a": { "type": "lww" } } }), "`a` is a former name of `b`"),
        (json!({ "fields": { "n": { "default": "many" } } }), "must be an integer"),
        (json!({ "fields": { "q": { "type": "quorum", "renamed_from": ["p"] } } }), "add a new field"),
        (json!({ "rules": [{ "name": "r", "check": "doc.a > 0" }] }), "write `b` there"),
    ] {
        let mut schema = active.clone();
        json_patch::merge(&mut schema, &change);
        let text = schema.to_string();
        let api = [("FOLKMOOT_API", http.base.as_str())];
        let checked = run_with_input(&["schema", "put", "--dry-run", "c", "-"], &api, &text, LIMIT).await;
        let refused = http.ask("PUT", "/v1/schemas/c", &[], schema).await.refused(422, "bad-schema");
        assert!(refused.contains(advice) && checked.stderr.contains(advice), "{refused}\n{checked:?}");
    }
    assert_eq!(http.get("/v1/schemas/c").await.ok()["fields"], active["fields"]);
    let built_in =
        put_text(http, "/v1/schemas/vms", "[fields.power]\ntype = 'lww'\nrenamed_from = ['power_state']").await;
    assert!(built_in.refused(422, "bad-schema").contains("without a default or another name"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_typed_collection_keeps_working_after_a_rename() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        #[serde(alias = "attempts")]
        tries: i64,
        #[serde(alias = "title")]
        name: String,
    }
    let node = folkmoot::Node::builder().start().await.unwrap();
    let set = async |text: &str| node.schemas().set("c", &folkmoot::schemas::Schema::parse(text).unwrap()).await;
    let old = node.collection::<Old>("c").unwrap();
    old.put("1", &Old { tries: 1, name: "scan".into() }).await.unwrap();
    let renames = "[fields]\nattempts = { type = 'pncounter', renamed_from = ['tries'] }\n\
                   title = { type = 'lww', renamed_from = ['name'] }\nsize = { type = 'lww', default = 1 }";
    set(renames).await.unwrap();
    old.incr("1", "tries", 1).await.unwrap();
    old.update("1", |job| job.name.push('s')).await.unwrap();
    assert!(old.update("1", |job| job.tries += 1).await.unwrap_err().to_string().contains("is a counter"));
    assert_eq!(old.get("1").await.unwrap(), Some(Old { tries: 2, name: "scans".into() }));
    let shown = node.collection::<Value>("c").unwrap().get("1").await.unwrap();
    assert_eq!(shown, Some(json!({ "attempts": 2, "title": "scans", "size": 1 })));
    assert!(set("").await.unwrap_err().to_string().contains("must keep its former names"));
    node.shutdown().await.unwrap();
}

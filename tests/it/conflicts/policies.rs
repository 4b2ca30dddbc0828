//! Rules and policies: what they resolve, what they refuse, and what happens when they change.

use serde_json::{Value, json};

use crate::harness::conflict::{ConflictCluster, EAST, WEST, id, listed, merge, put_text};
use crate::harness::{Cluster, Events, LIMIT, eventually, run, until};

#[tokio::test]
async fn a_policy_that_changes_a_value_changes_the_etag_and_notifies_watchers() {
    let world = ConflictCluster::start().await;
    world.http(WEST).put("things/1", json!({ "f": "x" })).await.ok();
    world.both(&[("things/1", json!({ "f": "older" }), json!({ "f": "newer" }))]).await;
    assert_eq!(world.reads("things/1", "f").await, "newer");
    let http = world.http(0);
    let read = http.get("/v1/docs/things/1").await;
    let etag = read.headers["etag"].to_str().unwrap().to_owned();
    let mut changes = Events::open(http, "/v1/watch?prefix=things/&conflicts=true", None).await;
    let policy = "[[rules]]\nname = \"first\"\nresolver = \"first_writer\"\n";
    put_text(http, "/v1/policies/p", policy).await.ok();
    assert_eq!(world.reads("things/1", "f").await, "older");
    let now = http.ask("GET", "/v1/docs/things/1", &[("if-none-match", &etag)], Value::Null).await;
    assert_eq!(
        (now.status, now.json()["fields"]["f"].as_str()),
        (200, Some("older")),
        "a conditional read returns the new value"
    );
    let stale = [("if-match", etag.as_str())];
    http.ask("PUT", "/v1/docs/things/1", &stale, json!({ "f": "z" })).await.refused(412, "precondition-failed");
    let mut put = false;
    let mut turned = false;
    while !(put && turned) {
        let event = tokio::time::timeout(LIMIT, changes.next()).await.expect("the watch reports both events");
        put |= event.name == "put" && event.data["fields"]["f"] == "older";
        turned |= event.name == "conflict" && event.data["document"] == "things/1";
    }
}

#[tokio::test]
async fn rule_violations_after_a_merge_are_listed_until_the_documents_are_repaired() {
    let world = ConflictCluster::start().await;
    let guests = "[[rules]]\nname = \"a stopped guest does not migrate\"\n\
                  check = \"!(has(doc.migration) && doc.power_state == 'stopped')\"\n\
                  [[rules]]\nname = \"one guest for each address\"\nexclusive = \"address\"\n";
    let hosts = "[[rules]]\nname = \"a host holds its guests\"\nseverity = \"critical\"\n\
                 over = { collection = \"guests\", where = \"item.host == id\", sum = \"mb\" }\ncheck = \"total <= doc.mb\"\n";
    world.schema("guests", guests).await;
    world.schema("hosts", hosts).await;
    let guest = json!({ "power_state": "running", "host": "h1", "mb": 6, "address": "10.0.0.1" });
    world.http(WEST).put("hosts/h1", json!({ "mb": 10 })).await.ok();
    world.http(WEST).put("guests/g1", guest.clone()).await.ok();
    world.cut().await;
    merge(world.http(WEST), "guests/g1", json!({ "power_state": "stopped" })).await;
    merge(world.http(EAST), "guests/g1", json!({ "migration": "running" })).await;
    world.http(EAST).put("guests/g2", guest).await.ok();
    world.heal().await;
    let broken = until("the same three broken rules on all nodes", LIMIT, async || {
        let here = listed(world.http(0), "").await;
        let alike = listed(world.http(1), "").await == here && listed(world.http(2), "").await == here;
        if here.len() == 3 && alike { Ok(here) } else { Err(format!("{here:?}")) }
    })
    .await;
    let of = |class: &str| broken.iter().find(|conflict| conflict["class"] == class).unwrap();
    assert_eq!((&of("semantic")["document"], &of("semantic")["status"]), (&json!("guests/g1"), &json!("open")));
    assert_eq!((&of("contention")["field"], &of("contention")["others"]), (&json!("address"), &json!(["guests/g2"])));
    assert_eq!((&of("invariant")["document"], &of("invariant")["severity"]), (&json!("hosts/h1"), &json!("critical")));
    assert!(of("invariant")["cause"].as_str().unwrap().contains("12"), "it names the sum: {}", of("invariant"));
    for verb in ["resolve", "undo"] {
        let body = if verb == "undo" { json!({}) } else { json!({ "resolver": "max" }) };
        let path = format!("/v1/conflicts/{}/{verb}", id(of("contention")));
        let detail = world.http(0).ask("POST", &path, &[], body).await.refused(422, "not-settled");
        assert!(detail.contains("guests/g1, guests/g2"), "{detail}");
    }
    assert_eq!(listed(world.http(1), "&severity=critical").await.len(), 1);
    merge(world.http(1), "guests/g1", json!({ "migration": null })).await;
    merge(world.http(1), "guests/g2", json!({ "address": "10.0.0.2", "mb": 4 })).await;
    eventually("no broken rule", async || listed(world.http(2), "").await, |left| left.is_empty()).await;
}

#[tokio::test]
async fn a_policy_is_previewed_activated_on_all_nodes_and_named_with_its_version() {
    let world = ConflictCluster::start().await;
    world.schema("vms", "[fields.power_state]\ntype = \"contested\"\nresolver = \"last_writer\"\n").await;
    world.http(WEST).put("vms/1", json!({ "power_state": "x", "tier": "serving" })).await.ok();
    world.both(&[("vms/1", json!({ "power_state": "running" }), json!({ "power_state": "stopped" }))]).await;
    let by_schema = world.conflict("vms/1").await;
    assert_eq!((&by_schema["value"], &by_schema["policy"]), (&json!("stopped"), &Value::Null));
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/policies.toml");

    let preview = world.cli(&["conflicts", "policy", "test", file, "--json"]).await.json();
    assert_eq!((&preview["now"]["value"], &preview["then"]["value"]), (&json!("stopped"), &json!("running")));
    assert_eq!(world.conflict("vms/1").await, by_schema, "a preview changes nothing");

    world.cli(&["conflicts", "policy", "put", "fleet", file]).await.ok();
    let by_policy = world.conflict_by(&["running"]).await;
    assert_eq!(id(&by_policy), id(&by_schema), "it is the same conflict");
    let version = world.http(2).get("/v1/policies/fleet").await.ok()["version"].as_str().unwrap().to_owned();
    assert_eq!(by_policy["policy"], format!("fleet@{version}/serving vms stay up"));
    assert!(world.cli(&["conflicts", "policy", "ls"]).await.rows().starts_with("fleet\t"));

    // `resolve` passes the options of the rule to the resolver.
    let path = format!("/v1/conflicts/{}/resolve?dry_run=true", id(&by_policy));
    assert_eq!(world.post(0, &path, json!({ "resolver": "priority" })).await["value"], "running");
    world.cli(&["conflicts", "policy", "rm", "fleet"]).await.ok();
    assert_eq!(world.conflict_by(&["stopped"]).await, by_schema);
    world.http(0).get("/v1/policies/fleet").await.refused(404, "not-found");
}

impl ConflictCluster {
    /// The conflict of `vms/1` once it has this value on all nodes.
    async fn conflict_by(&self, value: &[&str; 1]) -> Value {
        self.0.agree().await;
        assert_eq!(self.reads("vms/1", "power_state").await, value[0]);
        self.conflict("vms/1").await
    }
}

#[tokio::test]
async fn the_example_policy_passes_its_cases_and_a_wrong_case_fails() {
    let of = |name: &str| format!("{}/examples/{name}", env!("CARGO_MANIFEST_DIR"));
    let policy = of("policies.toml");
    let cases = of("policies-cases.toml");
    let ended = run(&["conflicts", "policy", "test", &policy, &cases], LIMIT).await;
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert!(ended.stdout.lines().count() >= 8 && ended.stdout.lines().all(|line| line.starts_with("ok")), "{ended:?}");
    let dir = tempfile::tempdir().unwrap();
    let wrong = dir.path().join("wrong.toml");
    let one = "[[cases]]\ndocument = \"vms/1\"\nfield = \"owner\"\nsiblings = [1, 2, 3]\n";
    for expectation in ["expect = 1", "rule = \"\"", "resolver = \"max\""] {
        std::fs::write(&wrong, format!("{one}{expectation}\n")).unwrap();
        let ended = run(&["conflicts", "policy", "test", &policy, wrong.to_str().unwrap()], LIMIT).await;
        ended.failed(1);
        assert!(ended.stdout.starts_with("FAILED"), "{expectation}: {ended:?}");
    }
    std::fs::write(&wrong, one.replace("[1, 2, 3]", "[1]")).unwrap();
    run(&["conflicts", "policy", "test", &policy, wrong.to_str().unwrap()], LIMIT).await.failed(1);
    std::fs::write(&wrong, "[[rules]]\nname = \"x\"\nresolver = \"max\"\nwhen = \"size(sibling) > 2\"\n").unwrap();
    let ended = run(&["conflicts", "policy", "test", wrong.to_str().unwrap(), &cases], LIMIT).await;
    assert!(ended.failed(2).contains("wrong.toml:4:1") && ended.stderr.contains("`sibling`"), "{ended:?}");
}

#[tokio::test]
async fn an_invalid_policy_or_schema_is_refused_with_its_line_and_changes_nothing() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let good = "[fields.a]\ntype = \"contested\"\nresolver = \"max\"\n";
    put_text(http, "/v1/schemas/things", good).await.ok();
    put_text(http, "/v1/policies/p", "[[rules]]\nname = \"x\"\nresolver = \"max\"\n").await.ok();
    let before = [http.get("/v1/schemas/things").await.ok(), http.get("/v1/policies/p").await.ok()];
    let cases = [
        ("schemas/things", "bad-schema", 3, "`dice`", "[fields.a]\ntype = \"contested\"\nresolver = \"dice\"\n"),
        (
            "schemas/things",
            "bad-schema",
            1,
            "needs `order`",
            "[fields.a]\ntype = \"contested\"\nresolver = \"priority\"\n",
        ),
        ("schemas/things", "bad-schema", 3, "rule `r`", "[[rules]]\nname = \"r\"\ncheck = \"doc.a <\"\n"),
        (
            "schemas/things",
            "bad-schema",
            3,
            "`dco` is not available",
            "[[rules]]\nname = \"r\"\ncheck = \"dco.a < 1\"\n",
        ),
        ("schemas/things", "bad-schema", 3, "`chekc`", "[[rules]]\nname = \"r\"\nchekc = \"doc.a < 1\"\n"),
        ("policies/p", "bad-policy", 3, "`dice`", "[[rules]]\nname = \"x\"\nresolver = \"dice\"\n"),
        ("policies/p", "bad-policy", 4, "rule `x`", "[[rules]]\nname = \"x\"\nresolver = \"max\"\nwhen = \"size(\"\n"),
        (
            "policies/p",
            "bad-policy",
            4,
            "`sibling` is not available",
            "[[rules]]\nname = \"x\"\nresolver = \"max\"\nwhen = \"size(sibling) > 1\"\n",
        ),
        (
            "policies/p",
            "bad-policy",
            4,
            "\"bigger\"",
            "[[rules]]\nname = \"x\"\nresolver = \"three_way\"\nmerge = { strategies = { a = \"bigger\" } }\n",
        ),
        ("policies/p", "bad-policy", 1, "table", "[[rules]\n"),
    ];
    for (path, kind, line, words, text) in cases {
        let reply = put_text(http, &format!("/v1/{path}"), text).await;
        assert!(reply.refused(422, kind).contains(words), "{words}: {}", reply.json());
        assert_eq!(reply.json()["line"], line, "{}", reply.json());
    }
    let after = [http.get("/v1/schemas/things").await.ok(), http.get("/v1/policies/p").await.ok()];
    assert_eq!((&after[0]["fields"], &after[1]["definition"]), (&before[0]["fields"], &before[1]["definition"]));
}

#[tokio::test]
#[ignore = "slow"]
async fn an_overdue_conflict_freezes_its_field_until_it_is_resolved() {
    let world = ConflictCluster::start().await;
    let policy =
        "[[rules]]\nname = \"people\"\nresolver = \"manual\"\nescalate = { to = \"freeze\", after_ms = 300 }\n";
    put_text(world.http(EAST), "/v1/policies/slow", policy).await.ok();
    merge(world.http(WEST), "vms/1?upsert=true", json!({"f/g": "x", "other": 1, "power_state": "stopped"})).await;
    world.both(&[("vms/1", json!({"f/g": "a"}), json!({"f/g": "b"}))]).await;
    let frozen = async |node: usize| {
        let listed = listed(world.http(node), "").await;
        let is_frozen = |conflict: &&Value| conflict["document"] == "vms/1" && conflict["escalated"] == "freeze";
        listed.iter().find(is_frozen).map(|conflict| id(conflict).to_owned()).ok_or_else(|| format!("{listed:?}"))
    };
    for node in 0..3 {
        until("the conflict to be frozen", LIMIT, async || frozen(node).await).await;
    }
    let media = [("content-type", "application/merge-patch+json")];
    let refused = world.http(WEST).ask("PATCH", "/v1/docs/vms/1", &media, json!({"f/g": "c"})).await;
    assert_eq!(refused.status, 409, "{refused:?}");
    let media = [("content-type", "application/json-patch+json")];
    let whole = json!([{"op": "replace", "path": "", "value": {"f/g": "c"}}]);
    world.http(WEST).ask("PATCH", "/v1/docs/vms/1", &media, whole).await.refused(409, "frozen");
    for step in [json!({"op": "remove", "path": "/f~1g"}), json!({"op": "move", "from": "/f~1g", "path": "/h"})] {
        world.http(WEST).ask("PATCH", "/v1/docs/vms/1", &media, json!([step])).await.refused(409, "frozen");
    }
    // Other fields can still be written.
    for (media, change) in [
        ("application/vnd.folkmoot.ops+json", json!([{"field": "other", "set": 2}])),
        ("application/merge-patch+json", json!({"other": 3})),
        ("application/json-patch+json", json!([{"op": "replace", "path": "/other", "value": 4}])),
    ] {
        world.http(WEST).ask("PATCH", "/v1/docs/vms/1", &[("content-type", media)], change).await.ok();
    }
    let conflict = world.conflict("vms/1").await;
    world.post(EAST, &format!("/v1/conflicts/{}/resolve", id(&conflict)), json!({"value": "c", "by": "ada"})).await;
    assert_eq!(world.reads("vms/1", "f/g").await, "c");
    merge(world.http(WEST), "vms/1", json!({"f/g": "d"})).await;
    assert_eq!(world.reads("vms/1", "f/g").await, "d");
}

#[tokio::test]
async fn deeply_nested_toml_is_refused_and_the_node_survives() {
    let cluster = Cluster::start(1).await;
    let deep = format!("{}a=1{}", format!("{}a={{", "a.".repeat(78)).repeat(78), "}".repeat(78));
    for (path, status, kind) in [("/v1/schemas/c", 400, "bad-json"), ("/v1/policies/p", 422, "bad-policy")] {
        assert!(put_text(&cluster[0].http, path, &deep).await.refused(status, kind).contains("100 levels"));
    }
}

#[tokio::test]
async fn a_forged_conflict_note_cannot_change_a_policy() {
    let world = ConflictCluster::start().await;
    let policy = "[[rules]]\nname = \"p\"\nresolver = \"max\"\n";
    put_text(world.http(WEST), "/v1/policies/p", policy).await.ok();
    let sibling = |n: u64| json!({"value": {"evil": n}, "dot": format!("x:{n}"), "replica": "x", "at": n});
    let note = |siblings: Vec<Value>| json!({"status": "resolved", "document": "policies/p", "field": "definition", "siblings": siblings, "value": 0});
    let put = async |id: &str, body: Value| {
        world.http(WEST).ask("PUT", &format!("/v1/docs/conflicts/{id}"), &[], body).await.ok()
    };
    put("aa", note(vec![sibling(1)])).await;
    put("many", note((0..2_000).map(sibling).collect())).await;
    let undo = world.http(WEST).ask("POST", "/v1/conflicts/aa/undo", &[], json!({"dot": "x:1"})).await;
    let reopen = world.http(WEST).ask("POST", "/v1/conflicts/many/reopen", &[], json!({})).await;
    assert!(undo.status >= 400 && reopen.status >= 400, "{undo:?} {reopen:?}");
    let listed = world.http(WEST).get("/v1/policies").await.ok();
    assert_eq!(listed["items"][0]["definition"]["rules"][0]["resolver"], "max", "{listed}");
}

//! After a partition, every node returns the same report of it. One command resolves its conflicts.

use serde_json::{Value, json};

use crate::harness::conflict::{merge, next_millisecond, put_text};
use crate::harness::{Cluster, LIMIT, until};

async fn set(cluster: &Cluster, node: usize, document: &str, value: &str) {
    cluster[node].http.ops(document, json!([{ "field": "note", "set": value }])).await.ok();
}

/// Waits until every node has a complete report of one partition.
async fn all_told(cluster: &Cluster) {
    for node in cluster.running() {
        until("a complete report", LIMIT, async || {
            let answer = node.http.get("/v1/partitions").await.ok();
            match answer["items"].as_array().unwrap().as_slice() {
                [one] if one["complete"] == true => Ok(()),
                _ => Err(answer.to_string()),
            }
        })
        .await;
    }
    // A missing observation may still change the report.
    until("all observations", LIMIT, async || {
        let answer = cluster[0].http.list("partitions").await.len();
        if answer == cluster.nodes.len() { Ok(()) } else { Err(format!("{answer:?}")) }
    })
    .await;
    cluster.agree().await;
}

#[tokio::test]
async fn after_a_split_all_five_nodes_print_the_same_report() {
    let cluster = Cluster::voting(5).await;
    for task in ["tasks/1", "tasks/2", "tasks/3"] {
        cluster[0].http.put(task, json!({ "payload": 1 })).await.ok();
    }
    for document in ["tasks/1", "tasks/2", "tasks/3", "notes/1"] {
        set(&cluster, 0, document, "new").await;
    }
    cluster[0].http.ask("POST", "/v1/vms/7", &[], json!({ "cpus": 1, "memory_mb": 64 })).await.ok();
    cluster.agree().await;
    assert_eq!(cluster[3].cli(&["partition", "show", "--json"]).await.json(), Value::Null);
    cluster.partition(&[&[0, 1], &[2, 3, 4]]).await;
    until("all notice", LIMIT, async || {
        let views = cluster.views().await;
        if views.iter().all(|view| view["partitioned"] == true) { Ok(()) } else { Err(format!("{views:?}")) }
    })
    .await;
    set(&cluster, 0, "tasks/1", "west").await;
    set(&cluster, 1, "tasks/2", "west").await;
    next_millisecond().await;
    set(&cluster, 3, "tasks/1", "east").await;
    set(&cluster, 4, "tasks/3", "east").await;
    let run = json!({ "worker": "oak", "lease_ms": 30_000, "wait_ms": 10_000 });
    let token = cluster[3].http.ask("POST", "/v1/vms/7/run", &[], run).await.ok()["token"].clone();
    cluster.heal().await;
    cluster.agree().await;
    all_told(&cluster).await;

    let mut reports = Vec::new();
    for node in cluster.running() {
        let text = node.cli(&["partition", "show"]).await.ok().to_owned();
        reports.push((node.cli(&["partition", "show", "--json"]).await.ok().to_owned(), text));
    }
    println!("{}", reports[0].1);
    assert!(reports.iter().all(|report| *report == reports[0]), "{reports:#?}");

    let report: Value = serde_json::from_str(&reports[0].0).unwrap();
    let side = |nodes: &[usize]| {
        let mut ids: Vec<&str> = nodes.iter().map(|node| cluster[*node].id()).collect();
        ids.sort_unstable();
        json!(ids)
    };
    assert_eq!((&report["sides"][0]["members"], &report["sides"][0]["quorum"]), (&side(&[2, 3, 4]), &json!(true)));
    assert_eq!((&report["sides"][1]["members"], &report["sides"][1]["quorum"]), (&side(&[0, 1]), &json!(false)));
    assert_eq!(report["diverged"], json!({ "count": 1, "names": ["tasks/1"] }));
    assert_eq!(report["work"]["names"], json!(["tasks/1", "tasks/2", "tasks/3", "vms/7"]));
    assert_eq!(report["locks"], json!([{ "name": "vms/7", "token": token }]));
    let [conflict] = report["conflicts"].as_array().unwrap().as_slice() else { panic!("{report}") };
    let settled = ["document", "field", "status", "by", "value"].map(|key| conflict[key].as_str().unwrap());
    assert_eq!(settled, ["tasks/1", "note", "settled", "last_writer", "east"]);
    assert_eq!((report["observations"].as_array().unwrap().len(), &report["silent"]), (5, &json!([])));

    // The report is found under the id of any observation. It also reflects later writes.
    let id = report["observations"][4]["id"].as_str().unwrap();
    assert_eq!(cluster[1].cli(&["partition", "show", id, "--json"]).await.json(), report);
    assert!(cluster[1].cli(&["partition", "show", "none"]).await.failed(4).contains("no finished partition `none`"));
    let listed = cluster[2].cli(&["partition", "ls"]).await;
    assert!(listed.rows().contains("\t1\t1\t-\n") && listed.rows().lines().count() == 1, "{listed:?}");
    set(&cluster, 2, "tasks/1", "both").await;
    cluster.agree().await;
    let later = cluster[0].cli(&["partition", "show", "--json"]).await.json();
    assert_eq!(later["conflicts"][0]["status"], "written_since");
}

const MIXED: &str = r#"
fields.owner = { type = "contested", resolver = "vote", fallback = ["min"] }
fields.spec = { type = "json" }
rules = [{ name = "small", check = "!has(doc.n) || !has(doc.m) || doc.n + doc.m <= 10", enforce = false }]
"#;

/// Cuts off node 2, and patches each document first on node 0 and then on node 2. `null` deletes the document.
async fn split_and_write(cluster: &Cluster, writes: &[(&str, Value, Value)]) {
    cluster.partition(&[&[0, 1], &[2]]).await;
    for node in cluster.running() {
        node.http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
    }
    for (document, major, minor) in writes {
        merge(&cluster[0].http, document, major.clone()).await;
        next_millisecond().await;
        match minor {
            Value::Null => _ = cluster[2].http.delete(document).await.ok(),
            patch => merge(&cluster[2].http, document, patch.clone()).await,
        }
    }
    cluster.heal().await;
    cluster.agree().await;
}

async fn wait_for_observations(cluster: &Cluster, count: usize) {
    until("all observations", LIMIT, async || {
        let written = cluster[0].http.list("partitions").await.len();
        if written >= count { Ok(()) } else { Err(written.to_string()) }
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn each_of_two_partitions_in_a_row_reports_only_the_conflicts_that_it_caused() {
    let cluster = Cluster::voting(3).await;
    let http = &cluster[0].http;
    put_text(http, "/v1/schemas/notes", MIXED).await.ok();
    for id in ["old", "voted", "broken", "alone", "sum", "nested", "json", "gone", "later", "new"] {
        let fields = json!({ "n": if id == "broken" { 20 } else { 0 }, "m": 0, "env": { "db": { "port": 0 } } });
        http.put(&format!("notes/{id}"), fields).await.ok();
    }
    merge(http, "notes/json", json!({ "spec": { "x": 0 } })).await;
    cluster.agree().await;
    let first = [
        ("notes/old", json!({ "a": "major" }), json!({ "a": "minor" })),
        ("notes/voted", json!({ "owner": "ada" }), json!({ "owner": "bob" })),
    ];
    split_and_write(&cluster, &first).await;
    wait_for_observations(&cluster, 3).await;
    let second = [
        ("notes/old", json!({ "b": 1 }), json!({ "c": 1 })),
        ("notes/broken", json!({ "b": 1 }), json!({ "c": 1 })),
        ("notes/alone", json!({ "b": 1 }), json!({ "n": 20 })),
        ("notes/later", json!({ "b": 1 }), json!({ "c": 1 })),
        ("notes/sum", json!({ "n": 6 }), json!({ "m": 6 })),
        ("notes/nested", json!({ "env": { "db": { "port": 1 } } }), json!({ "env": { "db": { "port": 2 } } })),
        ("notes/json", json!({ "spec": { "x": 1 } }), json!({ "spec": { "x": 2 } })),
        ("notes/gone", json!({ "b": 1 }), Value::Null),
        ("notes/new", json!({ "a": "major" }), json!({ "a": "minor" })),
    ];
    split_and_write(&cluster, &second).await;
    wait_for_observations(&cluster, 6).await;
    merge(http, "notes/later", json!({ "n": 20 })).await;
    cluster.agree().await;

    let listed = http.get("/v1/partitions").await.ok();
    let [newer, older] = listed["items"].as_array().unwrap().as_slice() else { panic!("{listed}") };
    let caused = [vec!["old", "voted"], vec!["gone", "json", "nested", "new", "sum"]];
    for (summary, ids) in [older, newer].into_iter().zip(caused) {
        let report = http.get(&format!("/v1/partitions/{}", summary["id"].as_str().unwrap())).await.ok();
        let conflicts = report["conflicts"].as_array().unwrap();
        let documents = Vec::from_iter(conflicts.iter().map(|conflict| conflict["document"].as_str().unwrap()));
        assert_eq!(documents, Vec::from_iter(ids.iter().map(|id| format!("notes/{id}"))), "{report}");
        assert_eq!(summary["conflicts"], ids.len());
    }

    // The list and the report tell the same story.
    let confirmed = "The voters confirmed the choice of the fallback";
    let voted = ["node-0 wrote \"ada\"", "node-2 wrote \"bob\"", confirmed];
    let settled = ["node-0 wrote \"major\"", "node-2 wrote \"minor\"", "The later write won"];
    let report = cluster[1].cli(&["partition", "show", older["id"].as_str().unwrap()]).await;
    let decided = cluster[1].cli(&["conflicts", "ls", "--status", "resolved"]).await.rows();
    let current = cluster[1].cli(&["conflicts", "ls"]).await.rows();
    for (list, start, parts) in [(&decided, r#"voted owner "ada""#, voted), (&current, r#"old a "minor""#, settled)] {
        let [older_write, newer_write, why] = parts;
        let unwrapped = Vec::from_iter(list.split_whitespace()).join(" ");
        assert!(unwrapped.contains(&format!("notes/{start} {newer_write}, {older_write}. {why}")), "{list}");
        assert!(parts.iter().all(|part| report.ok().contains(part)), "{report:?}");
    }
    let id = decided.split('\t').next().unwrap();
    assert!(cluster[1].cli(&["conflicts", "show", id]).await.failed(4).contains(confirmed));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_is_off_adds_no_older_locks_to_a_report() {
    let mut cluster = Cluster::voting(5).await;
    cluster[4].kill();
    for (earlier, lock) in ["first", "second"].into_iter().enumerate() {
        cluster.partition(&[&[0, 1, 2], &[3]]).await;
        for node in 0..3 {
            let has_lost_both = |view: &Value| view["unreachable"].as_array().is_some_and(|lost| lost.len() == 2);
            cluster[node].http.shows("/v1/cluster", has_lost_both).await;
        }
        cluster[0].cli(&["lock", "acquire", lock]).await.ok();
        cluster.heal().await;
        wait_for_observations(&cluster, 4 * (earlier + 1)).await;
        let report = cluster[0].cli(&["partition", "show", "--json"]).await.json();
        assert_eq!(report["locks"], json!([{ "name": lock, "token": 1 }]));
    }
}

/// More conflicts than fit into a report, or into one page.
const BULK: usize = 300;

/// Node 2 is the minority. It writes last, except to `notes/late`. Returns the id of the partition.
async fn with_conflicts() -> (Cluster, String) {
    let cluster = Cluster::voting(3).await;
    let major = &cluster[0].http;
    let minor = &cluster[2].http;
    let schema = json!({ "fields": { "last": { "type": "lww" }, "count": { "type": "pncounter" } } });
    major.ask("PUT", "/v1/schemas/notes", &[], schema).await.ok();
    for id in ["typed", "again", "late", "unset", "edited", "replaced", "deleted", "alone"] {
        major.put(&format!("notes/{id}"), json!({ "note": "old", "count": 5 })).await.ok();
    }
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    for node in cluster.running() {
        node.http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
    }
    set(&cluster, 2, "notes/late", "minor").await;
    set(&cluster, 0, "notes/unset", "major").await;
    cluster[1].http.incr("notes/edited", "count", 2).await.ok();
    major.put("notes/replaced", json!({ "note": "major", "count": 5 })).await.ok();
    major.delete("notes/deleted").await.ok();
    for (node, value) in [(0, "major"), (2, "minor")] {
        let ops = json!([{ "field": "last", "set": value }, { "field": "count", "incr": 1 },
                         { "field": "map", "key": "k", "set": value }]);
        cluster[node].http.ops("notes/typed", ops).await.ok();
        set(&cluster, node, "notes/again", value).await;
        let put =
            |n: usize| json!({ "op": "put", "collection": "bulk", "id": n.to_string(), "fields": { "v": value } });
        cluster[node].http.post("/v1/batch", json!({ "writes": (0..BULK).map(put).collect::<Value>() })).await.ok();
    }
    minor.ops("notes/unset", json!([{ "field": "note", "unset": true }])).await.ok();
    minor.delete("notes/edited").await.ok();
    minor.delete("notes/replaced").await.ok();
    minor.put("notes/deleted", json!({ "note": "minor", "count": 5 })).await.ok();
    set(&cluster, 2, "notes/alone", "minor").await;
    set(&cluster, 0, "notes/late", "major").await;
    cluster.heal().await;
    all_told(&cluster).await;
    set(&cluster, 1, "notes/again", "healed").await;
    let id = major.get("/v1/partitions").await.ok()["items"][0]["id"].as_str().unwrap().to_owned();
    (cluster, id)
}

#[tokio::test]
#[ignore = "slow"]
async fn one_rule_resolves_all_conflicts_of_a_partition_and_later_writes_stay() {
    let (cluster, id) = with_conflicts().await;
    let node = &cluster[1];
    let resolve = async |args: &[&str]| -> Vec<Value> {
        let ended = node.cli(&[&["--json", "partition", "resolve", &id, "--keep"], args].concat()).await;
        ended.ok().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    let having = |items: &[Value], key: &str, value: Value| -> Value {
        items.iter().filter(|item| item[key] == value).map(|item| item["document"].clone()).collect()
    };
    let before = node.http.list("notes").await;
    let preview = resolve(&["majority", "--dry-run"]).await;
    assert_eq!(preview.len(), BULK + 8, "{:#?}", preview.get(BULK..));
    assert_eq!(having(&preview, "outcome", json!("written_since")), json!(["notes/again"]));
    assert_eq!(having(&resolve(&["newest", "--dry-run"]).await, "side", json!(1)), json!(["notes/late"]));
    assert_eq!(resolve(&["node-0", "--dry-run"]).await, preview);
    assert!(node.cli(&["partition", "resolve", &id, "--keep", "3"]).await.failed(2).contains("not a side"));
    assert_eq!(node.http.list("notes").await, before, "nothing was written");

    assert_eq!(resolve(&["majority"]).await, preview);
    cluster.agree().await;
    let other = &cluster[2].http;
    let note = |note: &str| json!({ "note": note, "count": 5 });
    let expected = json!({
        "again": note("healed"), "alone": note("minor"), "late": note("major"), "replaced": note("major"),
        "unset": note("major"), "edited": { "note": "old", "count": 7 },
        "typed": { "note": "old", "count": 7, "last": "major", "map": { "k": "major" } },
    });
    assert_eq!(Value::from_iter(other.list("notes").await), expected);
    assert_eq!(other.list("bulk").await.iter().filter(|(_, fields)| fields["v"] == "major").count(), BULK);
    assert_eq!(other.get("/v1/conflicts").await.ok()["items"], json!([]));
    // The report lists the conflicts with the lowest ids. The ids are hashes, so `notes/again` may be among them.
    let report = other.get(&format!("/v1/partitions/{id}")).await.ok();
    let listed = report["conflicts"].as_array().unwrap().iter();
    let bulk: Vec<_> = listed.filter(|conflict| conflict["document"].as_str().unwrap().starts_with("bulk/")).collect();
    assert!(!bulk.is_empty() && bulk.iter().all(|conflict| conflict["status"] == "resolved"), "{report}");

    let again = resolve(&["majority"]).await;
    assert_eq!(having(&again, "outcome", json!("resolved")), json!([]));
    assert_eq!(having(&again, "outcome", json!("written_since")), json!(["notes/again"]));
    // A put wins over a deletion, and a value over its removal. So the first rule wrote neither, and another rule can
    // still remove them.
    assert_eq!(having(&resolve(&["2"]).await, "outcome", json!("resolved")), json!(["notes/replaced", "notes/unset"]));
    assert!(node.http.list("notes").await.iter().all(|(id, _)| id != "replaced"));
    assert_eq!(node.http.fields("notes/unset").await, json!({ "count": 5 }));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_dry_run_shows_the_refusals_of_the_real_run() {
    let cluster = Cluster::voting(3).await;
    let major = &cluster[0];
    major.cli(&["vm", "create", "web", "--cpus=1", "--memory-mb=1"]).await.ok();
    merge(&major.http, "vms/web", json!({ "power_state": "paused" })).await;
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    for node in cluster.running() {
        node.http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
    }
    major.http.ask_voters("POST", "/v1/vms/web/run", json!({ "worker": "ash", "lease_ms": 600_000 })).await.ok();
    merge(&cluster[2].http, "vms/web", json!({ "power_state": "stopped" })).await;
    cluster.heal().await;
    all_told(&cluster).await;

    let conflict = major.http.get("/v1/conflicts").await.ok()["items"][0]["id"].take();
    let of_partition = ["partition", "resolve", "--keep", "node-2"];
    let of_conflict = ["conflicts", "resolve", conflict.as_str().unwrap(), "--value", "\"stopped\""];
    for command in [&of_partition[..], &of_conflict] {
        for command in [&[command, &["--dry-run"]].concat()[..], command] {
            let ended = major.cli(command).await;
            assert!(format!("{}{}", ended.stdout, ended.stderr).contains("ash runs vms/web"), "{command:?} {ended:?}");
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_kept_side_wins_wherever_it_clashes_inside_a_nested_object() {
    let cluster = Cluster::voting(3).await;
    let patch = async |node: usize, id: &str, env: Value| {
        cluster[node].http.ask("PATCH", &format!("/v1/docs/apps/{id}"), &[], json!({ "env": env })).await.ok();
    };
    // These writes come after the last heartbeat before the cut, but both sides have them.
    for id in ["apart", "leaf", "key", "mixed", "again"] {
        cluster[0].http.put(&format!("apps/{id}"), json!({ "env": { "db": { "x": 0, "y": 0 } } })).await.ok();
    }
    patch(0, "again", json!({ "db": null })).await;
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    for node in cluster.running() {
        node.http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
    }
    patch(0, "apart", json!({ "db": { "y": "major" } })).await;
    patch(0, "leaf", json!({ "db": { "x": null } })).await;
    patch(0, "key", json!({ "db": null })).await;
    for id in ["apart", "leaf", "key", "again"] {
        patch(2, id, json!({ "db": { "x": "minor" } })).await;
    }
    // The majority has the later `y`, and the minority the later `x`.
    patch(0, "mixed", json!({ "db": { "x": "major" } })).await;
    patch(2, "mixed", json!({ "db": { "x": "minor", "y": "minor", "z": "minor" } })).await;
    patch(0, "mixed", json!({ "db": { "y": "major" } })).await;
    cluster.heal().await;
    all_told(&cluster).await;

    let id = cluster[0].http.get("/v1/partitions").await.ok()["items"][0]["id"].as_str().unwrap().to_owned();
    cluster[0].cli(&["partition", "resolve", &id, "--keep", "majority"]).await.ok();
    let expected = json!({
        "again": { "env": { "db": { "x": "minor" } } },
        "apart": { "env": { "db": { "x": "minor", "y": "major" } } },
        "leaf": { "env": { "db": { "y": 0 } } },
        "key": { "env": {} },
        "mixed": { "env": { "db": { "x": "major", "y": "major", "z": "minor" } } },
    });
    assert_eq!(Value::from_iter(cluster[0].http.list("apps").await), expected);
}

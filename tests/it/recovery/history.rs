//! `history`, `--at`, `diff`, `restore` and `watch --from` on real nodes.

use serde_json::{Value, json};

use crate::harness::conflict::next_millisecond;
use crate::harness::{Cluster, Ended, Events, Http, eventually, files};

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn lines(ended: &Ended) -> Vec<Value> {
    ended.ok().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// A time between all earlier and all later writes of the node.
async fn now(http: &Http) -> String {
    text(&http.get("/v1/docs/none?at=now").await.ok()["coverage"]["at"]).to_owned()
}

#[tokio::test]
async fn each_listed_time_selects_exactly_its_version() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    let first = http.incr("notes/a", "n", 1).await.ok();
    // Concurrent requests put several writes into one millisecond.
    futures::future::join_all((1..110).map(async |_| http.incr("notes/a", "n", 1).await.ok())).await;
    let versions = lines(&node.cli(&["history", "notes/a", "--json"]).await);
    assert_eq!(versions.len(), 110, "two pages");
    for (version, n) in versions.iter().rev().zip(1..) {
        assert_eq!((&version["fields"]["n"], &version["by"]), (&json!(n), &json!([node.launch.name])));
        let read = http.document(&format!("notes/a?at={}", text(&version["at"]))).await;
        assert_eq!((&read["fields"]["n"], &read["coverage"]["complete"]), (&json!(n), &json!(true)));
    }
    assert_eq!(node.cli(&["get", "notes/a", "--at", text(&first["dot"])]).await.json(), json!({ "n": 1 }));
    for (at, code) in [("-2h", 4), ("yesterday", 4), ("soon", 2), ("cp-none", 2)] {
        node.cli(&["get", "notes/a", "--at", at]).await.failed(code);
    }
    node.cli(&["history", "notes/none"]).await.failed(4);
}

#[tokio::test]
async fn a_checkpoint_and_a_clock_token_name_a_time() {
    let cluster = Cluster::start(2).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    http.put("notes/a", json!({ "n": 1 })).await.ok();
    let checkpoint = node.cli(&["checkpoint", "create"]).await;
    next_millisecond().await;
    // A token names a write only while a member lacks it.
    cluster.partition(&[&[0], &[1]]).await;
    let second = http.put("notes/a", json!({ "n": 2 })).await;
    http.put("notes/a", json!({ "n": 3 })).await.ok();
    for (at, n) in [(checkpoint.ok().trim(), 1), (second.header("folkmoot-clock"), 2)] {
        assert_eq!(node.cli(&["get", "notes/a", "--at", at]).await.json(), json!({ "n": n }), "at {at}");
    }
}

#[tokio::test]
async fn a_restore_takes_back_only_the_selected_documents_and_can_be_undone() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    let types = json!({ "n": { "type": "pncounter" }, "tags": { "type": "orset" }, "text": { "type": "text" } });
    http.ask("PUT", "/v1/schemas/notes", &[], json!({ "fields": types })).await.ok();
    for name in ["notes/1", "notes/2", "notes/same"] {
        http.put(name, json!({ "n": 5, "tags": ["a"], "text": "good" })).await.ok();
    }
    let good = http.list("notes").await;
    let at = now(http).await;
    for name in ["notes/1", "notes/10", "notes2/1"] {
        http.put(name, json!({ "n": 9, "tags": ["b"], "text": "bad", "more": null })).await.ok();
    }
    http.delete("notes/2").await.ok();
    let bad = http.list("notes").await;
    let changes = async |args: &[&str]| -> Value {
        lines(&node.cli(args).await).iter().map(|diff| json!([diff["document"], diff["change"]])).collect()
    };
    let diff = changes(&["history", "diff", "notes", "--from", &at, "--json"]).await;
    assert_eq!(diff, json!([["notes/1", "changed"], ["notes/10", "created"], ["notes/2", "deleted"]]));
    let planned = changes(&["restore", "notes/1", "--at", &at, "--dry-run", "--json"]).await;
    assert_eq!((planned, &http.list("notes").await), (json!([["notes/1", "changed"]]), &bad));

    let restored = node.cli(&["restore", "notes/", "--at", &at]).await;
    assert!(restored.ok().contains("1 created, 1 changed, 1 deleted"), "{restored:?}");
    assert_eq!(node.http.metric_where("folkmoot_recoveries_total", "restore").await, 1.0, "a dry run does not count");
    assert_eq!((http.list("notes").await, http.list("notes2").await.len()), (good, 1));
    // The harness names the node itself.
    let undo: Vec<&str> = restored.ok().split_once("folkmoot ").unwrap().1.split_whitespace().take(4).collect();
    node.cli(&undo).await.ok();
    assert_eq!(http.list("notes").await, bad);

    assert!(node.cli(&["restore", "notes/", "--at", "2999-01-01"]).await.failed(5).contains("future"));
    node.cli(&["restore", "notes/", "--at", "2999-01-01", "--force"]).await.ok();
}

#[tokio::test]
async fn a_restore_refuses_a_time_at_which_the_history_is_incomplete() {
    let mut cluster = Cluster::start_on(&["redb"]).await;
    let node = &mut cluster.nodes[0];
    node.http.put("notes/a", json!({ "n": 1 })).await.ok();
    let at = now(&node.http).await;
    node.http.put("notes/a", json!({ "n": 2 })).await.ok();
    node.stop().await;
    std::fs::remove_dir_all(node.launch.data_dir.join("history")).unwrap();
    node.restart().await;
    assert!(node.cli(&["restore", "notes/", "--at", &at]).await.failed(5).contains("incomplete"));
    assert_eq!(node.http.fields("notes/a").await, json!({ "n": 2 }));
}

#[tokio::test]
async fn a_restore_reports_the_data_that_it_must_leave_alone() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    let types = json!({ "best": { "type": "max" }, "beat": { "type": "lww", "history": false } });
    http.ask("PUT", "/v1/schemas/things", &[], json!({ "fields": types })).await.ok();
    http.put("things/a", json!({ "best": 1, "beat": 1, "plain": 1 })).await.ok();
    node.cli(&["vm", "create", "old", "--cpus", "1", "--memory-mb", "64"]).await.ok();
    http.post("/v1/tasks/done", json!({ "payload": 1 })).await.ok();
    let claim = http.post("/v1/tasks/done/claim", json!({ "worker": "ash", "lease_ms": 600_000 })).await.ok();
    http.post("/v1/tasks/done/complete", json!({ "token": claim["token"], "result": 1 })).await.ok();
    let at = now(http).await;
    http.delete("tasks/done").await.ok();
    http.put("things/a", json!({ "best": 2, "beat": 2, "plain": 2 })).await.ok();
    http.ask("PUT", "/v1/schemas/later", &[], json!({ "fields": types })).await.ok();
    node.cli(&["vm", "create", "new", "--cpus", "1", "--memory-mb", "64"]).await.ok();
    for vm in ["old", "new"] {
        node.cli(&["vm", "run", vm, "--worker", "ash", "--lease", "10m"]).await.ok();
    }
    let vms = http.list("vms").await;
    let restored = node.cli(&["restore", "*", "--at", &at]).await;
    restored.ok();
    for left in [
        "things/a keeps its present best:",
        "vms/old keeps its present granted_to, host",
        "vms/new:",
        "tasks/done:",
        "schemas/later:",
    ] {
        assert!(restored.stderr.contains(&format!("left alone: {left}")), "{left}: {restored:?}");
    }
    assert_eq!(http.fields("things/a").await, json!({ "best": 2, "beat": 2, "plain": 1 }));
    assert_eq!((http.list("vms").await, http.list("tasks").await), (vms, vec![]));
    assert_eq!(node.cli(&["restore", "schemas/", "--at", &at, "--json"]).await.json()["deleted"], 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn large_answers_have_pages_and_a_restore_outlives_its_client() {
    let count = if std::env::var_os("FOLKMOOT_LONG").is_some() { 100_000 } else { 2_000 };
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    let fill = async |n: u64| {
        let put = |id: usize| json!({ "op": "put", "collection": "rows", "id": id.to_string(), "fields": { "n": n } });
        for first in (0..count).step_by(1_000) {
            http.post("/v1/batch", json!({ "writes": (first..first + 1_000).map(put).collect::<Value>() })).await.ok();
        }
    };
    fill(1).await;
    let at = now(http).await;
    fill(2).await;
    for command in ["ls rows --at", "history diff rows --from", "restore rows --dry-run --at"] {
        let args: Vec<&str> = command.split(' ').chain([at.as_str(), "--json"]).collect();
        assert_eq!(lines(&node.cli(&args).await).len(), count, "{command}");
    }
    let restore = http.begin("/v1/restore", json!({ "documents": "rows", "at": at }));
    http.shows("/v1/docs/rows/0", |first| first["fields"]["n"] == 1).await;
    restore.disconnect();
    http.shows(&format!("/v1/docs/rows/{}", "9".repeat(count.ilog10() as usize)), |last| last["fields"]["n"] == 1)
        .await;
    assert_eq!(node.cli(&["history", "diff", "rows", "--from", &at]).await.ok(), "");
}

#[tokio::test]
async fn a_watch_replays_the_past_and_goes_on_live() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.put("notes/a", json!({ "n": 0 })).await.ok();
    let from = now(http).await;
    http.put("notes/a", json!({ "n": 1 })).await.ok();
    http.put("other/a", json!({})).await.ok();
    http.delete("notes/a").await.ok();
    let mut events = Events::open(http, &format!("/v1/watch?prefix=notes/&from={from}"), None).await;
    http.put("notes/a", json!({ "n": 2 })).await.ok();
    for (name, n) in [("replay", None), ("put", Some(1)), ("delete", None), ("ready", None), ("put", Some(2))] {
        let event = events.next().await;
        assert_eq!((event.name.as_str(), event.data["fields"]["n"].as_u64()), (name, n));
    }
    let printed = lines(&cluster[0].cli(&["watch", "notes/", "--from", &from, "--limit", "2", "--json"]).await);
    assert!(printed[1]["event"] == "delete" && printed[1]["at"].is_string(), "{printed:?}");
}

#[tokio::test]
async fn a_replay_resumes_inside_a_batch_and_has_the_changes_that_arrived_meanwhile() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let from = now(&cluster[0].http).await;
    let writes = ["a", "b", "c"].map(|id| json!({ "op": "put", "collection": "notes", "id": id, "fields": {} }));
    http.post("/v1/batch", json!({ "writes": writes })).await.ok();
    let watch = async |args: &[&str]| lines(&cluster[0].cli(&[&["watch", "notes/", "--json"], args].concat()).await);
    let mut events = watch(&["--from", &from, "--limit", "2"]).await;
    http.put("notes/d", json!({})).await.ok();
    let rest = watch(&["--since", events[1]["position"].as_str().unwrap(), "--limit", "3"]).await;
    events.extend(rest);
    let replayed: Vec<_> = events.iter().map(|it| (it["id"].as_str().unwrap(), it["at"].is_string())).collect();
    assert_eq!(replayed, [("a", true), ("b", true), ("c", true), ("d", true), ("d", false)]);
}

#[tokio::test]
async fn an_answer_names_the_members_that_are_cut_off_until_their_writes_arrive() {
    let cluster = Cluster::start(2).await;
    cluster.partition(&[&[0], &[1]]).await;
    cluster[1].http.put("notes/far", json!({ "n": 1 })).await.ok();
    let at = now(&cluster[1].http).await;
    let name = &cluster[1].launch.name;
    let read = async || cluster[0].http.get(&format!("/v1/docs/notes/far?at={at}")).await.json();
    let cut_off = read().await;
    assert_eq!((&cut_off["status"], &cut_off["coverage"]["missing_members"]), (&json!(404), &json!([name])));
    let listed = cluster[0].cli(&["ls", "notes", "--at", &at]).await;
    assert!(listed.ok().is_empty() && listed.stderr.contains(&format!("writes of {name}")), "{listed:?}");
    cluster.heal().await;
    let is_final = |read: &Value| read["fields"]["n"] == 1 && read["coverage"]["missing_members"] == json!([]);
    eventually("the final answer", read, is_final).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn both_sides_of_a_partition_restore_a_counter_and_only_the_larger_side_a_text() {
    let cluster = Cluster::start(3).await;
    let http = &cluster[0].http;
    http.ask("PUT", "/v1/schemas/notes", &[], json!({ "fields": { "body": { "type": "text" } } })).await.ok();
    http.put("notes/text", json!({ "body": "one two" })).await.ok();
    http.incr("notes/count", "n", 100).await.ok();
    http.put("notes/plain", json!({ "n": 1 })).await.ok();
    let at = now(http).await;
    http.put("notes/text", json!({ "body": "one" })).await.ok();
    http.incr("notes/count", "n", 900).await.ok();
    http.put("notes/plain", json!({ "n": 2 })).await.ok();
    cluster.agree().await;
    for node in cluster.running() {
        node.http.shows(&format!("/v1/docs/notes?at={at}"), |page| page["coverage"]["complete"] == true).await;
    }
    cluster.partition(&[&[0, 1], &[2]]).await;
    for (node, other, changed) in [(2, 0, "2 changed"), (0, 2, "3 changed")] {
        let restored = cluster[node].cli(&["restore", "notes/", "--at", &at]).await;
        let warning = format!("does not reach {}", cluster[other].launch.name);
        assert!(restored.ok().contains(changed) && restored.stderr.contains(&warning), "{restored:?}");
        assert!(restored.stderr.contains("or the clock there is behind"), "{restored:?}");
    }
    cluster.heal().await;
    cluster.agree().await;
    assert_eq!(cluster[2].http.fields("notes/count").await, json!({ "n": 100 }));
    assert_eq!(cluster[2].http.fields("notes/text").await, json!({ "body": "one two" }));
}

#[tokio::test]
async fn the_history_begins_again_when_a_checkpoint_is_restored_into_the_old_directory() {
    let mut cluster = Cluster::start_on(&["redb"]).await;
    let node = &mut cluster.nodes[0];
    node.http.put("notes/a", json!({ "n": 1 })).await.ok();
    let checkpoint = node.http.post("/v1/checkpoints", json!({})).await.ok();
    node.http.put("notes/a", json!({ "n": 2 })).await.ok();
    let lost = now(&node.http).await;
    node.stop().await;
    std::fs::remove_dir_all(node.launch.data_dir.join("store")).unwrap();
    let node = node.launch.clone().with(format!("--restore={}", text(&checkpoint["file"]))).start().await;
    let coverage = node.http.get(&format!("/v1/docs/notes?at={lost}")).await.ok()["coverage"].clone();
    assert_eq!(coverage["complete"], false);
    for (at, code) in [(lost.as_str(), 5), (text(&checkpoint["id"]), 2)] {
        let refused = node.cli(&["restore", "notes/a", "--at", at]).await;
        assert!(refused.failed(code).contains(text(&coverage["complete_from"])), "{refused:?}");
    }
    assert_eq!(lines(&node.cli(&["history", "notes/a", "--json"]).await)[0]["fields"], json!({ "n": 1 }));
}

#[tokio::test]
async fn a_rollback_point_is_a_time_that_restore_accepts() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    let policy = |how: &str| json!({ "definition": { "rules": [{ "name": "r", "fields": ["f"], "resolver": how }] } });
    for (count, how) in [(1, "max"), (2, "min")] {
        http.put("policies/p", policy(how)).await.ok();
        http.shows("/v1/audit/rollback-points", |points| points["items"].as_array().unwrap().len() == count).await;
    }
    let points = lines(&node.cli(&["timeline", "rollback-points", "--json"]).await);
    node.cli(&["restore", "policies/p", "--at", text(&points[0]["restore_at"])]).await.ok();
    assert_eq!(http.fields("policies/p").await, policy("max"));
}

#[tokio::test]
async fn damaged_files_raise_an_alert_and_the_newest_ones_are_kept() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    node.http.put("notes/a", json!({ "n": 1 })).await.ok();
    let at = now(&node.http).await;
    node.stop().await;
    let dir = node.launch.data_dir.join("history");
    let file = files::below(&dir).into_iter().max().unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[0] ^= 1;
    std::fs::write(&file, &bytes).unwrap();
    node.restart().await;
    assert_eq!(node.http.get(&format!("/v1/docs/notes/a?at={at}")).await.status, 503);
    node.http.shows("/v1/cluster", |view| view["alerts"][0]["kind"] == "history_damaged").await;
    node.logs("a file of the history is damaged").await;
    eventually("the kept file", async || file.with_added_extension("damaged").exists(), |exists| *exists).await;
    assert_eq!(std::fs::read(file.with_added_extension("damaged")).unwrap(), bytes);

    node.stop().await;
    (100..110).for_each(|name| std::fs::write(dir.join(format!("{name:010}.seg")), "garbage").unwrap());
    node.restart().await;
    node.http.shows("/v1/cluster", |view| view["alerts"][0]["kind"] == "history_damaged").await;
    assert!(node.cli(&["status"]).await.ok().contains("10 file(s) of the history are damaged"));
    let is_kept = |file: &&std::path::PathBuf| file.extension().is_some_and(|extension| extension == "damaged");
    assert_eq!(files::below(&dir).iter().filter(is_kept).count(), 8);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_history_that_cannot_be_saved_raises_an_alert_until_it_is_saved() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    let dir = node.launch.data_dir.join("history");
    let away = dir.with_extension("away");
    node.stop().await;
    node.restart().await;
    std::fs::rename(&dir, &away).unwrap();
    std::fs::write(&dir, "not a directory").unwrap();
    node.http.put("notes/a", json!({ "n": 1 })).await.ok();
    let at = now(&node.http).await;
    for _ in 0..=files::FLUSH_BYTES / 500_000 {
        node.http.put("notes/a", json!({ "text": "x".repeat(500_000) })).await.ok();
        node.http.delete("notes/a").await.ok();
    }
    node.http.shows("/v1/cluster", |view| view["alerts"][0]["kind"] == "history_failed").await;
    node.logs("the history cannot be saved").await;
    std::fs::remove_file(&dir).unwrap();
    std::fs::rename(&away, &dir).unwrap();
    node.http.shows("/v1/cluster", |view| view["alerts"] == json!([])).await;
    node.kill();
    node.restart().await;
    let read = node.http.document(&format!("notes/a?at={at}")).await;
    assert_eq!((&read["fields"]["n"], &read["coverage"]["complete"]), (&json!(1), &json!(true)));
}

#[tokio::test]
async fn a_local_time_in_an_unknown_zone_is_not_read_as_utc() {
    let args = ["restore", "notes/", "--at", "14:03"];
    let zone = [("TZ", "Europe/Berlim")];
    let ended = crate::harness::run_with_input(&args, &zone, "", crate::harness::LIMIT).await;
    assert!(ended.failed(2).contains("TZ=Europe/Berlim"), "{}", ended.stderr);
}

#[tokio::test]
async fn a_restore_or_an_import_does_not_take_back_messages_or_invalidations_and_says_so() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    node.cli(&["cache", "rm", "dns"]).await.ok();
    let at = now(http).await;
    let backup = cluster.dir().join("backup");
    std::fs::write(&backup, node.cli(&["export", "invalidations"]).await.ok()).unwrap();
    node.cli(&["cache", "rm", "dns"]).await.ok();
    node.cli(&["message", "send", "ash", "hello"]).await.ok();
    let invalidations = http.list("invalidations").await;
    for documents in ["mailboxes/", "invalidations"] {
        let restored = node.cli(&["restore", documents, "--at", &at]).await;
        assert!(!restored.ok().contains("not changed") && restored.stderr.contains("always skips"), "{restored:?}");
    }
    let imported = node.cli(&["import", backup.to_str().unwrap()]).await;
    assert!(imported.stderr.contains("invalidations/"), "{imported:?}");
    assert_eq!(http.list("invalidations").await, invalidations);
}

//! Tests the dashboard in a real browser, with the scripts in `tests/dashboard`.

use std::process::Command;

use serde_json::{Value, json};

use crate::harness::Cluster;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/dashboard");

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn an_operator_sees_a_partition_resolves_a_conflict_and_restores_a_document() {
    let _room = Cluster::start_alone(0).await;
    run("operator.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn a_reader_sees_every_page_and_no_button_that_writes() {
    let _room = Cluster::start_alone(0).await;
    run("reader.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn an_operator_finds_failing_work_and_retries_tasks() {
    let _room = Cluster::start_alone(0).await;
    run("work.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn the_timeline_tells_of_a_partition_in_the_sentences_of_the_command() {
    let _room = Cluster::start_alone(0).await;
    run("timeline.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn a_large_fleet_does_not_block_the_browser() {
    let _room = Cluster::start_alone(0).await;
    run("large.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn conflicts_that_did_not_fit_into_the_page_appear_later() {
    let _room = Cluster::start_alone(0).await;
    run("conflicts.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn the_conflicts_and_the_report_of_a_partition_say_who_wrote_what_and_show_no_raw_json() {
    let _room = Cluster::start_alone(0).await;
    run("partitions.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn each_page_shows_where_long_values_differ_and_who_wrote_what() {
    let _room = Cluster::start_alone(0).await;
    run("differences.js");
}

#[tokio::test]
#[ignore = "needs Firefox, Node and the packages of .ci/install"]
async fn firefox_shows_large_integers_exactly_and_writes_them_back() {
    let _room = Cluster::start_alone(0).await;
    run("firefox.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn the_report_of_a_simulation_works_without_a_network() {
    let _room = Cluster::start_alone(0).await;
    run("report.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn the_waits_of_the_typescript_client_leave_connections_for_the_holder_of_a_lock() {
    let _room = Cluster::start_alone(0).await;
    run("client.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn failing_work_is_shown_as_failing_and_a_node_says_only_what_it_knows() {
    let _room = Cluster::start_alone(0).await;
    run("states.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node and the packages of .ci/install"]
async fn an_operator_and_a_user_with_a_limited_token_do_their_everyday_jobs() {
    let _room = Cluster::start_alone(0).await;
    run("everyday.js");
}

#[tokio::test]
#[ignore = "needs Chromium, Node, nginx and the packages of .ci/install"]
async fn a_user_logs_in_through_a_proxy_with_tls_that_follows_the_manual() {
    let _room = Cluster::start_alone(0).await;
    run("proxy.js");
}

#[tokio::test]
async fn a_browser_loads_only_the_files_that_have_changed() {
    let cluster = Cluster::start(1).await;
    let get = async |path, tag: &str| cluster[0].http.ask("GET", path, &[("if-none-match", tag)], Value::Null).await;
    let first = get("/dashboard/app.js", "\"old\"").await;
    assert!(first.status == 200 && !first.body.is_empty());
    let again = get("/dashboard/app.js", &format!("\"old\", W/{}", first.header("etag"))).await;
    assert_eq!((again.status, again.body.len(), again.header("etag")), (304, 0, first.header("etag")));
    let compressed = format!("{}-gzip\"", first.header("etag").trim_end_matches('"'));
    assert_eq!(get("/dashboard/app.js", &compressed).await.status, 304);
    assert_eq!(get("/dashboard/api.js", first.header("etag")).await.status, 200);
}

#[tokio::test]
async fn the_pages_of_changes_list_each_visible_change_once_and_the_newest_first() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let list = async |query: &str, headers: &[(&str, &str)]| {
        let mut all = Vec::new();
        let mut after = String::new();
        loop {
            let path = format!("/v1/changes?from=-1h&limit=2{query}{after}");
            let page = http.ask("GET", &path, headers, Value::Null).await.ok();
            let items = page["items"].as_array().unwrap();
            assert!(items.len() <= 2, "{page}");
            all.extend(items.iter().map(|item| format!("{} {}", item["change"], item["document"]).replace('"', "")));
            let Some(next) = page["next"].as_str() else { return all };
            after = format!("&after={next}");
        }
    };
    // A page ends inside this transaction. The read after it begins a new segment of the history.
    let writes = ["a", "b", "c"].map(|id| json!({ "op": "put", "collection": "apps", "id": id, "fields": { "n": 1 } }));
    http.post("/v1/batch", json!({ "writes": writes })).await.ok();
    let created = ["created apps/c", "created apps/b", "created apps/a"];
    assert_eq!(list("", &[]).await, created);
    http.delete("apps/b").await.ok();
    http.put("notes/x", json!({ "n": 1 })).await.ok();
    http.put("apps/a", json!({ "n": 2 })).await.ok();
    let token = http.post("/v1/tokens", json!({ "name": "t", "role": "read", "collections": ["notes"] })).await.ok();
    assert_eq!(list("", &[]).await, [["changed apps/a", "created notes/x", "deleted apps/b"], created].concat());
    assert_eq!(list("&documents=tokens/", &[]).await.len(), 1);

    let bearer = format!("Bearer {}", token["secret"].as_str().unwrap());
    let reader = [("authorization", bearer.as_str())];
    assert_eq!(list("", &reader).await, ["created notes/x"]);
    assert_eq!(http.ask("GET", "/v1/changes?from=-1h&documents=tokens/", &reader, Value::Null).await.status, 403);
    http.get("/v1/changes?from=-1h&after=nonsense").await.refused(400, "bad-parameter");
}

fn run(script: &str) {
    run_with(script, &[]);
}

pub(super) fn run_with(script: &str, flags: &[&str]) {
    let mut node = Command::new("node");
    let output = node.current_dir(SCRIPTS).args([script, env!("CARGO_BIN_EXE_folkmoot")]).args(flags).output();
    let output = output.expect("this test needs `node`");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

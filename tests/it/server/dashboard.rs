//! Tests the dashboard in a real browser, with the scripts in `tests/dashboard`.

use std::process::Command;

use serde_json::Value;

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
async fn the_report_of_a_simulation_works_without_a_network() {
    let _room = Cluster::start_alone(0).await;
    run("report.js");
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

fn run(script: &str) {
    let mut node = Command::new("node");
    let output = node.current_dir(SCRIPTS).args([script, env!("CARGO_BIN_EXE_folkmoot")]).output();
    let output = output.expect("this test needs `node`");
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

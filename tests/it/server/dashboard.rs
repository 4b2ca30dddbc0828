//! Tests the dashboard in a real browser, with the scripts in `tests/dashboard`.
//!
//! `just dashboard` installs the packages of the browser test. `FOLKMOOT_LONG=1` adds the tests of a large fleet
//! and of the simulator's report.

use std::io::Write;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::harness::Cluster;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/dashboard");

#[tokio::test]
async fn an_operator_sees_a_partition_resolves_a_conflict_and_restores_a_document() {
    let _room = Cluster::empty().await;
    run("operator.js");
}

#[tokio::test]
async fn a_large_fleet_does_not_block_the_browser() {
    if std::env::var_os("FOLKMOOT_LONG").is_some() {
        let _room = Cluster::empty().await;
        run("large.js");
    }
}

#[tokio::test]
async fn conflicts_that_did_not_fit_into_the_page_appear_later() {
    if std::env::var_os("FOLKMOOT_LONG").is_some() {
        let _room = Cluster::empty().await;
        run("conflicts.js");
    }
}

#[tokio::test]
async fn the_report_of_a_simulation_works_without_a_network() {
    if std::env::var_os("FOLKMOOT_LONG").is_some() {
        let _room = Cluster::empty().await;
        run("report.js");
    }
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
    let is_missing = |program: &&str| Command::new(program).arg("--version").output().is_err();
    if let Some(program) = ["chromium", "node"].into_iter().find(is_missing) {
        return report(&format!("skipped the dashboard: `{program}` is not on PATH\n"));
    }
    if !Path::new(SCRIPTS).join("node_modules").exists() {
        return report("skipped the dashboard: its test needs packages from npm. Run `just dashboard`\n");
    }
    let mut node = Command::new("node");
    let output = node.current_dir(SCRIPTS).args([script, env!("CARGO_BIN_EXE_folkmoot")]).output().unwrap();
    report(&String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// The test harness would hide the output of `eprintln!`, and with it the reason for a skip.
fn report(text: &str) {
    std::io::stderr().write_all(text.as_bytes()).unwrap();
}

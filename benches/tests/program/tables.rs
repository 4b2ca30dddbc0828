//! The benchmarks that print one table.

use crate::harness::run;

#[tokio::test]
#[ignore = "needs `sqlite3`"]
async fn find_measures_every_target() {
    let ended = run(&["--json", "find", "--rounds=1", "--documents=200"], &[]).await;
    let report = ended.json();
    let figures = report["figures"].as_array().unwrap();
    assert_eq!(figures.iter().filter(|figure| figure["target"].is_string()).count(), 10, "{report}");
    assert!(figures.iter().any(|figure| figure["name"] == "  SQLite"), "this test needs `sqlite3`: {report}");
}

#[tokio::test]
async fn nearest_reports_the_recall_of_each_case() {
    let args = ["--json", "nearest", "--documents=200", "--dimensions=16", "--queries=3"];
    let report = run(&args, &[]).await.json();
    let recalls = report["figures"].as_array().unwrap().iter().filter(|figure| figure["name"] == "  recall");
    assert_eq!(recalls.map(|figure| figure["value"].as_f64().unwrap()).collect::<Vec<_>>(), [100.0; 4], "{report}");
}

#[tokio::test]
#[ignore = "slow"]
async fn cache_has_the_same_hits_over_http_and_in_the_library() {
    let answer = run(&["--json", "cache", "--requests", "1500"], &[]).await.json();
    let value = |name: &str| {
        let figure = answer["figures"].as_array().unwrap().iter().find(|figure| figure["name"] == name);
        figure.unwrap()["value"].as_f64().unwrap()
    };
    let rate = value("hits over HTTP, exponent 1.2");
    assert!(rate > 70.0 && rate == value("hits in this process, exponent 1.2"), "{answer}");
    assert!(value("hits in this process, exponent 0.6") < rate / 2.0, "{answer}");
}

#[tokio::test]
#[ignore = "slow"]
async fn history_measures_every_target() {
    let args = ["--json", "history", "--rounds=1", "--writes=1", "--documents=50"];
    let report = run(&args, &[]).await.json();
    let figures = report["figures"].as_array().unwrap();
    assert_eq!(figures.iter().filter(|figure| figure["target"].is_string()).count(), 6, "{report}");
    assert!(figures.iter().all(|figure| figure["unit"] == "%" || figure["value"].as_f64() > Some(0.0)), "{report}");
}

#[tokio::test]
#[ignore = "slow"]
async fn sockets_measures_every_target() {
    let args = ["--json", "sockets", "--idle=20", "--subscribers=3", "--changes=2", "--documents=100"];
    let report = run(&args, &[]).await.json();
    let figures = report["figures"].as_array().unwrap();
    assert_eq!(figures.iter().filter(|figure| figure["target"].is_string()).count(), 6, "{report}");
}

#[tokio::test]
#[ignore = "slow"]
async fn queues_compares_both_lengths() {
    let report = run(&["--json", "queues", "--tasks=200", "--claims=3"], &[]).await.json();
    let figures = &report["figures"];
    assert!(figures[0]["samples"] == 3 && figures[1]["samples"] == 3 && figures[2]["target"] == "≤ 2", "{report}");
}

#[tokio::test]
#[ignore = "needs `etcd` and `nginx`"]
async fn sustained_measures_every_target() {
    let program = env!("CARGO_BIN_EXE_folkmoot-bench");
    let report =
        run(&["--json", "sustained", "--seconds=1", "--documents=200", "--program", program], &[]).await.json();
    assert!(program.ends_with(&format!("/{}/folkmoot-bench", report["profile"].as_str().unwrap())), "{report}");
    assert_eq!(report["embedded_profile"], report["profile"]);
    let figures = report["figures"].as_array().unwrap();
    assert_eq!(figures.iter().filter(|figure| figure["target"].is_string()).count(), 7, "{report}");
    // In so short a run, the counters of a receiver may not move.
    let (costs, others): (Vec<_>, Vec<_>) =
        figures.iter().partition(|figure| figure["name"].as_str().unwrap().contains("of a receiver"));
    assert!(costs.len() == 3 && costs.iter().all(|figure| figure["value"].as_f64() >= Some(0.0)), "{report}");
    assert!(others.iter().all(|figure| figure["value"].as_f64() > Some(0.0)), "{report}");
}

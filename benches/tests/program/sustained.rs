//! The tiny form of `sustained`.

use crate::harness::run;

#[tokio::test]
#[ignore = "needs `etcd`"]
async fn sustained_measures_every_target() {
    let program = env!("CARGO_BIN_EXE_folkmoot-bench");
    let args = ["--json", "sustained", "--seconds=0.1", "--rounds=2", "--documents=200", "--program", program];
    let report = run(&args, &[]).await.json();
    assert!(program.ends_with(&format!("/{}/folkmoot-bench", report["profile"].as_str().unwrap())), "{report}");
    let figures = report["figures"].as_array().unwrap();
    // Two rates and the 99th percentile beside those of etcd, the memory, the hold of the lock, the start, and four
    // backlogs.
    assert_eq!(figures.iter().filter(|figure| figure["target"].is_string()).count(), 10, "{report}");
    for figure in figures {
        let is_backlog = figure["name"].as_str().unwrap().starts_with("backlog of");
        assert!(figure["value"].as_f64().is_some_and(|value| value > 0.0 || is_backlog), "{figure}");
    }
}

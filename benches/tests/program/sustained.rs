//! The tiny form of `sustained`.

use crate::harness::run;

#[tokio::test]
#[ignore = "needs `etcd`"]
async fn sustained_measures_every_target() {
    let program = env!("CARGO_BIN_EXE_folkmoot-bench");
    let report =
        run(&["--json", "sustained", "--seconds=1", "--documents=200", "--program", program], &[]).await.json();
    assert!(program.ends_with(&format!("/{}/folkmoot-bench", report["profile"].as_str().unwrap())), "{report}");
    let figures = report["figures"].as_array().unwrap();
    // The rate and the 99th percentile beside those of etcd, the memory, and the hold of the lock.
    assert_eq!(figures.iter().filter(|figure| figure["target"].is_string()).count(), 4, "{report}");
    assert!(figures.iter().all(|figure| figure["value"].as_f64() > Some(0.0)), "{report}");
}

//! The log as JSON lines.

use serde_json::Value;

use crate::harness::Cluster;

fn records(stderr: &str) -> Vec<Value> {
    stderr.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}"))).collect()
}

#[tokio::test]
async fn each_line_of_a_json_log_is_json_also_if_the_start_fails() {
    let mut cluster = Cluster::empty().await;
    let index = cluster.launch(cluster.next("memory").with("--log-format=json")).await;
    cluster[index].logs("this node is a member").await;
    cluster[index].stop().await;
    assert!(records(&cluster[index].stderr()).iter().any(|record| record["level"] == "INFO"));

    let file = cluster.dir().join("node.toml");
    std::fs::write(&file, "no_such_key = 1\nlog_format = \"json\"\n").unwrap();
    let in_file = format!("--config={}", file.display());
    let json = "--log-format=json";
    for (flags, cause) in [
        (&[in_file.as_str()][..], "no_such_key"),
        (&["--no-such-flag", json], "--no-such-flag"),
        (&["--restore=/no/such/checkpoint", json], "/no/such/checkpoint"),
    ] {
        let ended = flags.iter().fold(cluster.next("memory"), |launch, flag| launch.with(*flag)).refused().await;
        let last = records(&ended.stderr).pop().unwrap();
        assert!(last["level"] == "ERROR" && last["message"].as_str().unwrap().contains(cause), "{ended:?}");
    }
}

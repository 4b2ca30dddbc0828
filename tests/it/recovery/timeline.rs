//! After the loss of a host, the audit tells what has failed and what has moved, and a failover is no disaster.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, Node, until};

const LIMIT: Duration = Duration::from_secs(60);

async fn run(node: &Node, line: &str) -> String {
    node.cli(&line.split(' ').collect::<Vec<_>>()).await.ok().to_owned()
}

/// Waits until the command prints all these texts.
async fn tells(node: &Node, line: &str, texts: &[&str]) -> String {
    until(&format!("{texts:?}"), LIMIT, async || {
        let printed = run(node, line).await;
        if texts.iter().all(|text| printed.contains(text)) { Ok(printed) } else { Err(printed) }
    })
    .await
}

#[tokio::test]
#[ignore = "slow: waits for the alerts"]
async fn one_command_tells_which_host_was_lost_and_where_its_vm_went() {
    let mut cluster = Cluster::voting(3).await;
    run(&cluster[0], "vm create web --cpus 1 --memory-mb 1").await;
    cluster.agree().await;
    run(&cluster[2], "vm run web --worker node-2 --lease 3s").await;
    cluster.agree().await;
    cluster[2].kill();
    let killed = jiff::Timestamp::now().as_millisecond();
    run(&cluster[1], "vm run web --worker node-1 --lease 10m --wait 30s").await;

    let story = ["node-2 is unreachable, after", "VM web moved from node-2 to node-1", "vm_unconfirmed (warning)"];
    tells(&cluster[0], "timeline --host node-2", &story).await;
    let of_other = run(&cluster[0], "timeline --host node-1").await;
    assert!(of_other.contains(story[1]) && !of_other.contains(story[0]), "{of_other}");
    let vm = cluster[0].http.get("/v1/vms/web").await.ok();
    assert_eq!((&vm["condition"], &vm["split"]), (&json!("running"), &json!(false)));
    let silent_since = vm["unconfirmed"]["node-2"].as_i64().unwrap();
    assert!((killed - 10_000..killed + 2_000).contains(&silent_since), "{vm}, killed at {killed}");
    assert!(run(&cluster[0], "vm ls").await.contains("node-2 has not confirmed the stop (silent since 2"));
    for path in ["/v1/alerts", "/v1/conflicts"] {
        let answer = cluster[0].http.get(path).await.ok();
        let listed = [&answer["alerts"], &answer["items"]].into_iter().filter_map(Value::as_array).flatten();
        let severities = Vec::from_iter(listed.map(|it| it["severity"].as_str().unwrap()));
        assert!(!severities.is_empty() && !severities.contains(&"critical"), "{answer}");
    }

    // The host is alive again, and still says that it runs the VM.
    cluster.restart(2).await;
    let story = ["node-2 is back", "vm_unconfirmed ended for web", "vm_split (critical)"];
    tells(&cluster[0], "timeline --host node-2", &story).await;
    run(&cluster[0], "timeline verify").await;
}

#[tokio::test]
async fn a_new_voter_is_in_the_timeline() {
    let mut cluster = Cluster::start(1).await;
    cluster[0].http.get("/v1/alerts").await.ok();
    for _ in 0..2 {
        cluster.add("sled").await;
    }
    tells(&cluster[0], "timeline --host node-0", &["node-0 joined"]).await;
    tells(&cluster[0], "timeline --host node-2", &["node-2 joined", "began to vote"]).await;
}

#[tokio::test]
async fn a_new_schema_is_in_the_timeline() {
    let cluster = Cluster::start(1).await;
    cluster[0].http.ask("PUT", "/v1/schemas/apps", &[], json!({ "fields": {} })).await.ok();
    for line in ["timeline", "timeline --kind policy_changed"] {
        tells(&cluster[0], line, &["node-0 (user ", ") changed the schema of apps"]).await;
    }
    run(&cluster[0], "timeline verify").await;
}

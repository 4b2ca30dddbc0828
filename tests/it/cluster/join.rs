//! Nodes join a cluster. Every node has the writes of all others.

use serde_json::{Value, json};

use crate::harness::{Cluster, JOIN_TIMEOUT, free_port, run, until};

#[tokio::test]
async fn the_ready_line_is_exactly_the_documented_one() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let ready = &node.ready;
    assert_eq!(ready.event, "ready");
    let text = |text: &str| Value::from(text).to_string();
    let expected = format!(
        r#"{{"event":"ready","node":{},"replica":{},"api":{},"listen":[{}]}}"#,
        text(&ready.node),
        text(&ready.replica),
        text(&ready.api),
        text(&ready.listen[0]),
    );
    assert_eq!(node.ready_line, expected);
    assert!(ready.api.starts_with("http://127.0.0.1:") && !ready.api.ends_with(":0"), "{expected}");
    assert!(ready.listen[0].ends_with(&format!("/p2p/{}", ready.node)), "{expected}");
    let cluster = node.http.cluster().await;
    assert_eq!((&cluster["node"], &cluster["replica"]), (&json!(ready.node), &json!(ready.replica)));
}

#[tokio::test]
async fn every_node_reads_the_writes_of_all_nodes() {
    let cluster = Cluster::start(3).await;
    for (index, node) in cluster.nodes.iter().enumerate() {
        node.http
            .put(&format!("machines/vm-{index}"), json!({ "power_state": "running", "memory_mib": index }))
            .await
            .ok();
        node.http.incr("fleet/totals", "requests", 10 + index as i64).await.ok();
        node.http.ops("fleet/totals", json!([{ "field": "labels", "add": format!("l{index}") }])).await.ok();
    }
    cluster.agree().await;
    for node in &cluster.nodes {
        for index in 0..3 {
            let fields = node.http.fields(&format!("machines/vm-{index}")).await;
            assert_eq!(fields, json!({ "power_state": "running", "memory_mib": index }));
        }
        let totals = node.http.fields("fleet/totals").await;
        assert_eq!(totals, json!({ "requests": 33, "labels": ["l0", "l1", "l2"] }));
    }
    for node in &cluster.nodes {
        let view = node.http.cluster().await;
        let members = view["members"].as_array().unwrap();
        let names: Vec<&str> = members.iter().map(|member| member["name"].as_str().unwrap()).collect();
        assert_eq!(names.len(), 3);
        assert!((0..3).all(|index| names.contains(&format!("node-{index}").as_str())), "{names:?}");
        let itself: Vec<&Value> = members.iter().filter(|member| member["self"] == true).collect();
        assert!(itself.len() == 1 && itself[0]["node"] == node.id(), "{members:?}");
        // On a busy host, a member can seem lost for a moment.
        let is_whole = |view: &Value| view["partitioned"] == false && view["unreachable"] == json!([]);
        node.http.shows("/v1/cluster", |view| is_whole(view) && view["alerts"] == json!([])).await;
    }
}

#[tokio::test]
async fn a_late_joiner_gets_all_documents_except_deleted_ones() {
    let mut cluster = Cluster::start_on(&["sled", "redb"]).await;
    for chunk in 0..5 {
        let put =
            |n| json!({ "op": "put", "collection": "machines", "id": format!("vm-{n:04}"), "fields": { "n": n } });
        let writes: Vec<Value> = (chunk * 200..chunk * 200 + 200).map(put).collect();
        cluster[chunk % 2].http.ask("POST", "/v1/batch", &[], json!({ "writes": writes })).await.ok();
    }
    cluster.agree().await;
    for n in (0..1_000).step_by(50) {
        cluster[0].http.delete(&format!("machines/vm-{n:04}")).await.ok();
    }
    let late = cluster.add("sled").await;
    cluster.all_joined().await;
    cluster.agree().await;
    let there = cluster[late].http.list("machines").await;
    let expected: Vec<(String, Value)> = (0..1_000).filter(|n| n % 50 != 0).map(document).collect();
    assert_eq!(there, expected);
    cluster[late].http.get("/v1/docs/machines/vm-0050").await.refused(404, "not-found");
    assert_eq!(cluster[late].http.get("/readyz").await.status, 200);
}

fn document(n: usize) -> (String, Value) {
    (format!("vm-{n:04}"), json!({ "n": n }))
}

#[tokio::test]
async fn the_cluster_keeps_its_data_when_all_nodes_restart() {
    let mut cluster = Cluster::start_on(&["sled", "redb", "sled"]).await;
    for n in 0..30 {
        cluster[n % 3].http.put(&format!("machines/vm-{n:04}"), json!({ "n": n })).await.ok();
        cluster[n % 3].http.incr("fleet/totals", "requests", 1).await.ok();
    }
    cluster.agree().await;
    for node in &mut cluster.nodes {
        node.stop().await;
    }
    for index in [2, 0, 1] {
        cluster.restart(index).await;
    }
    cluster.all_joined().await;
    cluster[1].http.incr("fleet/totals", "requests", 1).await.ok();
    cluster.agree().await;
    for node in &cluster.nodes {
        assert_eq!(node.http.list("machines").await, (0..30).map(document).collect::<Vec<_>>());
        assert_eq!(node.http.fields("fleet/totals").await, json!({ "requests": 31 }));
        assert_eq!(node.http.cluster().await["members"].as_array().unwrap().len(), 3);
    }
}

#[tokio::test]
async fn different_stores_form_one_cluster_and_a_restarted_memory_node_catches_up() {
    let mut cluster = Cluster::start_on(&["redb", "sled", "memory"]).await;
    for n in 0..30 {
        cluster[n % 3].http.put(&format!("machines/vm-{n:04}"), json!({ "n": n })).await.ok();
    }
    cluster.agree().await;
    cluster[2].stop().await;
    cluster[0].http.delete("machines/vm-0007").await.ok();
    cluster.restart(2).await;
    cluster.all_joined().await;
    cluster.agree().await;
    cluster[2].http.put("machines/vm-0100", json!({ "n": 100 })).await.ok();
    cluster.agree().await;
    let expected: Vec<(String, Value)> = (0..30).filter(|n| *n != 7).chain([100]).map(document).collect();
    for node in &cluster.nodes {
        assert_eq!(node.http.list("machines").await, expected);
    }
}

#[tokio::test]
async fn a_node_whose_join_address_is_wrong_says_that_it_has_no_cluster() {
    let mut cluster = Cluster::empty().await;
    let wrong = format!("/dns4/localhost/tcp/{}", free_port());
    let launch = cluster.next("memory").joining(&wrong);
    let alone = cluster.launch(launch).await;
    let api = cluster[alone].ready.api.clone();
    let answer = until("the reason", JOIN_TIMEOUT, async || {
        let answer = run(&["status", "--api", &api], JOIN_TIMEOUT).await.ok().to_owned();
        if answer.contains("cannot join at") { Ok(answer) } else { Err(answer) }
    })
    .await;
    assert!(answer.contains("NO CLUSTER") && !answer.contains("reaches all"), "{answer}");
    assert!(answer.contains(&wrong) && answer.contains("refused"), "{answer}");
    let log = cluster[alone].stderr();
    assert!(log.lines().any(|line| line.contains("WARN") && line.contains("could not connect")), "{log}");

    let node = &cluster[alone];
    let refuses = async |line: &[&str]| {
        let refused = node.cli(line).await;
        assert!(refused.failed(1).contains("has not received the data of its cluster"), "{line:?}");
    };
    let lines: [&[&str]; 12] = [
        &["get", "jobs/a"],
        &["put", "jobs/a", "{}"],
        &["ls"],
        &["ls", "jobs"],
        &["ls", "jobs", "--count-by", "owner"],
        &["export"],
        &["schema", "rm", "jobs"],
        &["vm", "ls"],
        &["task", "ls"],
        &["worker", "ls"],
        &["token", "ls"],
        &["token", "rm", "ci"],
    ];
    futures::future::join_all(lines.map(refuses)).await;
}

#[tokio::test]
async fn a_new_node_cannot_overrule_a_document_that_it_has_not_received() {
    let mut cluster = Cluster::start(1).await;
    cluster[0].http.put("config/main", json!({ "db": "production" })).await.ok();
    let address = cluster[0].ready.listen[0].clone();
    cluster[0].kill();
    let new = cluster.launch(cluster.next("sled").joining(&address)).await;
    let http = cluster[new].http.clone();
    let create = async |query: &str| {
        http.ask("PUT", &format!("/v1/docs/config/main{query}"), &[("if-none-match", "*")], json!({ "db": "default" }))
            .await
    };
    http.get("/v1/docs/config/main?wait_ms=0").await.refused(503, "not-ready");
    create("?wait_ms=0").await.refused(503, "not-ready");

    // A request that waits is judged by the data that arrives meanwhile.
    let (created, ()) = tokio::join!(create("?wait_ms=30000"), cluster.restart(0));
    created.refused(412, "precondition-failed");
    assert_eq!(http.fields("config/main").await, json!({ "db": "production" }));
}

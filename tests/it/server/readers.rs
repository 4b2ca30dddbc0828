//! What the role `read` sees, with and without a limit to collections.

use serde_json::{Value, json};

use crate::harness::files::write_private;
use crate::harness::{Cluster, Ended, LIMIT, Launch, Node, eventually, free_port, run_with_input};

const DENIED: i32 = 6;
const OF_THE_CLUSTER: [&str; 11] = [
    "status",
    "alerts",
    "members ls --voters",
    "members ls",
    "members peers",
    "members replica ls",
    "top --json",
    "partition ls",
    "checkpoint ls",
    "timeline",
    "ls",
];

/// A node with a cluster key and a webhook. All its data is called `hidden`, except the document `open/visible`.
async fn filled() -> Cluster {
    let mut cluster = Cluster::empty().await;
    let alerts = cluster.dir().join("alerts.toml");
    let closed = format!("127.0.0.1:{}", free_port());
    write_private(&alerts, format!("webhook = 'http://{closed}/hook-secret'\nwebhook_authorization = 'hook-secret'"));
    let launch = Launch { listen: "/ip4/0.0.0.0/tcp/0".to_owned(), ..cluster.next("sled") };
    cluster.launch(launch.with(format!("--alerts-file={}", alerts.display()))).await;
    let http = &cluster[0].http;
    for name in ["open/visible", "hidden/hidden"] {
        http.put(name, json!({ "name": name })).await.ok();
    }
    http.post("/v1/vms/hidden", json!({ "cpus": 1, "memory_mb": 64 })).await.ok();
    http.post("/v1/tasks/hidden", json!({ "queue": "hidden" })).await.ok();
    http.post("/v1/locks/hidden", json!({ "holder": "hidden", "lease_ms": 600_000 })).await.ok();
    http.ask("PUT", "/v1/workers/hidden", &[], json!({})).await.ok();
    http.post("/v1/workers/hidden/metrics", json!({ "metrics": { "hidden": 1 } })).await.ok();
    http.ask("PUT", "/v1/services/hidden", &[], json!({ "check": { "tcp": closed } })).await.ok();
    http.put("policies/hidden", json!({ "definition": { "rules": [{ "name": "all", "resolver": "max" }] } }))
        .await
        .ok();
    http.post("/v1/checkpoints", json!({})).await.ok();
    let metrics = async || String::from_utf8(http.get("/metrics").await.body).unwrap();
    eventually("a metric of the service", metrics, |text| text.contains("hidden")).await;
    cluster
}

async fn cli(token: &Value, line: &str) -> Ended {
    let connect = [("FOLKMOOT_CONNECT", token["connect"].as_str().unwrap())];
    run_with_input(&line.split(' ').collect::<Vec<_>>(), &connect, "", LIMIT).await
}

/// Calls each `GET` of the API for each of these documents. Returns the paths with their successful answers.
async fn read_all(node: &Node, token: &Value, documents: &[(&str, &str)]) -> Vec<(String, String)> {
    let authorization = format!("Bearer {}", token["secret"].as_str().unwrap());
    let description = node.http.get("/openapi.json").await.ok();
    let routes = description["paths"].as_object().unwrap().iter();
    // A watch does not end, and the description has no data.
    let routes =
        routes.filter(|(route, it)| it["get"].is_object() && !["/v1/watch", "/openapi.json"].contains(&route.as_str()));
    let mut answers = Vec::new();
    for (route, _) in routes {
        for &(collection, id) in documents {
            let fill = |segment| match segment {
                "{collection}" => collection,
                _ if str::starts_with(segment, '{') => id,
                _ => segment,
            };
            let path = route.split('/').map(fill).collect::<Vec<_>>().join("/");
            for path in [format!("{path}?from=-1h"), format!("{path}?from=-1h&documents={collection}"), path] {
                let answer = node.http.ask("GET", &path, &[("authorization", &authorization)], Value::Null).await;
                answers.extend((answer.status == 200).then(|| (path, String::from_utf8_lossy(&answer.body).into())));
            }
        }
    }
    answers
}

fn paths_with<'a>(answers: &'a [(String, String)], text: &str) -> Vec<&'a str> {
    answers.iter().filter(|(_, answer)| answer.contains(text)).map(|(path, _)| path.as_str()).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reader_sees_the_state_of_the_cluster_and_no_secret() {
    let cluster = filled().await;
    let node = &cluster[0];
    let admin = node.http.post("/v1/tokens", json!({ "name": "admin", "role": "admin" })).await.ok();
    let reader = node.http.post("/v1/tokens", json!({ "name": "reader", "role": "read" })).await.ok();
    for line in OF_THE_CLUSTER {
        cli(&reader, line).await.ok();
    }
    for line in ["invite", "keys show", "keys rotate", "token ls", "ls tokens", "checkpoint create", "put open/a {}"] {
        assert!(cli(&reader, line).await.failed(DENIED).contains("needs the role"), "{line}");
    }

    let documents = [("tokens", admin["id"].as_str().unwrap()), ("hidden", "hidden")];
    let of_admin = read_all(node, &admin, &documents).await;
    let of_reader = read_all(node, &reader, &documents).await;
    let join = node.cli(&["invite"]).await;
    let secret = admin["secret"].as_str().unwrap();
    for text in [&join.ok()[30..60], &blake3::hash(secret.as_bytes()).to_string()] {
        assert!(!paths_with(&of_admin, text).is_empty(), "the search does not find {text}");
        assert_eq!(paths_with(&of_reader, text), [""; 0]);
    }
    for text in [secret, "hook-secret"] {
        assert_eq!(paths_with(&of_reader, text), [""; 0]);
    }
    assert!(paths_with(&of_reader, "hidden").contains(&"/metrics"));
}

#[tokio::test]
async fn a_limited_token_learns_no_name_outside_its_collections() {
    let cluster = filled().await;
    let request = json!({ "name": "limited", "role": "write", "collections": ["open"] });
    let token = cluster[0].http.post("/v1/tokens", request).await.ok();
    for line in OF_THE_CLUSTER {
        assert!(cli(&token, line).await.failed(DENIED).contains("is limited to some collections"), "{line}");
    }
    let answers = read_all(&cluster[0], &token, &[("hidden", "hidden"), ("open", "visible")]).await;
    assert!(paths_with(&answers, "open/visible").contains(&"/v1/docs/open"));
    assert_eq!(paths_with(&answers, "folkmoot_quorum"), [""; 0], "the metrics count hidden documents too");
    assert_eq!(paths_with(&answers, "hidden"), [""; 0]);
}

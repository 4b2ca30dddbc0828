//! `/mcp` has the same tokens, roles, scopes and checks as the other operations.

use serde_json::{Value, json};

use super::agent::{call, entity, failed, post, request, succeeded};
use crate::harness::Cluster;

#[tokio::test]
async fn a_tool_does_only_what_its_token_allows() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let issue = async |token: Value| {
        format!("Bearer {}", http.post("/v1/tokens", token).await.ok()["secret"].as_str().unwrap())
    };
    let ask = async |token: &str, tool: &str, arguments: Value| {
        post(http, &[("authorization", token)], request(tool, arguments)).await
    };
    call(http, "write_document", json!({ "document": "secrets/a", "set": { "key": "hidden" } })).await;
    let create = json!({ "entities": [entity("ada", &[])] });

    let reader = issue(json!({ "name": "reader", "role": "read" })).await;
    assert!(failed(ask(&reader, "create_entities", create.clone()).await.ok()).contains("needs the role `write`"));
    assert_eq!(succeeded(ask(&reader, "read_graph", json!({})).await.ok())["entities"], json!([]));
    assert!(failed(ask(&reader, "find_documents", json!({ "collection": "tokens" })).await.ok()).contains("system"));

    let writer = issue(json!({ "name": "writer", "role": "write", "collections": ["memory"] })).await;
    succeeded(ask(&writer, "create_entities", create).await.ok());
    for (tool, arguments) in [
        ("read_document", json!({ "document": "secrets/a" })),
        ("write_document", json!({ "document": "secrets/a", "delete": true })),
        ("find_documents", json!({ "collection": "secrets" })),
        ("find_documents", json!({ "collection": "secrets", "near": [1] })),
        ("watch_documents", json!({ "prefix": "secrets/" })),
        ("read_history", json!({ "document": "secrets/a" })),
        ("create_task", json!({ "queue": "q", "payload": 1 })),
        ("acquire_lock", json!({ "name": "../docs/secrets/a?", "holder": "eve" })),
        ("read_messages", json!({ "name": "ada" })),
        ("search_knowledge", json!({})),
        ("add_knowledge", json!({ "type": "fact", "content": "a" })),
        ("claim_task", json!({ "queue": "q", "worker": "eve" })),
        ("pause_queue", json!({ "queue": "q", "paused": true })),
        ("cancel_tasks", json!({ "queue": "q", "prefix": "" })),
        ("report_progress", json!({ "id": "t", "token": 1, "progress": 1 })),
        ("complete_task", json!({ "id": "t", "token": 1 })),
        ("release_lock", json!({ "name": "l", "token": 1 })),
        ("send_message", json!({ "from": "eve", "to": "ada", "body": 1 })),
    ] {
        let message = failed(ask(&writer, tool, arguments).await.ok());
        assert!(message.contains("has no access"), "{tool}: {message}");
    }
    let resource = json!({ "uri": "folkmoot://docs/secrets/a" });
    let resource = json!({ "jsonrpc": "2.0", "id": 1, "method": "resources/read", "params": resource });
    let refusal = post(http, &[("authorization", &writer)], resource).await.json();
    assert!(refusal["error"].to_string().contains("has no access"), "{refusal}");

    // This tool makes two requests, but the call counts once.
    let slow = issue(json!({ "name": "slow", "role": "read", "rate": 1 })).await;
    succeeded(ask(&slow, "read_graph", json!({})).await.ok());
    let burst = futures::future::join_all((0..5).map(|_| ask(&slow, "read_graph", json!({})))).await;
    assert!(burst.iter().any(|reply| reply.status == 429));

    let read = || request("read_graph", json!({}));
    post(http, &[("host", "evil.example")], read()).await.refused(403, "foreign-host");
    let rebound = [("host", "localhost.evil.example"), ("origin", "http://localhost.evil.example")];
    post(http, &rebound, read()).await.refused(403, "foreign-host");
    for origin in ["https://evil.example", "http://127.0.0.1:1", "null"] {
        post(http, &[("origin", origin)], read()).await.refused(403, "foreign-origin");
    }
    post(http, &[("x-forwarded-for", "203.0.113.7")], read()).await.refused(401, "no-token");
    assert!(!cluster[0].stderr().contains("rmcp"), "requests do not fill the log");
}

#[tokio::test]
async fn not_even_an_admin_can_change_a_system_collection_with_a_tool() {
    let cluster = Cluster::start(1).await;
    let entities = json!({ "entities": [{ "name": "ada", "entityType": "person", "observations": [] }] });
    for (path, tool, arguments) in [
        ("/mcp", "write_document", json!({ "document": "tokens/mine", "set": { "role": "admin" } })),
        ("/mcp", "write_document", json!({ "document": "members/a", "set": { "role": "admin" } })),
        ("/mcp", "acquire_lock", json!({ "name": "members/cluster-key", "holder": "ada" })),
        ("/mcp", "release_lock", json!({ "name": "members/cluster-key", "token": 1 })),
        ("/mcp?memory=tokens", "create_entities", entities),
    ] {
        let accept = [("accept", "application/json, text/event-stream")];
        let answer = cluster[0].http.ask("POST", path, &accept, request(tool, arguments)).await.ok();
        assert!(failed(answer).contains("cannot change the system collection"), "{tool}");
    }
}

#[tokio::test]
async fn a_tool_cannot_resolve_a_conflict_in_a_system_collection() {
    let cluster = Cluster::start(2).await;
    cluster[0].http.put("invalidations/a", json!({ "id": "a" })).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    for node in 0..2 {
        cluster[node].http.put("invalidations/a", json!({ "id": "a", "note": node.to_string() })).await.ok();
    }
    cluster.heal().await;
    let http = &cluster[0].http;
    http.shows("/v1/conflicts", |page| page["items"][0]["document"] == "invalidations/a").await;
    let id = http.get("/v1/conflicts").await.ok()["items"][0]["id"].clone();
    let resolve = request("resolve_conflict", json!({ "id": id, "value": "new" }));
    assert!(failed(post(http, &[], resolve).await.ok()).contains("cannot change the system collection"));
    assert_ne!(http.fields("invalidations/a").await["note"], "new");
}

#[tokio::test]
async fn a_lock_does_not_stay_with_a_client_that_has_disconnected() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let acquire = |holder: &str| json!({ "name": "l", "holder": holder, "wait_seconds": 10 });
    let grant = call(http, "acquire_lock", acquire("ada")).await;
    let gone = http.begin("/mcp", request("acquire_lock", acquire("gone")));
    http.shows("/v1/locks/l", |lock| lock["waiting"] == json!(["gone"])).await;
    gone.disconnect();
    call(http, "release_lock", json!({ "name": "l", "token": grant["token"] })).await;
    call(http, "acquire_lock", acquire("bob")).await;
}

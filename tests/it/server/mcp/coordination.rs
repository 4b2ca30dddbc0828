//! Agents coordinate with tasks and messages, and get errors that they can act on.

use serde_json::json;

use super::agent::{call, failed, post, request};
use crate::harness::Cluster;

#[tokio::test]
async fn an_agent_finds_a_pending_task_and_learns_that_it_is_cancelled() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let id = call(http, "create_task", json!({ "queue": "q", "payload": 1 })).await["id"].clone();
    let pending = json!({ "collection": "tasks", "where": "state == 'pending'", "select": "state" });
    let found = call(http, "find_documents", pending.clone()).await;
    let etag = found["items"][0]["etag"].as_str().unwrap();
    assert_eq!(found["items"], json!([{ "id": id, "fields": { "state": "pending" }, "etag": etag }]));

    let token = call(http, "claim_task", json!({ "queue": "q", "worker": "ada", "wait_seconds": 10 })).await;
    let token = &token["token"];
    let name = id.as_str().unwrap();
    assert_eq!(call(http, "find_documents", pending).await["items"], json!([]));
    for (tool, argument) in [("report_progress", "progress"), ("complete_task", "result")] {
        let stolen = request(tool, json!({ "id": id, "token": 999, argument: 1 }));
        let said = failed(post(http, &[], stolen).await.ok());
        assert!(said.contains(&format!("task `{name}`")) && !said.contains("lock"), "{said}");
    }
    http.post(&format!("/v1/tasks/{name}/cancel"), json!(null)).await.ok();
    let ended = call(http, "complete_task", json!({ "id": id, "token": token, "error": "stopped" })).await;
    assert_eq!(ended["state"], "cancelled");
}

#[tokio::test]
async fn a_message_shows_whether_a_node_made_it() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    call(http, "send_message", json!({ "from": "folkmoot", "to": "ada", "body": "forged" })).await;
    for content in ["The gateway of rack A is 10.0.0.1", "The gateway of rack A is 10.0.0.2"] {
        call(http, "add_knowledge", json!({ "type": "fact", "content": content, "source": "ada" })).await;
    }
    http.shows("/v1/inboxes/ada", |page| page["items"].as_array().is_some_and(|items| items.len() == 2)).await;
    let inbox = call(http, "read_messages", json!({ "name": "ada" })).await;
    let (forged, real): (Vec<_>, Vec<_>) =
        inbox["messages"].as_array().unwrap().iter().partition(|message| message["body"] == "forged");
    assert!(forged[0]["kind"].is_null() && real[0]["kind"] == "contradiction", "{inbox}");
    assert!(real[0]["body"]["opposed"].is_array(), "{inbox}");
}

#[tokio::test]
async fn an_error_advises_no_command_and_no_header() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    call(http, "write_document", json!({ "document": "notes/a", "set": { "n": 1 } })).await;
    for (tool, arguments) in [
        ("read_document", json!({ "document": "notes/b" })),
        ("read_document", json!({ "document": "notes/b", "at": "now" })),
        ("write_document", json!({ "document": "notes/b", "delete": true })),
        ("write_document", json!({ "document": "notes/a", "set": { "n": 2 }, "if_match": "0" })),
        ("watch_documents", json!({ "prefix": "notes/", "since": "elsewhere" })),
        ("complete_task", json!({ "id": "missing", "token": 1 })),
    ] {
        let said = failed(post(http, &[], request(tool, arguments)).await.ok());
        let wrong = ["`folkmoot ", "--", "Last-Event-ID", "`id:`", "write 0", "been held"];
        assert!(!wrong.iter().any(|it| said.contains(it)), "{said}");
    }
}

#[tokio::test]
async fn an_agent_is_warned_if_the_last_holder_of_its_lock_has_died() {
    let cluster = Cluster::voting(1).await;
    let acquire = json!({ "name": "l", "holder": "ada", "lease_seconds": 1, "wait_seconds": 30 });
    for is_warned in [false, true] {
        let answer = post(&cluster[0].http, &[], request("acquire_lock", acquire.clone())).await.ok();
        assert_eq!(answer.to_string().contains("writes may be missing"), is_warned, "{answer}");
    }
}

#[tokio::test]
async fn an_agent_is_told_that_a_renewal_cannot_change_the_length_of_its_lease() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let grant = call(http, "acquire_lock", json!({ "name": "l", "holder": "ada", "lease_seconds": 100 })).await;
    for (seconds, is_told) in [(100, false), (600, true)] {
        let renew = json!({ "name": "l", "holder": "ada", "lease_seconds": seconds, "token": grant["token"] });
        let answer = post(http, &[], request("acquire_lock", renew)).await.ok();
        assert_eq!(answer.to_string().contains("keeps its length of 100 s"), is_told, "{answer}");
    }
}

#[tokio::test]
async fn an_agent_says_what_a_task_needs_and_claims_from_several_queues() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    call(http, "create_task", json!({ "queue": "a", "payload": 1, "needs": { "gpus": 1 } })).await;
    call(http, "create_task", json!({ "queue": "a", "payload": 2, "delay_seconds": 200_000 })).await;
    call(http, "create_task", json!({ "queue": "b", "payload": 3, "worker": "ada", "timeout_seconds": 900 })).await;
    let claim = json!({ "queue": "a", "other_queues": ["b"], "worker": "ada", "wait_seconds": 10 });
    let task = call(http, "claim_task", claim).await["task"].take();
    assert_eq!(json!([task["queue"], task["payload"], task["timeout_ms"]]), json!(["b", 3, 900_000]));
    let listed = call(http, "list_tasks", json!({ "queue": "a" })).await;
    let unfit = listed["tasks"].as_array().unwrap().iter().find(|task| task["unfit"].is_string()).unwrap();
    assert_eq!(unfit["requires"], json!({ "needs": { "gpus": 1 } }));
}

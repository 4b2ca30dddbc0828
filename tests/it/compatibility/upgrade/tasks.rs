//! Tasks go on through an upgrade, also those that have a user's own fields under names that this version reserves.

use serde_json::{Value, json};

use super::{restart_with, upgraded_beside_previous};
use crate::harness::{Http, program_path};

fn own_fields() -> Value {
    json!({ "queue": "q", "backoff_ms": 0, "attempts": 3, "offline": true, "round": 2, "attempt_id": "mine" })
}

async fn task(http: &Http, id: &str) -> Value {
    http.get(&format!("/v1/tasks/{id}")).await.ok()
}

async fn claim(http: &Http, id: &str) -> Value {
    let request = json!({ "worker": "w", "lease_ms": 600_000 });
    http.post(&format!("/v1/tasks/{id}/claim"), request).await.ok()["token"].take()
}

async fn complete(http: &Http, id: &str, token: Value) {
    let done = http.post(&format!("/v1/tasks/{id}/complete"), json!({ "token": token, "result": 7 })).await.ok();
    assert_eq!((&done["state"], &done["result"]), (&json!("done"), &json!(7)), "{id}");
}

async fn fail_for_good(http: &Http, id: &str) {
    let report = json!({ "token": claim(http, id).await, "error": "no disk", "retry": false });
    http.post(&format!("/v1/tasks/{id}/fail"), report).await.ok();
}

/// `prefix` is in front of the names that an attempt takes over.
async fn assert_has_own_fields(http: &Http, id: &str, prefix: &str) {
    let fields = http.fields(&format!("tasks/{id}")).await;
    for name in ["attempts", "round", "attempt_id"] {
        assert_eq!(fields[format!("{prefix}{name}")], own_fields()[name], "{name} of {id}");
    }
    assert_eq!(fields["offline"], true, "{id}");
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn tasks_are_claimed_and_finished_through_both_versions_and_across_the_opening_of_the_gate() {
    let mut cluster = upgraded_beside_previous().await;
    let hosts = [0, 1].map(|host| cluster[host].http.clone());
    let [new, old] = &hosts;
    for id in ["0-0", "0-1", "1-0", "1-1", "held-0", "held-1", "failed", "pending", "deleted", "expired"] {
        old.put(&format!("tasks/{id}"), own_fields()).await.ok();
        old.post(&format!("/v1/tasks/plain-{id}"), json!({ "queue": "q" })).await.ok();
    }
    cluster.agree().await;
    let stored = old.fields("tasks/pending").await;
    assert_eq!(new.fields("tasks/pending").await, stored);
    new.put("tasks/pending", stored).await.ok();
    let shown = task(new, "pending").await;
    assert_eq!(json!([shown["offline"], shown["round"], shown["attempt_id"]]), json!([false, 0, null]));

    old.post("/v1/tasks/by-command", json!({})).await.ok();
    let token = cluster[1].cli(&["task", "claim", "by-command", "--worker", "w"]).await;
    complete(old, "by-command", token.ok().trim().parse().unwrap()).await;

    let mut held = Vec::new();
    for kind in ["", "plain-"] {
        for (from, to) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let id = format!("{kind}{from}-{to}");
            let token = claim(&hosts[from], &id).await;
            cluster.agree().await;
            complete(&hosts[to], &id, token).await;
        }
        for host in [0, 1] {
            let id = format!("{kind}held-{host}");
            held.push((claim(&hosts[host], &id).await, id));
        }
        fail_for_good(new, &format!("{kind}failed")).await;
    }
    cluster.agree().await;
    for http in &hosts {
        assert_has_own_fields(http, "0-0", "").await;
        let plain = http.fields("tasks/plain-0-0").await;
        assert_eq!(json!([plain["attempts"], plain["attempt_id"]]), json!([null, null]));
    }

    let offline = json!({ "queue": "q", "offline": true });
    for name in ["tasks/early", "queues/q"] {
        assert!(new.put(name, offline.clone()).await.refused(422, "does-not-fit").contains("finish the upgrade"));
    }
    let backup = json!({ "documents": [{ "collection": "tasks", "id": "imported", "fields": offline }] });
    new.post("/v1/import", backup).await.ok();
    assert_eq!(task(new, "imported").await["offline"], false);

    restart_with(&mut cluster, 1, program_path()).await;
    for http in &hosts {
        http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
    }
    let http = &cluster[1].http;
    assert_has_own_fields(http, "pending", "").await;
    for (token, id) in held {
        complete(http, &id, token).await;
    }
    for id in ["failed", "plain-failed"] {
        http.post(&format!("/v1/tasks/{id}/retry"), json!({})).await.ok();
        fail_for_good(http, id).await;
        http.post(&format!("/v1/tasks/{id}/retry"), json!({})).await.ok();
    }
    for (id, attempts) in [("pending", 1), ("plain-pending", 1), ("failed", 2), ("plain-failed", 2)] {
        complete(http, id, claim(http, id).await).await;
        let task = task(http, id).await;
        assert_eq!((task["attempts"].as_array().unwrap().len(), &task["offline"]), (attempts, &json!(false)), "{id}");
    }
    for id in ["pending", "failed"] {
        assert_has_own_fields(http, id, "own_").await;
    }

    // The decisions that delete a task must not expect the user's `round` at the voters either.
    http.delete("tasks/deleted").await.ok();
    http.post("/v1/tasks/expired/cancel", json!({})).await.ok();
    http.ask("PATCH", "/v1/queues/q", &[], json!({ "retention_ms": 1_000 })).await.ok();
    http.shows("/v1/docs/tasks?prefix=expired", |page| page["items"] == json!([])).await;
}

//! A cluster at rest, with enough members for quiet links.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, Http, LIMIT, eventually, stays, until};

/// The time to live of a heartbeat. The default is 15 s.
const TTL: Duration = Duration::from_secs(6);

async fn alive(http: &Http) -> Vec<Value> {
    let page = http.get("/v1/workers?active=true").await.ok();
    page["items"].as_array().unwrap().clone()
}

#[tokio::test]
#[ignore = "slow: waits until heartbeats would have expired"]
async fn hosts_workers_agents_and_services_stay_alive_without_a_write() {
    let mut cluster = Cluster::busy().await;
    for _ in 0..7 {
        cluster.launch(cluster.next("sled").with("--host-report=on")).await;
    }
    cluster.all_joined().await;
    let [here, there] = [5, 6].map(|node| cluster[node].http.clone());
    let schema = json!({ "fields": { "heartbeat": { "type": "lww", "ttl_ms": TTL.as_millis() as u64 } } });
    here.ask("PUT", "/v1/schemas/workers", &[], schema).await.ok();
    let check = json!({ "check": { "tcp": format!("127.0.0.1:{}", cluster[0].peer_port()) }, "interval_ms": 1_000 });
    here.ask("PUT", "/v1/services/db", &[], check).await.ok();
    here.ask("PUT", "/v1/workers/registered", &[], json!({})).await.ok();
    here.ask("PUT", "/v1/tasks/build/agents/ada", &[], json!({})).await.ok();
    let beat = async || {
        here.ask("POST", "/v1/workers/registered/heartbeat", &[], json!({})).await.ok();
        here.ask(
            "POST",
            "/v1/queues/empty/claim",
            &[],
            json!({ "worker": "waiting", "lease_ms": 30_000, "wait_ms": 0 }),
        )
        .await
        .ok();
        here.ask("PATCH", "/v1/tasks/build/agents/ada", &[], json!({})).await.ok();
    };
    let all_are_listed = async || {
        beat().await;
        let service = there.get("/v1/services/db").await;
        let is_available = service.status == 200 && service.ok()["available"] == true;
        let listed = alive(&there).await.len();
        if is_available && listed == 9 { Ok(()) } else { Err(format!("{listed} workers")) }
    };
    until("all are listed", LIMIT, &all_are_listed).await;
    there.shows("/v1/docs/workers/node-5", |worker| worker["fields"]["present_at"].is_object()).await;
    // A new start finds the records of the earlier one.
    cluster[5].kill();
    cluster.restart(5).await;
    here.shows("/v1/voters", |voters| voters["quorum"] == true).await;
    until("all are listed again", LIMIT, &all_are_listed).await;
    there.shows("/v1/services/db", |it| it["last_check"]["repeats"] == true).await;
    there.shows("/v1/workers/node-5", |worker| worker["alive"] == true).await;
    // The service is checked within a second, and the host is measured within two.
    tokio::time::sleep(Duration::from_secs(3)).await;
    beat().await;

    let fields = async || {
        let mut fields = Vec::new();
        for name in ["workers/registered", "workers/waiting", "workers/node-5", "services/db", "tasks/build/agents/ada"]
        {
            fields.push(there.get(&format!("/v1/docs/{name}")).await.ok()["fields"].clone());
        }
        fields
    };
    cluster.agree().await;
    let before = fields().await;
    stays(Duration::from_secs(16), async || {
        beat().await;
        assert_eq!(fields().await, before);
    })
    .await;
    let is_fresh = |worker: &Value| worker["metrics"]["cpu_percent"]["age_ms"].as_u64().is_some_and(|ms| ms < 15_000);
    let measured = async || {
        beat().await;
        let alive = alive(&there).await;
        (alive.len(), alive.iter().filter(|it| is_fresh(it)).count())
    };
    eventually("nine workers, and seven measured hosts", measured, |counts| *counts == (9, 7)).await;
    there.shows("/v1/tasks/build/agents/ada", |agent| agent["alive"] == true).await;
    there.shows("/v1/services/db", |it| it["available"] == true && it["last_check"]["repeats"] == true).await;

    // The first scrape of a node has the measurements too.
    let scraped = String::from_utf8(cluster[4].http.get("/metrics").await.body).unwrap();
    assert_eq!(scraped.matches(r#"metric="cpu_percent""#).count(), 7, "{scraped}");

    // A copy says that the same node gets its heartbeats, but none comes.
    here.ask("PUT", "/v1/docs/workers/copy", &[], before[0].clone()).await.ok();
    let is_copy_alive = async || {
        beat().await;
        alive(&there).await.iter().any(|worker| worker["id"] == "copy")
    };
    eventually("the copy arrives", is_copy_alive, |is_alive| *is_alive).await;
    eventually("the copy is silent", is_copy_alive, |is_alive| !is_alive).await;

    // A timer that deletes still runs.
    let schema = json!({ "ttl_delete": true, "fields": { "beat": { "type": "lww", "ttl_ms": 1_000 } } });
    here.ask("PUT", "/v1/schemas/sessions", &[], schema).await.ok();
    here.ask("PUT", "/v1/docs/sessions/s", &[], json!({ "beat": 1 })).await.ok();
    cluster.agree().await;
    until("the session expires", 2 * LIMIT, async || {
        beat().await;
        if there.get("/v1/docs/sessions/s").await.status == 404 { Ok(()) } else { Err("it exists".to_owned()) }
    })
    .await;

    cluster[5].freeze();
    eventually("a frozen host and its workers are silent", async || alive(&there).await.len(), |alive| *alive == 6)
        .await;
    there.shows("/v1/services/db", |it| it["last_check"]["repeats"] == false).await;
}

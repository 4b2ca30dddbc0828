//! The task tools at a node without a quorum.

use serde_json::json;

use super::agent::{call, request, succeeded};
use super::launch::Agent;
use crate::harness::{Cluster, eventually};

async fn cut_off_first(cluster: &Cluster) {
    cluster.agree().await;
    cluster.partition(&[&[0], &[1, 2]]).await;
    cluster[0].without_quorum().await;
}

#[tokio::test]
async fn an_agent_is_told_that_its_report_is_saved_and_that_its_offline_task_goes_on() {
    let cluster = Cluster::voting(3).await;
    let http = &cluster[0].http;
    let claim = |queue| json!({ "queue": queue, "worker": "ada", "lease_seconds": 3_600, "wait_seconds": 30 });
    let mut agent = Agent::start("FOLKMOOT_API", &http.base).await;
    call(http, "create_task", json!({ "queue": "plain", "payload": 1 })).await;
    call(http, "create_task", json!({ "queue": "west", "payload": 1, "offline": true })).await;
    let plain = call(http, "claim_task", claim("plain")).await;
    let offline = succeeded(agent.ask(request("claim_task", claim("west"))).await);
    cut_off_first(&cluster).await;

    let progress = json!({ "id": offline["task"]["id"], "token": offline["token"], "progress": 50 });
    assert_eq!(succeeded(agent.ask(request("report_progress", progress)).await)["provisional"], true);
    let [of_plain, of_offline] =
        [&plain, &offline].map(|claim| json!({ "id": claim["task"]["id"], "token": claim["token"], "result": 7 }));
    let over_http = call(http, "complete_task", of_plain).await;
    for saved in [over_http, succeeded(agent.ask(request("complete_task", of_offline)).await)] {
        assert!(saved["provisional"] == true && saved["note"].as_str().unwrap().contains("is saved"), "{saved}");
    }
    let listed = call(http, "list_tasks", json!({ "queue": "west" })).await["tasks"][0].take();
    assert_eq!(json!([listed["state"], listed["offline"], listed["provisional"]]), json!(["done", true, true]));

    cluster.heal().await;
    cluster.all_have_quorum().await;
    for claim in [plain, offline] {
        let path = format!("/v1/tasks/{}", claim["task"]["id"].as_str().unwrap());
        http.shows(&path, |task| task["result"] == 7 && task["provisional"] == false).await;
    }
}

#[tokio::test]
#[ignore = "slow: offline claims begin after 10 s"]
async fn an_agent_claims_an_offline_task_without_a_quorum_and_gets_a_token_after_the_heal() {
    let cluster = Cluster::voting(3).await;
    let http = &cluster[0].http;
    let mut agent = Agent::start("FOLKMOOT_API", &http.base).await;
    let id = call(http, "create_task", json!({ "queue": "q", "payload": 1, "offline": true })).await["id"].take();
    cut_off_first(&cluster).await;
    let claim = json!({ "queue": "q", "worker": "ada", "lease_seconds": 3_600, "wait_seconds": 30 });
    let claimed = succeeded(agent.ask(request("claim_task", claim)).await);
    assert_eq!(json!([claimed["token"], claimed["provisional"]]), json!([0, true]));

    cluster.heal().await;
    let report = async || agent.ask(request("report_progress", json!({ "id": id, "token": 0, "progress": 50 }))).await;
    eventually("a token", report, |answer| answer["result"]["structuredContent"]["token"].is_u64()).await;
    let path = format!("/v1/tasks/{}", id.as_str().unwrap());
    let token = http.get(&path).await.ok()["attempts"][0]["token"].take();
    succeeded(agent.ask(request("complete_task", json!({ "id": id, "token": token, "result": 7 }))).await);
    http.shows(&path, |task| task["result"] == 7 && task["provisional"] == false).await;
}

//! Tasks that wait for other tasks.

use serde_json::{Value, json};

use super::drain::cli;
use super::retention::{claim, create, finish, only_these_stay};
use crate::harness::{Cluster, Http, Reply};

async fn create_after(http: &Http, id: &str, after: &[&str]) -> Reply {
    http.post(&format!("/v1/tasks/{id}"), json!({ "queue": "q", "after": after })).await
}

#[tokio::test]
async fn a_task_waits_through_a_failure_and_a_cancellation_and_gets_the_results() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    create(http, "other", "a").await;
    create(http, "other", "b").await;
    cli(node, "task create c --queue q --after a,b").await.ok();
    create_after(http, "d", &["c"]).await.ok();
    assert!(claim(http, "c").await.refused(409, "wrong-state").contains("blocked by a (pending) and 1 more"));
    cli(node, "queue claim q --worker w").await.failed(4);

    finish(http, "a", Some("no disk")).await;
    cli(node, "task cancel b").await.ok();
    let reasons = json!(
        ["a", "b"]
            .map(|id| { json!({ "id": id, "state": if id == "a" { "failed" } else { "cancelled" }, "stuck": true }) })
    );
    assert_eq!(http.get("/v1/tasks/c").await.ok()["blocked_by"], reasons);
    let listed = cli(node, "task ls --state blocked").await;
    assert!(listed.ok().contains("blocked by a (failed)") && listed.ok().contains("blocked by c (stuck)"));
    assert_eq!(cli(node, "queue show q").await.ok().trim(), "2 pending (2 blocked, 2 stuck)");
    assert_eq!(cli(node, "queue work q --until-empty -- true").await.ok(), "");

    for id in ["a", "b"] {
        cli(node, &format!("task retry {id}")).await.ok();
        finish(http, id, None).await;
    }
    let work = ["queue", "work", "q", "--until-empty", "--", "sh", "-c", "cat $FOLKMOOT_RESULTS_FILE"];
    node.cli(&work).await.ok();
    assert_eq!(http.get("/v1/tasks/d").await.ok()["result"], json!({ "c": { "a": 7, "b": 7 } }));
}

#[tokio::test]
async fn unknown_circular_and_changed_prerequisites_are_refused() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    assert!(create_after(http, "a", &["typo"]).await.refused(422, "bad-task").contains("`typo` does not exist"));
    assert!(create_after(http, "a", &["a"]).await.refused(422, "bad-task").contains("itself"));
    create(http, "q", "a").await;
    create_after(http, "b", &["a"]).await.ok();
    create_after(http, "c", &["b"]).await.ok();
    http.delete("tasks/a").await.ok();
    assert_eq!(http.get("/v1/tasks/b").await.ok()["blocked_by"], json!([{ "id": "a", "state": null, "stuck": true }]));
    assert!(create_after(http, "a", &["c"]).await.refused(422, "bad-task").contains("itself"));
    create_after(http, "b", &["a"]).await.refused(412, "precondition-failed");

    let mut fields = http.fields("tasks/b").await;
    fields["priority"] = json!(3);
    http.put("tasks/b", fields).await.ok();
    for (id, change) in
        [("b", json!({ "after": Value::Null })), ("b", json!({ "from_ms": 0 })), ("c", json!({ "after": [] }))]
    {
        http.ask("PATCH", &format!("/v1/docs/tasks/{id}"), &[], change).await.refused(422, "does-not-fit");
    }
    http.put("tasks/b", json!({ "payload": 1 })).await.refused(422, "does-not-fit");
    http.put("tasks/new", json!({ "after": ["b"] })).await.refused(422, "does-not-fit");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_retention_takes_no_result_from_a_task_that_needs_it() {
    let cluster = Cluster::voting(3).await;
    let absent = &cluster[2].http;
    let http = &cluster[0].http;
    create(http, "q", "kept").await;
    create(http, "q", "copied").await;
    create_after(http, "early", &["kept"]).await.ok();
    finish(http, "kept", None).await;
    finish(http, "copied", None).await;
    cluster.agree().await;
    cluster.partition(&[&[2], &[0, 1]]).await;
    create_after(absent, "late", &["copied"]).await.ok();
    cli(&cluster[0], "queue set q --retention 1s").await.ok();
    only_these_stay(http, &["early", "kept"]).await;
    cluster.heal().await;
    cluster.agree().await;
    for (id, prerequisite) in [("early", "kept"), ("late", "copied")] {
        let claimed = claim(http, id).await.ok();
        assert_eq!(claimed["results"], json!({ prerequisite: 7 }));
        http.post(&format!("/v1/tasks/{id}/complete"), json!({ "token": claimed["token"] })).await.ok();
    }
    only_these_stay(http, &[]).await;
}

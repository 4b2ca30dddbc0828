//! Workers and the agents of a task, on real processes.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::conflict::next_millisecond;
use crate::harness::{Cluster, Http, LIMIT, Launch, eventually, stays, until};

/// The time to live of a heartbeat. The default is 15 s.
const TTL: Duration = Duration::from_secs(4);

/// The ids in a list of workers.
async fn workers(http: &Http, query: &str) -> Vec<String> {
    let page = http.get(&format!("/v1/workers{query}")).await.ok();
    page["items"].as_array().unwrap().iter().map(|worker| worker["id"].as_str().unwrap().to_owned()).collect()
}

async fn beat(http: &Http, id: &str) {
    http.ask("POST", &format!("/v1/workers/{id}/heartbeat"), &[], json!({})).await.ok();
}

fn bodies(messages: &Value) -> Vec<&str> {
    messages["items"].as_array().unwrap().iter().map(|message| message["body"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn workers_are_registered_assigned_drained_and_removed_over_http() {
    let cluster = Cluster::start(2).await;
    cluster[0].http.keep_workers_alive().await;
    let [a, b] = [0, 1].map(|node| cluster[node].http.clone());
    for (id, cpus, zone) in [("ash", 8, "eu"), ("elm/1", 4, "eu"), ("oak", 16, "us")] {
        let spec = json!({ "capacity": { "cpus": cpus, "memory_mb": 4096 }, "labels": { "zone": zone } });
        a.ask("PUT", &format!("/v1/workers/{}", id.replace('/', "%2F")), &[], spec).await.ok();
    }
    cluster.agree().await;
    assert_eq!(workers(&b, "?active=true").await, ["ash", "elm/1", "oak"]);
    assert_eq!(workers(&b, "?active=true&labels=zone%3Deu").await, ["ash", "elm/1"]);
    let first = b.get("/v1/workers?limit=1&labels=zone%3Deu").await.ok();
    assert_eq!((&first["items"][0]["id"], &first["next"]), (&json!("ash"), &json!("ash")));
    assert_eq!(workers(&b, "?limit=1&labels=zone%3Deu&after=ash").await, ["elm/1"]);

    let assign = async |body: Value| b.ask("POST", "/v1/assign", &[], body).await;
    let chosen = assign(json!({ "needs": { "cpus": 2, "memory_mb": 512 } })).await.ok();
    let ids = |chosen: &Value| -> Vec<String> {
        chosen["candidates"].as_array().unwrap().iter().map(|one| one["worker"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(ids(&chosen), ["oak", "ash", "elm/1"]);
    assert_eq!(chosen["candidates"][1]["fits"], 4);
    assert_eq!(ids(&assign(json!({ "needs": { "cpus": 5 }, "labels": { "zone": "eu" } })).await.ok()), ["ash"]);

    b.ask("POST", "/v1/workers/oak/drain", &[], Value::Null).await.ok();
    a.ask("PUT", "/v1/workers/oak", &[], json!({})).await.ok();
    cluster.agree().await;
    assert_eq!(workers(&a, "?active=true").await, ["ash", "elm/1"]);
    assert_eq!(workers(&a, "?status=draining").await, ["oak"]);
    assert_eq!(a.get("/v1/workers/oak").await.ok()["capacity"]["cpus"], 16, "an omitted field stays");
    assert_eq!(a.metric_where("folkmoot_workers", "draining").await, 1.0);
    assert_eq!(a.metric_where("folkmoot_workers", "active").await, 2.0);
    b.ask("DELETE", "/v1/workers/oak/drain", &[], Value::Null).await.ok();
    assert_eq!(workers(&b, "?active=true").await.len(), 3);
    let running = json!({ "running_tasks": ["t-1", "t-2"] });
    b.ask("POST", "/v1/workers/oak/heartbeat", &[], running).await.ok();
    let oak = b.get("/v1/workers/oak").await.ok();
    assert_eq!((&oak["running_tasks"], &oak["tasks_started"]), (&json!(["t-1", "t-2"]), &json!(2)));

    a.ask("DELETE", "/v1/workers/elm%2F1", &[], Value::Null).await.ok();
    assert_eq!(a.get("/v1/workers/elm%2F1").await.ok()["state"], "gone");
    let gone = a.ask("POST", "/v1/workers/elm%2F1/heartbeat", &[], json!({})).await;
    assert!(gone.refused(422, "bad-worker").contains("has left"), "{gone:?}");
    a.ask("PATCH", "/v1/workers/yew", &[], json!({})).await.refused(404, "not-found");
    a.ask("PUT", "/v1/workers/yew", &[], json!({ "capacity": { "cpus": -1 } })).await.refused(400, "bad-json");
    a.get("/v1/workers?labels=zone").await.refused(422, "bad-worker");
    a.get("/v1/workers?status=asleep").await.refused(400, "bad-parameter");
}

#[tokio::test]
async fn a_worker_whose_heartbeat_stopped_is_dropped_on_another_node() {
    let cluster = Cluster::start(2).await;
    let [here, there] = [0, 1].map(|node| cluster[node].http.clone());
    let schema = json!({ "fields": { "heartbeat": { "type": "lww", "ttl_ms": TTL.as_millis() as u64 } } });
    here.ask("PUT", "/v1/schemas/workers", &[], schema).await.ok();
    cluster.agree().await;
    let heard = Instant::now();
    for id in ["ash", "oak"] {
        here.ask("PUT", &format!("/v1/workers/{id}"), &[], json!({ "capacity": { "cpus": 2 } })).await.ok();
    }
    cluster.agree().await;
    assert_eq!(workers(&there, "?active=true").await, ["ash", "oak"]);
    // Only ash still sends heartbeats.
    until("oak is dropped", TTL + LIMIT, async || {
        beat(&here, "ash").await;
        let active = workers(&there, "?active=true").await;
        assert!(active.contains(&"ash".to_owned()), "{active:?}");
        if active == ["ash"] { Ok(()) } else { Err(format!("{active:?}")) }
    })
    .await;
    assert!(heard.elapsed() >= TTL, "too early: {:?}", heard.elapsed());
    println!("dropped {:?} after its last heartbeat at the most", heard.elapsed());
    let oak = there.get("/v1/workers/oak").await.ok();
    assert_eq!((&oak["status"], &oak["alive"], &oak["state"]), (&json!("active"), &json!(false), &json!("silent")));
    assert_eq!(there.metric_where("folkmoot_workers", "silent").await, 1.0);
    let chosen = there.ask("POST", "/v1/assign", &[], json!({ "needs": { "cpus": 1 } })).await.ok();
    assert_eq!(chosen["candidates"].as_array().unwrap().len(), 1, "{chosen}");
    // A worker is back as soon as it sends a heartbeat.
    beat(&here, "ash").await;
    beat(&here, "oak").await;
    cluster.agree().await;
    assert_eq!(workers(&there, "?active=true").await, ["ash", "oak"]);
}

#[tokio::test]
async fn a_drain_wins_over_a_concurrent_registration() {
    let cluster = Cluster::start(2).await;
    let [a, b] = [0, 1].map(|node| cluster[node].http.clone());
    a.ask("PUT", "/v1/workers/ash", &[], json!({})).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    a.ask("POST", "/v1/workers/ash/drain", &[], Value::Null).await.ok();
    b.ask("DELETE", "/v1/workers/ash", &[], Value::Null).await.ok();
    b.ask("PUT", "/v1/workers/ash", &[], json!({})).await.ok();
    assert_eq!(workers(&b, "?active=true").await, ["ash"]);
    cluster.heal().await;
    cluster.agree().await;
    for node in cluster.running() {
        assert_eq!(node.http.get("/v1/workers/ash").await.ok()["status"], "draining");
        assert_eq!(workers(&node.http, "?active=true").await, [""; 0]);
    }
}

#[tokio::test]
async fn a_drained_host_stays_drained_while_its_node_reports() {
    let mut cluster = Cluster::empty().await;
    let mut launch: Launch = cluster.next("sled");
    launch.name = "ash".to_owned();
    let index = cluster.launch(launch.with("--host-report=on")).await;
    let http = cluster[index].http.clone();
    eventually("its report", async || workers(&http, "?active=true").await, |active| *active == ["ash"]).await;
    assert!(http.get("/v1/workers/ash").await.ok()["figures"]["cpu_count"].as_u64().unwrap() > 0);
    http.ask("PATCH", "/v1/workers/ash", &[], json!({ "capacity": { "cpus": 2, "memory_mb": 512 } })).await.ok();
    http.ask("POST", "/v1/workers/ash/drain", &[], Value::Null).await.ok();
    let heard = async || http.get("/v1/workers/ash").await.ok()["heartbeat_ms"].as_u64().unwrap();
    let drained = heard().await;
    eventually("two more reports", async || heard().await, |at| *at > drained + 2_500).await;
    let ash = http.get("/v1/workers/ash").await.ok();
    assert_eq!((&ash["state"], &ash["capacity"]), (&json!("draining"), &json!({ "cpus": 2, "memory_mb": 512 })));
}

#[tokio::test]
async fn after_a_partition_all_nodes_have_all_messages_in_the_same_order() {
    let cluster = Cluster::start(2).await;
    let [a, b] = [0, 1].map(|node| cluster[node].http.clone());
    let path = "/v1/tasks/build%2F7/agents";
    let send = async |http: &Http, from: &str, body: &str| {
        let sent =
            http.post("/v1/messages", json!({ "task": "build/7", "from": from, "to": "all", "body": body })).await;
        sent.ok()["id"].as_str().unwrap().to_owned()
    };
    for (http, agent) in [(&a, "ada"), (&b, "bob")] {
        http.ask("PUT", &format!("{path}/{agent}"), &[], json!({ "role": "tester" })).await.ok();
        send(http, agent, &format!("{agent} before")).await;
    }
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    // The two sides take turns, so that their messages alternate in time.
    for n in 0..5 {
        send(&a, "ada", &format!("ada {n}")).await;
        send(&b, "bob", &format!("bob {n}")).await;
    }
    let inbox = |since: &Value| format!("/v1/inboxes/cleo?task=build%2F7&since={}", since.as_str().unwrap());
    let apart = a.get(&inbox(&json!(""))).await.ok();
    assert_eq!(bodies(&apart).len(), 7, "{apart}");
    stays(Duration::from_millis(300), async || {
        let all = b.get("/v1/messages?task=build%2F7").await.ok();
        assert!(bodies(&all).iter().all(|body| !body.starts_with("ada ") || *body == "ada before"), "{all}");
    })
    .await;
    cluster.heal().await;
    cluster.agree().await;

    let [all_a, all_b] = [&a, &b].map(|http| async { http.get("/v1/messages?task=build%2F7").await.ok() });
    let all_a = all_a.await;
    let all_b = all_b.await;
    assert_eq!(all_a["items"], all_b["items"], "both nodes have the same order");
    assert_eq!(bodies(&all_a).len(), 12);
    let of = |agent: &str| -> Vec<&str> { bodies(&all_a).into_iter().filter(|body| body.starts_with(agent)).collect() };
    assert_eq!(of("ada"), ["ada before", "ada 0", "ada 1", "ada 2", "ada 3", "ada 4"]);
    assert_eq!(of("bob"), ["bob before", "bob 0", "bob 1", "bob 2", "bob 3", "bob 4"]);
    // A reader on one side of the partition continues at the other node. It gets all messages that it has not read,
    // even those that are earlier in the order.
    let late = b.get(&inbox(&apart["next"])).await.ok();
    assert_eq!(bodies(&late), ["bob 0", "bob 1", "bob 2", "bob 3", "bob 4"]);
    assert_eq!(bodies(&a.get(&inbox(&late["next"])).await.ok()), [""; 0]);
}

#[tokio::test]
async fn agents_join_report_their_state_and_leave_over_http() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let ask = async |method: &str, path: &str, body: Value| {
        http.ask(method, &format!("/v1/tasks/t-1/agents{path}"), &[], body).await
    };
    ask("PATCH", "/ada", json!({})).await.refused(404, "not-found");
    ask("PUT", "/ada", json!({ "role": "lead" })).await.ok();
    ask("PUT", "/bob", json!({})).await.ok();
    ask("PATCH", "/ada", json!({ "state": "planning", "data": { "shard": 3 } })).await.ok();
    let ada = ask("GET", "/ada", Value::Null).await.ok();
    assert_eq!((&ada["role"], &ada["state"], &ada["data"]["shard"]), (&json!("lead"), &json!("planning"), &json!(3)));
    assert_eq!(ada["alive"], true);
    // A task has its own state. The state of an agent does not change it.
    let task = json!({ "payload": "mail", "created_ms": 1 });
    http.put("tasks/t-1", task.clone()).await.ok();
    assert_eq!(http.fields("tasks/t-1").await, task);
    assert_eq!(http.document("tasks/t-1/agents/ada").await["inferred"], Value::Null, "all are declared");

    let send = async |from: &str, body: Value| {
        http.post("/v1/messages", json!({ "task": "t-1", "from": from, "to": "bob", "body": body, "id": "m-1" })).await
    };
    let heartbeat = async |path: &str| ask("GET", path, Value::Null).await.ok()["heartbeat_ms"].as_u64().unwrap();
    // Heartbeats count in milliseconds.
    next_millisecond().await;
    assert_eq!(send("ada", json!({ "take": [1, 2] })).await.ok()["id"], "m-1");
    assert!(heartbeat("/ada").await > ada["heartbeat_ms"].as_u64().unwrap(), "a message is a heartbeat");
    send("ada", json!("twice")).await.ok();
    let inbox = http.get("/v1/inboxes/bob?task=t-1").await.ok();
    assert_eq!((inbox["items"].as_array().unwrap().len(), &inbox["items"][0]["body"]), (1, &json!({ "take": [1, 2] })));
    assert_eq!(http.get("/v1/inboxes/ada?task=t-1").await.ok()["items"], json!([]));
    send("ada", json!("x".repeat(17_000))).await.refused(422, "bad-message");
    ask("PATCH", "/ada", json!({ "state": "left" })).await.refused(422, "bad-agent");
    ask("PUT", "/a%2Fb", json!({})).await.refused(422, "bad-agent");
    http.get("/v1/messages").await.refused(400, "bad-parameter");
    http.get("/v1/messages?task=t-1&since=nowhere!").await.refused(400, "bad-parameter");

    ask("DELETE", "/bob", Value::Null).await.ok();
    let last = heartbeat("/bob").await;
    send("bob", json!("x")).await.ok();
    assert_eq!(heartbeat("/bob").await, last, "an agent that has left sends no heartbeat");
    let listed = ask("GET", "", Value::Null).await.ok();
    let there = |at: usize| (&listed["items"][at]["agent"], &listed["items"][at]["alive"]);
    assert_eq!((there(0), there(1)), ((&json!("ada"), &json!(true)), (&json!("bob"), &json!(false))));
    ask("DELETE", "/bob?forget=true", Value::Null).await.ok();
    assert_eq!(ask("GET", "", Value::Null).await.ok()["items"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn the_command_line_manages_workers_and_agents() {
    let cluster = Cluster::start(1).await;
    cluster[0].http.keep_workers_alive().await;
    let at = async |args: &[&str]| cluster[0].cli(args).await;
    let registered = at(&[
        "worker",
        "register",
        "w1",
        "--cpus",
        "8",
        "--memory-mb",
        "1024",
        "--label",
        "zone=eu",
        "--resource",
        "gpus=2",
    ]);
    assert_eq!(registered.await.ok(), "worker w1 is registered\n");
    at(&["worker", "register", "w2", "--cpus", "2", "--memory-mb", "1024"]).await.ok();
    assert_eq!(
        at(&["worker", "ls", "--active"]).await.rows(),
        "w1\tactive\t0\tcpus=8 gpus=2 memory_mb=1024\t0\t0\t0\t0\tcpus=8 gpus=2 memory_mb=1024\n\
         w2\tactive\t0\tcpus=2 memory_mb=1024\t0\t0\t0\t0\tcpus=2 memory_mb=1024\n"
    );
    assert!(at(&["worker", "ls", "--labels", "zone=eu"]).await.rows().starts_with("w1\t"));
    assert_eq!(at(&["worker", "heartbeat", "w1", "--running", "t-1,t-2"]).await.ok(), "worker w1 is alive\n");
    let ranked = at(&["worker", "assign", "--cpus", "1", "--json"]).await.json_lines();
    assert_eq!((&ranked[0]["worker"], &ranked[0]["fits"]), (&json!("w1"), &json!(8)));
    at(&["worker", "assign", "--cpus", "2", "--labels", "zone=us"]).await.failed(4);
    at(&["worker", "drain", "w1"]).await.ok();
    assert!(at(&["worker", "assign", "--cpus", "1"]).await.rows().starts_with("w2\t2\t"));
    at(&["worker", "drain", "--undo", "w1"]).await.ok();
    at(&["worker", "update", "w1", "--no-label", "zone", "--label", "rack=a"]).await.ok();
    let shown = at(&["worker", "show", "w1", "--json"]).await.json();
    assert_eq!((&shown["labels"], &shown["tasks_started"]), (&json!({ "rack": "a" }), &json!(2)));
    assert_eq!(at(&["worker", "leave", "w1"]).await.ok(), "worker w1 has left\n");
    at(&["worker", "heartbeat", "w1"]).await.failed(2);
    at(&["worker", "drain", "w9"]).await.failed(4);
    at(&["worker", "ls", "--status", "asleep"]).await.failed(2);

    assert_eq!(at(&["agent", "join", "build/7", "ada", "--role", "lead"]).await.ok(), "ada has joined build/7\n");
    at(&["agent", "join", "build/7", "bob"]).await.ok();
    at(&["agent", "set", "build/7", "ada", "--state", "testing", "--data", "{\"shard\":3}"]).await.ok();
    at(&["message", "send", "bob", "shard 3 is red", "--from", "ada", "--task", "build/7"]).await.ok();
    let inbox = at(&["message", "ls", "bob", "--task", "build/7"]).await;
    assert_eq!(inbox.rows(), "normal\t-\tada\tbob\tshard 3 is red\n");
    let place = inbox.stderr.trim().strip_prefix("the position for `message ack` and --since is ").unwrap().to_owned();
    let later = at(&["message", "ls", "bob", "--task", "build/7", "--since", &place]).await;
    assert!(later.ok().is_empty() && !later.stderr.contains("no agent"), "{later:?}");
    for (typed, answer) in [
        (&["send", "bbo", "hi", "--task", "build/7"][..], "no agent bbo has joined task build/7 yet"),
        (&["ls", "bob", "--task", "biuld/7"], "no agent bob has joined task biuld/7 yet"),
        (&["ls", "--task", "biuld/7"], "no agent has joined task biuld/7 yet"),
    ] {
        let ended = at(&[&["message"], typed].concat()).await;
        assert!(ended.code == Some(0) && ended.stderr.contains(answer), "{ended:?}");
    }
    at(&["message", "send", "all", "[1,2]", "--from", "bob", "--task", "build/7"]).await.ok();
    at(&["message", "ls", "--task", "build/7", "--ack"]).await.failed(2);
    let all = at(&["message", "ls", "--task", "build/7", "--since", &place, "--json"]).await.json_lines();
    assert_eq!(all.last().unwrap()["body"], json!([1, 2]));
    assert_eq!(at(&["agent", "leave", "build/7", "bob"]).await.ok(), "bob has left build/7\n");
    assert_eq!(at(&["agent", "set", "build/7", "ada"]).await.ok(), "ada is alive\n");
    assert_eq!(at(&["agent", "ls", "build/7"]).await.rows(), "ada\tyes\tlead\ttesting\nbob\tno\t-\tleft\n");
    at(&["agent", "leave", "build/7", "bob", "--forget"]).await.ok();
    at(&["agent", "show", "build/7", "bob"]).await.failed(4);
}

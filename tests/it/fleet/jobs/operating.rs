//! Operating queues: tasks with needs and time limits, pauses, cancelling many tasks, and several queues at one worker.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use folkmoot::Node as EmbeddedNode;
use folkmoot::tasks::{Claim, QueueCancel, TaskSpec, UnfinishedState, WorkOptions};
use folkmoot_client::Client;
use folkmoot_contract::ClientString;
use serde_json::{Value, json};
use tokio::sync::Barrier;

use super::Background;
use crate::harness::{Cluster, Ended, LIMIT, Node, until};

async fn cli(node: &Node, words: &str) -> Ended {
    node.cli(&Vec::from_iter(words.split(' '))).await
}

async fn task(node: &Node, id: &str) -> Value {
    node.http.get(&format!("/v1/tasks/{id}")).await.ok()
}

/// One node, whose host has 4 CPUs and a label.
async fn host() -> Cluster {
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("sled").with("--host-report=on")).await;
    cluster[0].http.shows("/v1/workers/node-0", |worker| worker["alive"] == true).await;
    cli(&cluster[0], "worker register node-0 --cpus 4 --label zone=eu").await.ok();
    cluster
}

fn spec(json: Value) -> TaskSpec {
    serde_json::from_value(json).unwrap()
}

#[tokio::test]
async fn a_plain_worker_fills_its_host_and_leaves_what_it_would_wait_for_in_vain() {
    let cluster = host().await;
    let node = &cluster[0];
    for words in ["a --cpus 2 --labels zone=eu", "b --cpus 2 --worker node-0", "late --delay 3d", "next --after late"] {
        cli(node, &format!("task create {words} --queue q")).await.ok();
    }
    let giant = cli(node, "task create giant --queue q --cpus 5").await;
    assert!(giant.stderr.contains("no live worker"), "{giant:?}");
    cli(node, "task create last --queue q --after giant").await.ok();
    let listed = cli(node, "task ls").await.ok().to_owned();
    assert!(["needs cpus=2, zone=eu", "unfit: ", "due at "].iter().all(|note| listed.contains(note)), "{listed}");

    // The two tasks end only if they run at the same time.
    let script = r#"touch $FOLKMOOT_TASK; until [ -e a ] && [ -e b ]; do sleep 0.02; done
        echo "[$FOLKMOOT_TASK_CPUS, $FOLKMOOT_TASK_NEEDS]""#;
    let ended = Background::start(node, cluster.dir(), "queue work q --until-empty --lease 1h", script).ended().await;
    assert_eq!(ended.ok().lines().count(), 2, "{ended:?}");
    for note in ["1 task that this worker does not fit", "1 task due in over an hour", "2 blocked tasks"] {
        assert!(ended.stderr.contains(note), "{ended:?}");
    }
    assert_eq!(task(node, "a").await["result"], json!([2, { "cpus": 2 }]));

    // A claim by hand shares the capacity of this host too.
    for id in ["c", "d", "e"] {
        cli(node, &format!("task create {id} --queue by-hand --cpus 2")).await.ok();
    }
    cli(node, "task claim c --worker ash --lease 1h").await.ok();
    cli(node, "task claim --queue by-hand --worker elm --lease 1h").await.ok();
    cli(node, "task claim --queue by-hand --worker oak --lease 1h").await.failed(4);
}

#[tokio::test]
async fn a_worker_with_several_addresses_finds_the_node_of_its_host() {
    let mut cluster = Cluster::start(1).await;
    cluster.launch(cluster.next("sled").with("--host-report=on")).await;
    let node = &cluster[0];
    node.http.shows("/v1/workers/node-1", |worker| worker["alive"] == true).await;
    cli(node, "worker register node-1 --cpus 4").await.ok();
    cli(node, "task create t --queue q --cpus 2").await.ok();
    let token = cli(node, "token create job --role=write --bearer").await.ok().trim().to_owned();
    cluster.agree().await;
    let addresses = cluster.running().map(|node| node.http.base.clone()).collect();
    let connect = ClientString { addresses, token, ca: None }.encode();
    let words = "queue work q --worker node-1 --lease 1h";
    let _worker = Background::start_with(("FOLKMOOT_CONNECT", &connect), cluster.dir(), words, "true");
    node.http.shows("/v1/tasks/t", |task| task["state"] == "done").await;
}

#[tokio::test]
async fn a_worker_serves_several_queues_except_those_that_are_paused() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    for words in ["low --queue a", "high --queue b --priority 1", "held --queue c", "odd --queue x,y"] {
        cli(node, &format!("task create {words}")).await.ok();
    }
    cli(node, "queue pause c").await.ok();
    assert!(cli(node, "queue ls c").await.ok().contains("paused"));
    let refused = cli(node, "task claim --queue c --worker ash").await;
    assert!(refused.code == Some(4) && refused.stderr.contains("queue resume c"), "{refused:?}");

    let ended = cli(node, "queue work a,b,c --until-empty --lease 1h -- printenv FOLKMOOT_QUEUE").await;
    assert!(ended.code == Some(4) && ended.stderr.contains("queue resume c"), "{ended:?}");
    assert_eq!(Vec::from_iter(ended.stdout.lines().filter_map(|line| line.split('\t').next())), ["high", "low"]);
    assert_eq!(task(node, "high").await["result"], "b");
    cli(node, "queue resume c").await.ok();
    assert!(cli(node, "task claim --queue a,c --worker ash --lease 1h").await.ok().starts_with("held\t"));

    let ambiguous = cli(node, "queue work x,y --until-empty -- cat").await;
    let advised = ambiguous.failed(2).split_once("write ").unwrap().1.split_once(". ").unwrap().0;
    assert_eq!(shlex::split(advised).unwrap(), [r"x\,y"]);
    assert!(cli(node, r"queue work x\,y --until-empty --lease 1h -- cat").await.ok().starts_with("odd\t"));
}

#[tokio::test]
async fn a_command_is_stopped_at_the_time_limit_of_its_task() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    cli(node, "task create t --queue q --timeout 1s --max-attempts 2 --backoff 10ms").await.ok();
    // No renewal is due during the test, so only the worker can notice the limit.
    cli(node, "queue work q --until-empty --lease 24h -- sleep 100000").await.ok();
    let task = task(node, "t").await;
    assert_eq!(json!([task["state"], task["attempt"]]), json!(["failed", 2]));
    assert!(task["error"].as_str().unwrap().contains("time limit of 1000 ms"), "{task}");
}

#[tokio::test]
async fn many_tasks_are_cancelled_at_once_after_a_question() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    for words in ["n-1 --queue q", "n-2 --queue q", "n-3 --queue q", "day --queue q", "n-4 --queue other"] {
        cli(node, &format!("task create {words}")).await.ok();
    }
    cli(node, "task claim n-1 --worker ash --lease 1h").await.ok();
    let asked = cli(node, "task cancel --queue q n-*").await;
    assert!(asked.code == Some(2) && asked.stderr.contains("cancel 3 tasks"), "{asked:?}");
    cli(node, "task cancel --queue q n- --force").await.failed(2);
    cli(node, "task cancel --queue typo --force").await.failed(4);

    let pending = cli(node, "task cancel --queue q n-* --state pending --force --json").await.json();
    assert_eq!(pending, json!({ "cancelled": 2, "asked": 0, "next": null }));
    assert_eq!(task(node, "n-1").await["cancel"], false);
    let rest = cli(node, "task cancel --queue q --force --json").await.json();
    assert_eq!(rest, json!({ "cancelled": 1, "asked": 1, "next": null }));
    assert_eq!(task(node, "n-1").await["cancel"], true);
    assert_eq!(task(node, "n-4").await["state"], "pending");
    assert!(cli(node, "task retry n-2").await.ok().contains("pending"));
}

#[tokio::test]
#[ignore = "slow"]
async fn several_pages_of_tasks_are_cancelled_without_a_quorum() {
    const COUNT: u64 = 1_100;
    let cluster = Cluster::voting(3).await;
    let node = &cluster[0];
    let queue = Client::new(&node.http.base).unwrap().queue("q");
    let spec = TaskSpec::default();
    for _ in 0..COUNT / 100 {
        futures::future::try_join_all((0..100).map(|_| queue.push(&spec))).await.unwrap();
    }
    cluster.partition(&[&[0], &[1, 2]]).await;
    node.without_quorum().await;
    let total = cli(node, "task cancel --queue q --force --json").await.json();
    assert_eq!(total, json!({ "cancelled": 0, "asked": COUNT, "next": null }));
    cluster.heal().await;
    let are_cancelled = async || {
        let queue = cluster[1].http.get("/v1/queues/q").await.ok();
        if queue["tasks"]["cancelled"] == COUNT { Ok(()) } else { Err(queue.to_string()) }
    };
    until("the cancellations", 30 * LIMIT, are_cancelled).await;
}

#[tokio::test]
async fn a_rust_worker_fills_its_host_and_its_queues_can_be_operated() {
    let cluster = host().await;
    let embedded = EmbeddedNode::builder().name("own").start().await.unwrap();
    let capacity = serde_json::from_value(json!({ "capacity": { "cpus": 4 } })).unwrap();
    embedded.workers().register("own", &capacity).await.unwrap();
    for handle in [embedded.handle(), Client::new(&cluster[0].http.base).unwrap().handle()] {
        let (a, b) = (handle.queue("a"), handle.queue("b"));
        let both = a.clone().and("b");
        let options = WorkOptions { lease: Duration::from_secs(86_400), ..WorkOptions::of("ada") };
        b.pause().await.unwrap();
        b.push(&spec(json!({ "needs": { "cpus": 2 } }))).await.unwrap();
        assert!(both.claim(&options, Duration::ZERO).await.unwrap().is_none());
        b.resume().await.unwrap();
        a.push(&spec(json!({ "needs": { "cpus": 2 } }))).await.unwrap();
        a.push(&spec(json!({ "timeout_ms": 1_000, "max_attempts": 1, "priority": -1 }))).await.unwrap();
        a.push(&spec(json!({ "needs": { "cpus": 5 } }))).await.unwrap();

        let together = &Barrier::new(2);
        let handler = |claim: Arc<Claim>| async move {
            match claim.task().timeout_ms {
                Some(_) => pending().await,
                None => Ok(json!(together.wait().await.is_leader())),
            }
        };
        let expected = json!([{ "pending": 1, "done": 1, "failed": 1 }, { "done": 1 }]);
        let finished = until("the end of the tasks", 6 * LIMIT, async || {
            let depths = json!([a.depth().await.unwrap(), b.depth().await.unwrap()]);
            if depths == expected { Ok(()) } else { Err(depths.to_string()) }
        });
        both.work(&options, finished, handler).await.unwrap();
        let selection = QueueCancel { state: Some(UnfinishedState::Pending), ..QueueCancel::default() };
        assert_eq!(a.cancel_tasks(selection).await.unwrap().cancelled, 1);
    }
    embedded.shutdown().await.unwrap();
}

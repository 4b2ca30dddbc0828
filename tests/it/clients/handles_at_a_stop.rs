//! What the handles do when their node shuts down or is away, and when their runtime has ended.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use folkmoot::{Client, ErrorKind, Node};
use folkmoot_node::{AttemptFailed, Claim};
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use super::handles::{claim, client_of, cluster, lock_options, push, work_options};
use crate::harness::LIMIT;

/// A handler that announces its start, and then neither ends nor calls the node.
async fn hang(has_begun: &Notify) -> Result<Value, AttemptFailed> {
    has_begun.notify_one();
    pending().await
}

/// The lease outlasts the test, so only a task that was given back can be claimed.
async fn assert_given_back(other: &Node, queue: &str) {
    assert_eq!(claim(&other.handle(), queue).await.task().attempt, 1, "{queue}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_ends_a_worker_and_gives_its_task_back() {
    let cluster = cluster().await;
    let [other, _, voter, ephemeral] = cluster.nodes() else { unreachable!() };
    for node in [ephemeral, voter] {
        let name = node.name().to_string();
        push(&node.handle(), &name, 1).await;
        let has_begun = Notify::new();
        let queue = node.queue(&name);
        let options = work_options();
        let work = timeout(LIMIT, queue.work(&options, pending(), |_| hang(&has_begun)));
        let (worked, ()) = tokio::join!(work, async {
            has_begun.notified().await;
            node.shutdown().await.unwrap();
        });
        assert_eq!(worked.expect("the worker ends").unwrap_err().kind(), ErrorKind::Stopped);
        assert_given_back(other, &name).await;
    }
}

/// On one thread, the aborted worker is certainly still there when the shutdown begins.
#[tokio::test]
async fn a_shutdown_gives_back_the_task_of_a_worker_that_was_just_aborted() {
    let cluster = cluster().await;
    let [other, .., node] = cluster.nodes() else { unreachable!() };
    push(&node.handle(), "q", 1).await;
    let has_begun = Arc::new(Notify::new());
    let queue = node.queue("q");
    let begun = has_begun.clone();
    let worker = tokio::spawn(async move { queue.work(&work_options(), pending(), |_| hang(&begun)).await });
    has_begun.notified().await;
    worker.abort();
    node.shutdown().await.unwrap();
    assert_given_back(other, "q").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_tells_every_guard_and_releases_only_those_that_are_dropped() {
    let cluster = cluster().await;
    let [other, .., node] = cluster.nodes() else { unreachable!() };
    let ada = lock_options("ada");
    let kept = node.lock("kept").acquire(&ada).await.unwrap();
    let dropped = node.lock("dropped").acquire(&ada).await.unwrap();
    push(&node.handle(), "dropped", 1).await;
    let claimed = claim(&node.handle(), "dropped").await;
    let shared_id = push(&node.handle(), "shared", 1).await;
    let (share, mut shared) = mpsc::channel::<Arc<Claim>>(1);
    let pass_on = |claim| {
        share.try_send(claim).unwrap();
        pending()
    };
    let queue = node.queue("shared");
    let options = work_options();
    let all = async {
        tokio::join!(
            async move { _ = dropped.lost().await },
            async move { _ = claimed.lost().await },
            async { queue.work(&options, pending(), pass_on).await.unwrap_err() },
            async {
                let claim = shared.recv().await.unwrap();
                node.shutdown().await.unwrap();
                claim
            },
        )
    };
    let (.., shared) = timeout(LIMIT, all).await.expect("every guard is told");
    assert!(kept.check().unwrap_err().to_string().contains("shutting down"));
    assert!(shared.check().is_err());
    assert_eq!(other.lock("dropped").read().await.unwrap().holder, None);
    assert_given_back(other, "dropped").await;
    assert_eq!(other.lock("kept").read().await.unwrap().holder.as_deref(), Some("ada"));
    assert_eq!(other.tasks().claim(&shared_id, &options).await.unwrap_err().kind(), ErrorKind::Held);
}

#[tokio::test]
async fn a_guard_reports_the_drop_of_its_node_without_waiting_for_its_lease() {
    let node = Node::builder().start().await.unwrap();
    let guard = node.lock("l").acquire(&lock_options("ada")).await.unwrap();
    drop(node);
    assert!(timeout(LIMIT, guard.lost()).await.unwrap().to_string().contains("was dropped"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_through_a_client_waits_for_its_node() {
    let node = Node::builder().start().await.unwrap();
    let stored = node.collection::<Value>("notes").unwrap();
    stored.put("a", &json!({ "v": 1 })).await.unwrap();
    // The port refuses connections until the socket listens.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let notes = Client::new(&socket.local_addr().unwrap().to_string()).unwrap().collection::<Value>("notes").unwrap();
    let mut update = pin!(notes.update("a", |note| note["v"] = json!(2)));
    assert!(timeout(Duration::from_millis(500), &mut update).await.is_err(), "the update has not waited");
    tokio::spawn(folkmoot::server::serve(node.clone(), socket.listen(8).unwrap(), Default::default(), pending()));
    timeout(LIMIT, update).await.unwrap().unwrap();
    assert_eq!(stored.get("a").await.unwrap(), Some(json!({ "v": 2 })));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_works_in_a_runtime_whether_the_earlier_ones_have_ended_or_stand_still() {
    let cluster = cluster().await;
    let client = client_of(&cluster.nodes()[0]).await;
    let use_everything = async move |round: u64| {
        let stats = client.collection::<Value>("stats").unwrap();
        stats.incr("a", "n", 1).await.unwrap();
        assert_eq!(stats.get("a").await.unwrap(), Some(json!({ "n": round })));
        client.lock("l").run(&lock_options("ada"), |_| async {}).await.unwrap();
        client.get("/healthz").await.unwrap();
    };
    let in_four_runtimes = move || {
        let mut idle = Vec::new();
        for round in 1..=4 {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async { timeout(LIMIT, use_everything(round)).await.unwrap() });
            if round > 1 {
                idle.push(runtime);
            }
        }
    };
    tokio::task::spawn_blocking(in_four_runtimes).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queued_write_and_the_waits_for_tasks_outlive_the_runtime_that_began_the_session() {
    let node = Node::builder().start().await.unwrap();
    // The port refuses connections until the socket listens.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let client = Client::new(&socket.local_addr().unwrap().to_string()).unwrap();
    let push_and_end = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _entered = runtime.enter();
        let session = client.session(Default::default());
        let pushed = session.push("q", &Default::default()).unwrap();
        (session, pushed)
    };
    let (session, pushed) = tokio::task::spawn_blocking(push_and_end).await.unwrap();
    tokio::spawn(folkmoot::server::serve(node.clone(), socket.listen(8).unwrap(), Default::default(), pending()));
    let id = timeout(LIMIT, pushed).await.unwrap().unwrap().id;
    session.cancel_task(&id).await.unwrap();
    assert_eq!(timeout(LIMIT, session.finished_task(&id)).await.unwrap().unwrap().id, id);
}

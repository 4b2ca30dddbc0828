use std::time::Duration;

use folkmoot_contract::Durability;
use folkmoot_core::clock::{Incarnation, ReplicaId};
use folkmoot_core::document::Write;
use folkmoot_core::engine::AwaitedDurability;
use folkmoot_core::query::Filter;
use folkmoot_handles::{LockOptions, WorkOptions};
use futures::StreamExt;
use serde_json::{Map, Value as Json, json};

use super::*;
use crate::data::past::tests::put;
use crate::recovery::checkpoints::capture;
use crate::{Node, SessionToken};

const LONG: Duration = Duration::from_secs(500);

#[track_caller]
fn assert_broken<T>(outcome: Result<T, impl ToString>) {
    let said = outcome.err().expect("an error").to_string();
    assert!(said.contains("stopped because of a bug"), "{said}");
}

/// Plants a failure while callers wait. Checks the answers of the node, and the state of its next start.
async fn check(cause: &str, plant: impl FnOnce(&Node)) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::builder().data_dir(dir.path()).start().await.unwrap();
    let notes = node.collection::<Json>("notes").unwrap();
    notes.put("kept", &json!({ "v": 1 })).await.unwrap();
    let lock = node.lock("l");
    let queue = node.queue("q");
    let lease = Duration::from_secs(60);
    let _held = lock.acquire(&LockOptions { lease, wait: Duration::ZERO, ..LockOptions::of("ada") }).await.unwrap();
    let mut token = SessionToken::default();
    token.merge(&SessionToken::of_write(ReplicaId { node: node.id(), incarnation: Incarnation([7; 16]) }.key(), 1));
    let mut watch = node.watch("notes/", None).unwrap();
    let filtered = node.watch_where("notes", Filter::parse("v == 2").unwrap(), None).unwrap();
    let waits = async {
        tokio::join!(
            biased;
            async { assert_eq!(watch.next().await, None) },
            async { assert_broken(filtered.collect::<Vec<_>>().await.pop().unwrap()) },
            async { assert_broken(node.wait_for(&token, LONG).await) },
            async { assert_broken(node.data().write(Vec::new(), Durability::Replicas(2)).await) },
            async { assert_broken(lock.acquire(&LockOptions { lease, wait: LONG, ..LockOptions::of("bob") }).await) },
            async { assert_broken(queue.claim(&WorkOptions { lease, ..WorkOptions::of("bob") }, LONG).await) },
            async { plant(&node) },
        );
        node.broken().await
    };
    let broken = tokio::time::timeout(Duration::from_secs(8), waits).await.expect("no caller keeps waiting");
    assert!(broken.cause.contains(cause), "{broken}");
    assert_eq!(node.readiness(), [broken.to_string()]);
    assert_broken(notes.get("kept").await);
    assert_broken(notes.list().await);
    assert_broken(notes.find("v == 1").await);
    assert_broken(notes.put("late", &json!({})).await);
    assert_broken(notes.watch().next().await.unwrap());
    assert_broken(node.wait_for(&SessionToken::default(), LONG).await);
    assert_broken(node.vms().get("a"));
    assert_broken(node.tasks().list(Default::default(), None, 1));
    assert_broken(capture(node.data(), None, Duration::ZERO).await);
    assert_broken(node.shutdown().await);

    let node = Node::builder().data_dir(dir.path()).start().await.unwrap();
    let listed = node.collection::<Json>("notes").unwrap().list().await.unwrap();
    assert!(matches!(&listed[..], [(id, Ok(note))] if id == "kept" && *note == json!({ "v": 1 })), "{listed:?}");
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_panic_of_a_task_breaks_the_node() {
    let task = run_blocking(|| panic!("planted"));
    check("task `t` panicked (planted)", |node| {
        drop(node.data().supervisor().spawn("t", TaskLifetime::UntilDone, task))
    })
    .await;
}

#[tokio::test]
async fn a_panic_of_a_thread_breaks_the_node() {
    let plant = |node: &Node| {
        drop(node.data().supervisor().spawn_thread("t", TaskLifetime::UntilNodeStops, || panic!("planted")))
    };
    check("thread `t` panicked (planted)", plant).await;
}

#[tokio::test]
async fn a_change_that_ends_in_a_panic_is_neither_read_nor_stored() {
    let step = |replica: &mut folkmoot_core::engine::Replica, now| {
        replica
            .write(&[("notes/half".parse().unwrap(), Write::Put(Map::new()))], AwaitedDurability::Here, now)
            .unwrap();
        panic!("planted")
    };
    check("(planted)", |node| assert_broken::<()>(node.data().inner.with_replica(step))).await;
}

#[tokio::test]
async fn a_panic_of_a_reader_breaks_the_node() {
    let read = |node: &Node| {
        let _replica = node.data().inner.replica.read();
        panic!("planted")
    };
    check("under the replica's lock", |node| _ = catch_unwind::<_, ()>(AssertUnwindSafe(|| read(node)))).await;
}

#[tokio::test]
async fn the_end_of_the_transport_breaks_the_node_but_a_shutdown_does_not() {
    let start = || Node::builder().listen("/ip4/127.0.0.1/tcp/0").start();
    let stopped = start().await.unwrap();
    let node = start().await.unwrap();
    put(&stopped, "notes/a", json!({})).await;
    stopped.shutdown().await.unwrap();
    node.data().inner.io.net.clone().unwrap().shutdown().await;
    let broken = tokio::time::timeout(Duration::from_secs(20), node.broken()).await.unwrap();
    assert_eq!(broken.cause, "the task `network` ended too early");
    assert_eq!(stopped.data().supervisor().check_no_bug(), Ok(()));
}

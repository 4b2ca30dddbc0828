//! Tests the drop of the last [`Node`].

use std::time::Duration;

use folkmoot_core::query::Filter;
use folkmoot_handles::{LockOptions, WorkOptions};
use futures::StreamExt;
use serde_json::{Value as Json, json};

use crate::net::AddressClaim;
use crate::{Durability, Node};

const LONG: Duration = Duration::from_secs(500);
const PATIENCE: Duration = Duration::from_secs(60);

#[track_caller]
fn assert_dropped<T>(outcome: Result<T, impl ToString>) {
    let error = outcome.err().expect("an error").to_string();
    assert!(error.contains("last `Node` was dropped"), "{error}");
}

async fn check_restart_after_drop() {
    let dir = tempfile::tempdir().unwrap();
    let mut address = "127.0.0.1:0".to_owned();
    // The handles of earlier nodes must hold neither the directory nor the port.
    let mut handles = Vec::new();
    for round in 0..3 {
        let node = Node::builder().data_dir(dir.path()).listen(&address).start().await.unwrap();
        address = AddressClaim::target_sockets(&node.listen_addresses())[0].to_string();
        let notes = node.collection::<Json>("notes").unwrap();
        assert_eq!(notes.list().await.unwrap().len(), 2 * round);
        notes.put(&format!("saved-{round}"), &json!({})).await.unwrap();
        let unsaved = node.collection::<Json>("notes").unwrap().durability(Durability::Memory);
        unsaved.put(&format!("unsaved-{round}"), &json!({})).await.unwrap();
        handles.push(notes);
    }
}

#[tokio::test]
async fn a_new_node_gets_the_writes_the_directory_and_the_port_of_a_dropped_one() {
    check_restart_after_drop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_starts_after_a_drop_on_a_runtime_with_workers() {
    check_restart_after_drop().await;
}

#[tokio::test]
async fn the_tasks_and_threads_of_a_dropped_node_end() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::builder().data_dir(dir.path()).listen("127.0.0.1:0").start().await.unwrap();
    // Each task and thread holds the runtime, or waits on one of its channels.
    let runtime = std::sync::Arc::downgrade(&node.data().inner);
    let alive = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    drop(node);
    let ended = async {
        while runtime.strong_count() > 0 || alive() > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let has_ended = tokio::time::timeout(PATIENCE, ended).await.is_ok();
    assert!(has_ended, "{} holders, {} tasks", runtime.strong_count(), alive());
}

#[tokio::test]
async fn nobody_keeps_waiting_for_a_dropped_node() {
    let node = Node::builder().start().await.unwrap();
    let notes = node.collection::<Json>("notes").unwrap();
    let lock = node.lock("l");
    let queue = node.queue("q");
    let cluster = node.cluster();
    let lease = Duration::from_secs(3);
    let guard = lock.acquire(&LockOptions { lease, wait: Duration::ZERO, ..LockOptions::of("ada") }).await.unwrap();
    let mut watch = node.watch("other/", None).unwrap();
    let filtered = node.watch_where("other", Filter::parse("v == 2").unwrap(), None).unwrap();
    drop(node.clone());
    notes.put("a", &json!({})).await.expect("one `Node` is left");
    let waits = async {
        tokio::join!(
            biased;
            async { assert_eq!(watch.next().await, None) },
            async { assert_dropped(filtered.collect::<Vec<_>>().await.pop().unwrap()) },
            async {
                let options = LockOptions { lease, wait: LONG, ..LockOptions::of("bob") };
                assert!(lock.acquire(&options).await.is_err());
            },
            async { assert!(queue.claim(&WorkOptions { lease, ..WorkOptions::of("bob") }, LONG).await.is_err()) },
            async { assert_dropped::<()>(Err(cluster.refused().await)) },
            guard.lost(),
            async { drop(node) },
        );
    };
    tokio::time::timeout(PATIENCE, waits).await.expect("no caller keeps waiting");
    assert_dropped(notes.get("a").await);
    assert_dropped(notes.put("b", &json!({})).await);
}

//! Tests a node that has not got the data of its cluster yet.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_contract::base::error::{Error, ErrorKind};
use folkmoot_contract::{ConflictFilter, NearestQuery};
use folkmoot_core::document::{Address, Schema};
use folkmoot_fleet::cache::{EntryOptions, Invalidation, Key};
use folkmoot_fleet::messages::Inbox;
use folkmoot_fleet::tasks::{TaskFilter, TaskSpec};
use folkmoot_fleet::vms::VmSpec;
use folkmoot_fleet::workers::WorkerSpec;
use folkmoot_handles::{LockOptions, WorkOptions};
use futures::StreamExt;
use serde_json::{Value as Json, json};

use crate::{DocumentWrite, Durability, Moment, Node, Paging, Query, WorkerFilter, WriteBody};

/// Starts a node whose cluster cannot be reached, because nothing listens at its address.
async fn node_without_data() -> Node {
    Node::builder().ephemeral(false).join("/ip4/127.0.0.1/tcp/1").join_wait(Duration::ZERO).start().await.unwrap()
}

#[track_caller]
fn assert_refused<T>(outcome: Result<T, impl Into<Error>>) {
    let error: Error = outcome.err().expect("a refusal").into();
    assert!(error.to_string().contains("has not received the data of its cluster"), "{error}");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn a_node_without_data_neither_reads_nor_writes_documents() {
    let node = node_without_data().await;
    let address: Address = "config/main".parse().unwrap();
    let config = node.collection::<Json>("config").unwrap();
    assert_refused(config.get("main").await);
    assert_refused(config.put("main", &json!({ "db": "default" })).await);
    assert_refused(config.watch().next().await.unwrap());
    assert_refused(node.read(&address));
    assert_refused(node.list("config", "", None, 10));
    assert_refused(node.find("config", &Query::default(), Paging::default()).await);
    let query: NearestQuery = serde_json::from_value(json!({ "vector": [1.0, 0.0] })).unwrap();
    assert_refused(node.nearest("config", query).await);
    assert_refused(node.watch("config/", None));
    for durability in [Durability::Memory, Durability::Local, Durability::Quorum] {
        let patch = DocumentWrite::new(address.clone(), WriteBody::MergePatch(json!({ "db": "default" })));
        assert_refused(node.write(vec![patch], durability).await);
    }
    assert_refused(node.quorum().read(&address).await);
    assert_refused(node.schemas().set("config", &Schema::default()).await);
    assert_refused(node.conflicts().list(&ConflictFilter::default(), 10));
    assert_refused(node.history().read(&address, &Moment::Ago(1_000)).await);
    assert_refused(node.history().versions(&address, None, 10).await);
    assert_refused(node.history().replay("config/", &Moment::Ago(1_000)).await);
    assert!(!node.data().inner.replica.read().state().is_visible("config/main"));
}

#[tokio::test]
async fn a_node_without_data_refuses_the_calls_of_every_application() {
    let node = node_without_data().await;
    let options = LockOptions { wait: Duration::ZERO, ..LockOptions::of("ada") };
    assert_refused(node.lock("l").acquire(&options).await);
    assert_refused(node.tasks().create("t", &TaskSpec::default()).await);
    assert_refused(node.tasks().get("t"));
    assert_refused(node.tasks().cancel("t").await);
    assert_refused(node.tasks().claim("t", &WorkOptions::of("ada")).await);
    assert_refused(node.tasks().list(TaskFilter::default(), None, 10));
    assert_refused(node.tasks().finished(&BTreeSet::from(["t".to_owned()])).await);
    assert_refused(node.queue("q").claim(&WorkOptions::of("ada"), Duration::ZERO).await);
    assert_refused(node.vms().create("db", &VmSpec { cpus: 1, memory_mb: 1, ..VmSpec::default() }).await);
    assert_refused(node.vms().list(None, 10));
    assert_refused(node.vms().run("db", "ada", Duration::from_secs(60), Duration::ZERO).await);
    assert_refused(node.vms().keep_stopped("db", true).await);
    assert_refused(node.workers().register("w", &WorkerSpec::default()).await);
    assert_refused(node.workers().list(&WorkerFilter::default(), None, 10));
    assert_refused(node.workers().drain("w").await);
    assert_refused(node.capacity().get("w"));
    assert_refused(node.services().get("web"));
    assert_refused(node.services().remove("web").await);
    assert_refused(node.instances().list(Some("web"), &[]));
    assert_refused(node.instances().heartbeat("web-1", None, true));
    assert_refused(node.agents("t").list());
    assert_refused(node.agents("t").join("ada", None).await);
    let inbox = Inbox { name: "bob".into(), groups: Vec::new(), task: None };
    assert_refused(node.messages().read(&inbox, &Default::default(), 10).await);
    assert_refused(node.messages().subscribe(inbox, Default::default()));
    assert_refused(node.knowledge().get("k"));
    let key = Key::new("tool", "1").unwrap();
    assert_refused(node.cache().put(&key, &1, &EntryOptions::default()));
    assert_refused(node.cache().invalidate(&Invalidation::Key(key)).await);
    assert_refused(node.access_tokens().list(None, 10));
    assert_refused(node.access_tokens().revoke("ci", "ada").await);
}

//! Tests what a program that embeds a node relies on: the start, the shutdown, its own runtime and its own callbacks.

use std::collections::BTreeSet;
use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use folkmoot_contract::ConflictFilter;
use folkmoot_contract::base::conflict::Status;
use folkmoot_core::clock::{Incarnation, ReplicaId};
use folkmoot_core::conflict::Case;
use folkmoot_core::document::{Edit, Schema};
use folkmoot_core::query::Filter;
use folkmoot_fleet::cache::{EntryOptions, Key};
use folkmoot_fleet::messages::{Inbox, OutgoingMessage};
use folkmoot_fleet::vms::VmSpec;
use folkmoot_handles::{LockOptions, WorkOptions};
use futures::{FutureExt, StreamExt};
use serde_json::{Value as Json, json};
use tokio::time::timeout;

use crate::testing::TestCluster;
use crate::{Builder, CatalogPart, Collection, Durability, Node, RunError, SessionToken};

const LONG: Duration = Duration::from_secs(500);
const LEASE: Duration = Duration::from_secs(60);
const PATIENCE: Duration = Duration::from_secs(60);
/// Nothing listens here.
const NOWHERE: &str = "/ip4/127.0.0.1/tcp/1";

fn notes(node: &Node) -> Collection<Json> {
    node.collection("notes").unwrap()
}

fn joining(name: &str, other: &Node) -> Builder {
    Node::builder().name(name).listen("127.0.0.1:0").join(&other.listen_addresses()[0]).join_wait(PATIENCE)
}

#[track_caller]
fn assert_fails<T>(outcome: Result<T, impl ToString>, cause: &str) {
    let error = outcome.err().expect("an error").to_string();
    assert!(error.contains(cause), "{error}");
}

/// Gives `notes/ID` two concurrent values of the field `v`, which the resolver `mine` must merge.
async fn contest(cluster: &TestCluster, id: &str, values: [i64; 2]) {
    let [ash, oak] = cluster.nodes() else { unreachable!() };
    let schema = json!({ "fields": { "v": { "type": "contested", "resolver": "custom", "custom": "mine" } } });
    ash.schemas().set("notes", &Schema::from_json(&schema.to_string()).unwrap()).await.unwrap();
    cluster.settle().await.unwrap();
    let cut = cluster.partition(&[&[ash], &[oak]]);
    notes(ash).put(id, &json!({ "v": values[0] })).await.unwrap();
    notes(oak).put(id, &json!({ "v": values[1] })).await.unwrap();
    drop(cut);
    cluster.settle().await.unwrap();
}

/// Checks that the node works, that the conflict of `notes/bad` stays open, and that an alert names the resolver.
async fn assert_contained(node: &Node, fault: &str) {
    assert!(node.conflicts().wait_until_current(PATIENCE).await && node.conflicts().wait_until_checked(PATIENCE).await);
    let (conflicts, _) = node.conflicts().list(&ConflictFilter::default(), 10).unwrap();
    let conflict = conflicts.iter().find(|conflict| conflict.document == "notes/bad").unwrap();
    assert_eq!(conflict.status, Status::Unresolved);
    assert!(conflict.cause.as_ref().unwrap().contains(fault), "{conflict:?}");
    let alerts = node.alerts().firing();
    let alert = alerts.iter().find(|alert| alert.kind == "resolver_failed").expect("an alert");
    assert_eq!(alert.subject, "mine");
    assert!(alert.text.contains(fault) && alert.text.contains("notes/bad"), "{}", alert.text);
    assert!(notes(node).get("bad").await.unwrap().is_some());
    notes(node).put(node.name(), &json!({})).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resolver_that_panics_leaves_its_conflict_open_also_after_a_restart() {
    fn sum(case: &Case<'_>) -> Result<Json, String> {
        assert!(case.values().all(|value| value != 13), "unlucky");
        Ok(json!(case.values().filter_map(Json::as_i64).sum::<i64>()))
    }
    let dir = tempfile::tempdir().unwrap();
    let configure =
        |index: usize, node: Builder| node.data_dir(dir.path().join(index.to_string())).resolver("mine", sum);
    let cluster = TestCluster::start_with(2, configure).await.unwrap();
    contest(&cluster, "bad", [1, 13]).await;
    contest(&cluster, "good", [1, 2]).await;
    for node in cluster.nodes() {
        assert_contained(node, "panicked (unlucky)").await;
        assert_eq!(notes(node).get("good").await.unwrap(), Some(json!({ "v": 3 })));
    }
    cluster.shutdown().await;

    let node = configure(0, Node::builder().name("node-1")).start().await.unwrap();
    assert_contained(&node, "panicked (unlucky)").await;
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resolver_that_calls_the_node_fails_and_does_not_deadlock() {
    let calls: [fn(&Node); 5] = [
        |node| _ = notes(node).get("other").now_or_never(),
        |node| _ = notes(node).put("other", &json!({})).now_or_never(),
        |node| _ = node.alerts().list(),
        |node| _ = node.queue("q").depth().now_or_never(),
        |node| _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| node.token())),
    ];
    let check = async |call: fn(&Node)| {
        let own: [Arc<OnceLock<Node>>; 2] = Default::default();
        let configure = |index: usize, node: Builder| {
            let own = Arc::downgrade(&own[index]);
            node.resolver("mine", move |_| {
                own.upgrade().iter().filter_map(|own| own.get()).for_each(call);
                Ok(json!(0))
            })
        };
        let cluster = TestCluster::start_with(2, configure).await.unwrap();
        own.iter().zip(cluster.nodes()).for_each(|(own, node)| own.set(node.clone()).unwrap());
        contest(&cluster, "bad", [1, 2]).await;
        for node in cluster.nodes() {
            assert_contained(node, "called the node").await;
            assert_eq!(notes(node).get("other").await.unwrap(), None);
        }
        cluster.shutdown().await;
    };
    futures::future::join_all(calls.map(&check)).await;
}

#[tokio::test]
async fn no_other_callback_breaks_the_node() {
    let node = Node::builder().start().await.unwrap();
    let quoting = OutgoingMessage { about: Some("notes/a".into()), ..OutgoingMessage::new("ada", "bob", json!(1)) };
    node.messages().send(&quoting, Durability::Local).await.unwrap();
    let inbox = Inbox { name: "bob".into(), groups: Vec::new(), task: None };
    let own = notes(&node);
    let readers = [
        (node.messages().limited_to(|_| panic!("planted")), 0),
        (node.messages().limited_to(move |_| own.get("a").now_or_never().is_some_and(|read| read.is_ok())), 0),
        (node.messages().limited_to(|_| true), 1),
    ];
    for (reader, count) in readers {
        assert_eq!(reader.read(&inbox, &Default::default(), 10).await.unwrap().messages().count(), count);
    }
    node.cluster().announce(|| panic!("planted"));
    notes(&node).put("a", &json!({})).await.unwrap();
    let own = notes(&node);
    let update = tokio::spawn(async move { own.update("a", |_| panic!("planted")).await });
    assert!(update.await.unwrap_err().is_panic());
    notes(&node).update("a", |note| note["v"] = json!(1)).await.unwrap();
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_first_join_a_node_has_the_data_and_can_take_a_lock() {
    let cluster = TestCluster::start(3).await.unwrap();
    let first = &cluster.nodes()[0];
    notes(first).put("config", &json!({ "by": "cluster" })).await.unwrap();
    for is_ephemeral in [true, false] {
        let name = format!("new-{is_ephemeral}");
        let node = joining(&name, first).ephemeral(is_ephemeral).vote(false).start().await.unwrap();
        assert_fails(notes(&node).create("config", &json!({ "by": "newcomer" })).await, "does not meet the condition");
        let _held = node
            .lock(&name)
            .acquire(&LockOptions { lease: LEASE, wait: PATIENCE, ..LockOptions::of("ada") })
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn a_first_join_gives_up_waiting_at_its_limit_and_ready_waits_on() {
    let cluster = TestCluster::start(1).await.unwrap();
    let first = &cluster.nodes()[0];
    notes(first).put("a", &json!({})).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let alone = Node::builder().name("oak").data_dir(dir.path()).join(NOWHERE).join_wait(Duration::from_millis(50));
    let node = alone.start().await.unwrap();
    assert!(node.lacks_data().is_some());
    let (ready, stopped) = tokio::join!(biased; node.ready(), node.shutdown());
    assert_fails(ready, "it was shut down");
    stopped.unwrap();

    first.chaos().set_blocked([node.id()]);
    let node = joining("oak", first).data_dir(dir.path()).join_wait(Duration::ZERO).start().await.unwrap();
    let lock = node.lock("l");
    let options = LockOptions { lease: LEASE, wait: PATIENCE, ..LockOptions::of("ada") };
    let mut acquired = pin!(lock.acquire(&options));
    assert!(node.ready().now_or_never().is_none() && acquired.as_mut().now_or_never().is_none());
    first.chaos().set_blocked([]);
    timeout(PATIENCE, node.ready()).await.unwrap().unwrap();
    assert!(notes(&node).get("a").await.unwrap().is_some());
    let _held = acquired.await.unwrap();
}

#[tokio::test]
async fn a_restart_waits_for_no_peer_but_a_vm_waits_for_the_first_links() {
    let cluster = TestCluster::start(1).await.unwrap();
    let first = &cluster.nodes()[0];
    notes(first).put("a", &json!({})).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let builder = joining("oak", first).data_dir(dir.path()).vote(false).join_wait(LONG);
    let node = builder.clone().start().await.unwrap();
    node.shutdown().await.unwrap();

    first.chaos().set_blocked([node.id()]);
    let node = timeout(PATIENCE, builder.start()).await.unwrap().unwrap();
    timeout(PATIENCE, node.ready()).await.unwrap().unwrap();
    assert!(notes(&node).get("a").await.unwrap().is_some());
    let vms = node.vms();
    vms.create("db", &VmSpec { cpus: 1, memory_mb: 1, ..VmSpec::default() }).await.unwrap();
    assert!(vms.run("db", "oak", LEASE, LONG).now_or_never().is_none());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_first_join_fails_if_the_cluster_refuses_the_node() {
    let cluster = TestCluster::start(1).await.unwrap();
    let first = &cluster.nodes()[0];
    let refused = joining(first.name(), first).start().await;
    assert!(matches!(&refused, Err(RunError::Denied(why)) if why.contains("is taken")), "{refused:?}");
}

#[tokio::test]
async fn a_shutdown_ends_all_watches_and_waits() {
    let node = Node::builder().start().await.unwrap();
    let lock = node.lock("l");
    let queue = node.queue("q");
    let vms = node.vms();
    let instances = node.instances();
    let _held =
        lock.acquire(&LockOptions { lease: LEASE, wait: Duration::ZERO, ..LockOptions::of("ada") }).await.unwrap();
    vms.create("db", &VmSpec { cpus: 1, memory_mb: 1, ..VmSpec::default() }).await.unwrap();
    let _run = vms.run("db", "ash", LEASE, Duration::ZERO).await.unwrap();
    let unknown = SessionToken::of_write(ReplicaId { node: node.id(), incarnation: Incarnation([7; 16]) }.key(), 1);
    let watch = node.watch("notes/", None).unwrap();
    let typed = notes(&node).watch();
    let filtered = node.watch_where("notes", Filter::parse("v == 2").unwrap(), None).unwrap();
    let inbox = Inbox { name: "bob".into(), groups: Vec::new(), task: None };
    let messages = node.messages().subscribe(inbox, Default::default()).unwrap();
    let work = async {
        let mut rounds = 0;
        while queue.claim(&WorkOptions { lease: LEASE, ..WorkOptions::of("bob") }, LONG).await.is_ok() {
            rounds += 1;
            assert!(rounds < 2, "the loop of a worker spins");
        }
    };
    let cause = "it was shut down";
    let waits = async {
        tokio::join!(
            biased;
            watch.count(),
            typed.count(),
            messages.count(),
            async { assert_fails(filtered.collect::<Vec<_>>().await.pop().unwrap(), cause) },
            async { assert_fails(node.wait_for(&unknown, LONG).await, cause) },
            async { assert_fails(node.data().write(Vec::new(), Durability::Replicas(2)).await, cause) },
            async { assert_fails(node.tasks().finished(&BTreeSet::from(["t".to_owned()])).await, cause) },
            async { assert_fails(instances.changed(CatalogPart::All, instances.index(CatalogPart::All)).await, cause) },
            async { assert_fails::<()>(Err(node.cluster().refused().await), cause) },
            async {
                let options = LockOptions { lease: LEASE, wait: LONG, ..LockOptions::of("bob") };
                assert!(lock.acquire(&options).await.is_err());
            },
            async { assert!(vms.run("db", "oak", LEASE, LONG).await.is_err()) },
            async { assert!(!node.broken().await.is_bug()) },
            work,
            async {
                let worked = queue.work(&WorkOptions::of("cleo"), pending(), |_| async { Ok(json!(1)) }).await;
                assert!(worked.is_err());
            },
            async { node.shutdown().await.unwrap() },
        );
    };
    timeout(Duration::from_secs(30), waits).await.expect("no caller keeps waiting");
    assert_fails(notes(&node).get("a").await, cause);
    assert_fails(notes(&node).watch().next().await.unwrap(), cause);
    assert_fails(node.ready().await, cause);
    assert_fails(notes(&node).put("a", &json!({})).await, "shutting down");
    assert!(queue.claim(&WorkOptions { lease: LEASE, ..WorkOptions::of("bob") }, LONG).await.is_err());
    node.shutdown().await.expect("a second call has the result of the first");
}

#[tokio::test]
async fn a_write_that_the_shutdown_has_saved_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::builder().data_dir(dir.path()).start().await.unwrap();
    let notes = notes(&node);
    let note = json!({});
    let mut put = pin!(notes.put("a", &note).fuse());
    let early = put.as_mut().now_or_never();
    node.shutdown().await.unwrap();
    match early {
        Some(written) => written.unwrap(),
        None => put.await.unwrap(),
    };
}

#[tokio::test(flavor = "multi_thread")]
async fn large_documents_can_be_written_and_read_in_a_local_set() {
    let node = Node::builder().start().await.unwrap();
    let write_and_read = async |node: Node, id: &str| {
        let note = json!({ "text": "x".repeat(200_000) });
        notes(&node).put(id, &note).await.unwrap();
        assert!(notes(&node).get(id).await.unwrap() == Some(note));
        notes(&node).list().await.unwrap().len()
    };
    let local = tokio::task::LocalSet::new();
    assert_eq!(local.run_until(write_and_read(node.clone(), "a")).await, 1);
    let task = local.spawn_local(async move { write_and_read(node, "b").await });
    assert_eq!(local.run_until(task).await.unwrap(), 2);
}

#[tokio::test]
async fn a_loop_of_writes_lets_the_other_tasks_of_its_thread_run() {
    async fn check(writes_max: usize, write: impl AsyncFn(usize)) {
        let has_run = Arc::new(AtomicBool::new(false));
        let flag = has_run.clone();
        tokio::spawn(async move { flag.store(true, Ordering::Relaxed) });
        for count in 0.. {
            write(count).await;
            if has_run.load(Ordering::Relaxed) {
                break;
            }
            assert!(count < writes_max, "no other task has run");
        }
    }
    let node = Node::builder().start().await.unwrap();
    let notes = notes(&node).durability(Durability::Memory);
    let message = OutgoingMessage::new("ada", "bob", json!(1));
    check(500, async |count| _ = notes.put("a", &json!({ "v": count })).await.unwrap()).await;
    check(500, async |_| _ = notes.incr("b", "v", 1).await.unwrap()).await;
    check(500, async |_| _ = notes.delete("missing").await.unwrap_err()).await;
    check(500, async |_| _ = node.messages().send(&message, Durability::Memory).await.unwrap()).await;
    check(5, async |count| _ = notes.put("c", &json!({ "v": "x".repeat(30_000 + count) })).await.unwrap()).await;
}

#[tokio::test]
async fn no_write_stores_null_for_a_number_that_is_not_finite() {
    let node = Node::builder().start().await.unwrap();
    let notes = notes(&node);
    let before = json!({ "v": 1.5 });
    notes.put("a", &before).await.unwrap();
    let key = Key::new("tool", "k").unwrap();
    let cause = "infinite or NaN";
    for number in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
        let edits = [
            Edit::set("v", number),
            Edit::set("v", number as f32),
            Edit::set("v", vec![Some(number)]),
            Edit::set_key("m", "k", number),
            Edit::add("s", number),
            Edit::remove("s", number),
        ];
        for edit in edits {
            for durability in [Durability::Local, Durability::Quorum] {
                let notes = self::notes(&node).durability(durability);
                assert_fails(notes.edit("a", vec![Edit::set("other", 1), edit.clone()]).await, cause);
            }
        }
        assert_fails(notes.add("a", "s", number).await, cause);
        assert_fails(notes.remove("a", "s", number).await, cause);
        assert_fails(node.cache().put(&key, &[number], &EntryOptions::default()), cause);
    }
    assert_eq!(notes.get("a").await.unwrap(), Some(before));
    assert!(node.cache().get(&key).is_none());
    notes.edit("a", vec![Edit::set("v", None::<f64>)]).await.expect("null itself is a value");
}

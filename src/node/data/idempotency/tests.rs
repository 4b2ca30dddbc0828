use std::time::Duration;

use folkmoot_contract::Durability;
use folkmoot_core::document::schema::FIELDS_MAX;
use folkmoot_core::document::{Address, Edit};
use folkmoot_core::engine::Now;
use futures::StreamExt;
use serde_json::{Value as Json, json};

use super::*;
use crate::handle::with_idempotency_key;
use crate::{DocumentWrite, Missing, Node, Receipt, WriteBody};
use folkmoot_fleet::upkeep::idempotency::next_expired;

const DAY: Duration = Duration::from_secs(24 * 3_600);
const DAY_MS: u64 = DAY.as_millis() as u64;

fn address() -> Address {
    Address::new("stats", "today").unwrap()
}

fn increment(by: i64) -> DocumentWrite {
    let edits = vec![Edit::Incr { field: "n".into(), by }];
    DocumentWrite { missing: Missing::Create, ..DocumentWrite::edit(address(), edits) }
}

async fn incr(node: &Node, key: &str, by: i64) -> Result<Receipt, IdempotencyError> {
    let written = node.write_once(&key.parse().unwrap(), vec![increment(by)], Durability::Local).await;
    written.map_err(|error| error.downcast().unwrap())
}

fn counter(node: &Node) -> Json {
    node.read(&address()).unwrap().document.unwrap().view.fields["n"].clone()
}

/// The number of records that the node would delete at this time.
fn expired(node: &Node, wall_later_ms: u64, mono_later_ms: u64) -> usize {
    let now = node.data().now();
    let now = Now { wall_ms: now.wall_ms + wall_later_ms, mono_us: now.mono_us + mono_later_ms * 1_000 };
    next_expired(&node.data().inner.replica.read(), None, DAY, now).selected.len()
}

#[tokio::test]
async fn a_put_that_is_too_large_says_that_it_was_an_edit_also_to_a_repeat() {
    let node = Node::builder().start().await.unwrap();
    let put = async |key: &str, fields: usize| {
        let fields = (0..fields).map(|n| (format!("f{n}"), json!(n))).collect();
        let writes = vec![DocumentWrite::new(address(), WriteBody::Put(fields))];
        node.write_once(&key.parse().unwrap(), writes, Durability::Local).await.unwrap()
    };
    for key in ["create", "replace", "replace"] {
        assert!(!put(key, FIELDS_MAX).await.put_as_edit, "{key}");
    }
    let first = put("large", FIELDS_MAX + 1).await;
    let repeat = put("large", FIELDS_MAX + 1).await;
    assert!(first.put_as_edit && repeat.put_as_edit && repeat.replayed);
    assert_eq!(repeat.dot, first.dot);
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_repeat_changes_nothing_and_gets_the_first_receipt() {
    let node = Node::builder().start().await.unwrap();
    let first = incr(&node, "a", 5).await.unwrap();
    incr(&node, "b", 1).await.unwrap();
    let repeat = incr(&node, "a", 5).await.unwrap();
    assert_eq!((first.replayed, repeat.replayed), (false, true));
    assert_eq!(repeat.dot, first.dot);
    assert_eq!(Vec::from_iter(repeat.token.writes()), Vec::from_iter(first.token.writes()));
    assert_eq!(incr(&node, "a", 6).await.unwrap_err(), IdempotencyError::Reused);
    let edits = vec![Edit::Incr { field: "n".into(), by: 5 }];
    let stats = node.collection::<Json>("stats").unwrap();
    assert!(stats.edit_once(&"a".parse().unwrap(), "today", edits).await.unwrap().replayed);
    assert_eq!(counter(&node), json!(6));
}

#[tokio::test]
async fn each_scope_has_its_own_keys() {
    let node = Node::builder().start().await.unwrap();
    for (scope, key) in [("ci", "x1"), ("cix", "1"), ("", "x1"), ("ci", "x1")] {
        let keyed = with_idempotency_key(&node, scope, &key.parse().unwrap(), &[]).unwrap();
        let write =
            async { Ok::<_, IdempotencyError>(keyed.data().write(vec![increment(1)], Durability::Local).await?) };
        run_once(keyed.data(), Durability::Local, write).await.unwrap();
    }
    assert_eq!(counter(&node), json!(3));
}

/// The repeat overtakes a request that has already found the key unused.
#[tokio::test]
async fn a_request_that_loses_the_race_gets_the_answer_of_the_winner() {
    let node = Node::builder().start().await.unwrap();
    for (key, write) in [("incr", increment(1)), ("delete", DocumentWrite::new(address(), WriteBody::Delete))] {
        let [slow, fast] = [(); 2].map(|()| with_idempotency_key(&node, "", &key.parse().unwrap(), &[]).unwrap());
        let overtaken = async {
            fast.data().write(vec![write.clone()], Durability::Local).await?;
            Ok::<_, IdempotencyError>(slow.data().write(vec![write.clone()], Durability::Local).await?)
        };
        assert!(
            matches!(run_once(slow.data(), Durability::Local, overtaken).await, Ok(IdempotentOutcome::Repeat(_))),
            "{key}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_repeats_of_a_large_write_are_applied_once() {
    let node = Node::builder().start().await.unwrap();
    let large = json!({ "a": vec![0; 50_000] }).as_object().unwrap().clone();
    let writes = vec![DocumentWrite::new(Address::new("docs", "1").unwrap(), WriteBody::Put(large)), increment(1)];
    let repeats = (0..8).map(|_| {
        let node = node.clone();
        let writes = writes.clone();
        tokio::spawn(async move { node.write_once(&"k".parse().unwrap(), writes, Durability::Local).await.unwrap() })
    });
    let receipts = futures::future::try_join_all(repeats).await.unwrap();
    assert_eq!((receipts.iter().filter(|receipt| !receipt.replayed).count(), counter(&node)), (1, json!(1)));
}

#[tokio::test]
async fn at_the_limit_new_keys_are_refused_and_old_keys_still_work() {
    let node = Node::builder().idempotency(KeyRetention { age: DAY, keys_max: 2 }).start().await.unwrap();
    incr(&node, "a", 1).await.unwrap();
    incr(&node, "b", 1).await.unwrap();
    assert_eq!(incr(&node, "c", 1).await.unwrap_err(), IdempotencyError::Full(2));
    assert!(incr(&node, "a", 1).await.unwrap().replayed);
    node.write(vec![increment(10)], Durability::Local).await.unwrap();
    assert_eq!(counter(&node), json!(12));
}

#[tokio::test]
async fn a_watch_and_the_counts_leave_out_records() {
    let node = Node::builder().start().await.unwrap();
    let before = node.cluster().status().documents;
    let mut changes = node.watch("", None).unwrap();
    incr(&node, "a", 1).await.unwrap();
    let last = DocumentWrite { address: Address::new("stats", "last").unwrap(), ..increment(1) };
    node.write(vec![last], Durability::Local).await.unwrap();
    while let Some(change) = changes.next().await.filter(|change| change.address.id() != "last") {
        assert_ne!(change.address.collection(), "idempotency");
    }
    assert_eq!(node.cluster().status().documents, before + 2);
    assert!(!node.cluster().status().collections.contains_key("idempotency"));
}

#[tokio::test]
async fn a_jump_of_the_wall_clock_expires_no_record() {
    let node = Node::builder().start().await.unwrap();
    incr(&node, "a", 1).await.unwrap();
    assert_eq!(expired(&node, 9 * DAY_MS, 0), 0);
    assert_eq!(expired(&node, DAY_MS - 60_000, DAY_MS - 60_000), 0);
    assert_eq!(expired(&node, 0, DAY_MS), 1, "the monotonic clock is enough");
}

#[tokio::test]
async fn after_a_restart_a_single_node_uses_its_wall_clock() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::builder().data_dir(dir.path()).start().await.unwrap();
    incr(&node, "a", 1).await.unwrap();
    node.shutdown().await.unwrap();
    let node = Node::builder().data_dir(dir.path()).start().await.unwrap();
    assert_eq!((expired(&node, DAY_MS - 60_000, 0), expired(&node, DAY_MS, 0)), (0, 1));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn after_a_catch_up_one_wrong_clock_expires_no_record() {
    let listening = |name: &str| Node::builder().name(name).listen("/ip4/127.0.0.1/tcp/0");
    let writer = listening("oak").start().await.unwrap();
    incr(&writer, "a", 1).await.unwrap();
    let late = listening("elm").join(&writer.listen_addresses()[0]).start().await.unwrap();
    let has_record = || {
        record_count(&late.data().inner.replica.read()) == 1
            && late.data().inner.replica.read().membership().has_caught_up()
    };
    assert!(late.data().inner.wait_until(Duration::from_secs(20), has_record).await);
    assert_eq!(expired(&late, 9 * DAY_MS, 0), 0, "the writer's clock disagrees");
    writer.shutdown().await.unwrap();
    assert!(
        late.data()
            .inner
            .wait_until(Duration::from_secs(20), || !late
                .data()
                .inner
                .replica
                .read()
                .membership()
                .unreachable()
                .is_empty())
            .await
    );
    assert_eq!(expired(&late, 9 * DAY_MS, 0), 0, "no other clock agrees");
    late.shutdown().await.unwrap();
}

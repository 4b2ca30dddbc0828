//! Reads and restores with wrong clocks, without a cluster, and with doubtful names.

use std::path::Path;

use folkmoot_contract::{Coverage, Durability, RestoreReport, RestoreRequest, Time};
use folkmoot_core::clock::HybridTime;
use folkmoot_core::document::Edit;
use folkmoot_core::engine::Now;
use folkmoot_core::history::archive::Selection;
use futures::{FutureExt, StreamExt};
use serde_json::{Value, json};

use super::versions::replay_where;
use super::{Moment, PastError};
use crate::store::StoreKind;
use crate::{DocumentWrite, Node, WriteBody};

async fn write(node: &Node, name: &str, body: WriteBody) {
    node.write(vec![DocumentWrite::new(name.parse().unwrap(), body)], Durability::Local).await.unwrap();
}

pub async fn put(node: &Node, name: &str, fields: Value) {
    write(node, name, WriteBody::Put(fields.as_object().unwrap().clone())).await;
}

/// Null for a missing document.
pub fn fields(node: &Node, name: &str) -> Value {
    node.read(&name.parse().unwrap()).unwrap().document.map(|resolved| resolved.view.fields).into()
}

pub fn now(node: &Node) -> String {
    Time(node.history().next_stamp().unwrap()).to_string()
}

async fn read_at(node: &Node, name: &str, at: &str) -> (Value, Coverage) {
    let (resolved, coverage) = node.history().read(&name.parse().unwrap(), &at.parse().unwrap()).await.unwrap();
    (resolved.map(|resolved| resolved.view.fields).into(), coverage)
}

async fn restore(node: &Node, documents: &str, at: &str, force: bool) -> Result<RestoreReport, PastError> {
    let documents = documents.to_owned();
    let at = at.to_owned();
    let restored = node.history().restore(&RestoreRequest { documents, at, force, ..RestoreRequest::default() }).await;
    restored.map_err(|error| error.downcast().unwrap())
}

fn left_alone(report: &RestoreReport) -> Vec<&str> {
    report.left_alone.iter().map(|left| left.document.as_str()).collect()
}

/// The host's clock is a day ahead for a moment. The node's stamps stay ahead until it restarts.
pub fn jump(node: &Node) {
    node.data()
        .inner
        .with_replica(|replica, now| replica.next_stamp(Now { wall_ms: now.wall_ms + 86_400_000, ..now }))
        .unwrap();
}

async fn start(dir: &Path) -> Node {
    Node::builder().data_dir(dir).store(StoreKind::Redb).start().await.unwrap()
}

#[tokio::test]
async fn a_deletion_in_the_future_is_not_undone_and_does_not_spread() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    put(&node, "c/gone", json!({ "v": 1 })).await;
    jump(&node);
    write(&node, "c/gone", WriteBody::Delete).await;
    node.shutdown().await.unwrap();
    drop(node);

    let node = start(dir.path()).await;
    // The node collects the tombstones, so that only the history knows the deletion.
    let is_collected = || node.data().inner.replica.read().state().document("c/gone").is_none();
    assert!(node.data().inner.wait_until(std::time::Duration::from_secs(30), is_collected).await);
    put(&node, "c/other", json!({ "v": "good" })).await;
    let at = now(&node);
    let (_, coverage) = read_at(&node, "c/gone", &at).await;
    assert!(coverage.clock_ahead && !coverage.complete && coverage.warnings().len() == 1, "{coverage:?}");
    for (force, gone) in [(false, Value::Null), (true, json!({ "v": 1 }))] {
        put(&node, "c/other", json!({ "v": "mistake" })).await;
        let report = restore(&node, "c/", &at, force).await.unwrap();
        assert_eq!((fields(&node, "c/gone"), left_alone(&report).is_empty()), (gone, force));
        let (other, coverage) = read_at(&node, "c/other", &now(&node)).await;
        assert_eq!((other, coverage.complete), (json!({ "v": "good" }), true));
    }
}

#[tokio::test]
async fn a_forced_restore_does_not_move_other_documents_into_the_future() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    put(&node, "c/other", json!({ "v": "good" })).await;
    let at = now(&node);
    put(&node, "c/other", json!({ "v": "mistake" })).await;
    jump(&node);
    put(&node, "c/ahead", json!({ "v": 1 })).await;
    node.shutdown().await.unwrap();
    drop(node);

    let node = start(dir.path()).await;
    assert_eq!(restore(&node, "c/", &at, true).await.unwrap().deleted, 1);
    assert_eq!(read_at(&node, "c/other", &now(&node)).await.0, json!({ "v": "good" }));
}

#[tokio::test]
async fn a_gap_after_a_clock_that_was_ahead_blocks_only_the_documents_with_future_stamps() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    put(&node, "c/other", json!({ "v": "good" })).await;
    jump(&node);
    put(&node, "c/ahead", json!({ "v": 1 })).await;
    node.shutdown().await.unwrap();
    drop(node);
    std::fs::remove_dir_all(dir.path().join("history")).unwrap();

    let node = start(dir.path()).await;
    // The upkeep closes the gap in this way, after 10 s.
    node.write(Vec::new(), Durability::Local).await.unwrap();
    let snapshot = node.data().inner.replica.read().base_snapshot().finish();
    node.data().inner.io.history.archive.add_base(snapshot, node.history().next_stamp().unwrap()).unwrap();
    let at = now(&node);
    put(&node, "c/other", json!({ "v": "mistake" })).await;
    assert!(read_at(&node, "c/other", &at).await.1.complete);
    for (prefix, is_complete) in [("c/other", true), ("c/ahead", false)] {
        assert_eq!(
            node.history().replay(prefix, &at.parse().unwrap()).await.unwrap().1.complete,
            is_complete,
            "{prefix}"
        );
        let history = node.history().versions(&prefix.parse().unwrap(), None, 10).await.unwrap();
        assert_eq!(history.coverage.complete, is_complete, "{prefix}");
    }
    assert_eq!(left_alone(&restore(&node, "c/", &at, false).await.unwrap()), ["c/ahead"]);
    assert_eq!([fields(&node, "c/ahead"), fields(&node, "c/other")], [json!({ "v": 1 }), json!({ "v": "good" })]);
}

#[tokio::test]
async fn after_a_jump_of_the_clock_a_restore_deletes_no_older_document() {
    let node = Node::builder().start().await.unwrap();
    jump(&node);
    put(&node, "c/older", json!({ "v": 1 })).await;
    let by_wall = Time(HybridTime::end_of_ms(node.wall_ms())).to_string();
    let by_stamp = now(&node);
    put(&node, "c/newer", json!({ "v": 1 })).await;
    assert!(!read_at(&node, "c/older", &by_wall).await.1.complete);
    assert_eq!(left_alone(&restore(&node, "c/", &by_wall, false).await.unwrap()), ["c/newer", "c/older"]);
    // A time that `history` printed is still exact.
    restore(&node, "c/", &by_stamp, false).await.unwrap();
    assert_eq!([fields(&node, "c/older"), fields(&node, "c/newer")], [json!({ "v": 1 }), Value::Null]);
}

#[tokio::test]
async fn a_restore_refuses_a_name_that_selects_nothing_or_has_two_meanings() {
    let node = Node::builder().start().await.unwrap();
    let at = now(&node);
    for name in ["s/*", "s/a", "s/b"] {
        put(&node, name, json!({})).await;
    }
    assert!(matches!(restore(&node, "typo/", &at, false).await, Err(PastError::NoDocument { .. })));
    assert!(matches!(restore(&node, "s/*", &at, false).await, Err(PastError::Ambiguous(_))));
    assert_eq!(restore(&node, "=s/*", &at, false).await.unwrap().deleted, 1);
    assert_eq!(restore(&node, "s/*", &at, false).await.unwrap().deleted, 2);
}

#[tokio::test]
async fn a_replay_shows_every_version_of_a_busy_document() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::builder().data_dir(dir.path()).start().await.unwrap();
    let version = |n: u64| if n % 10 == 9 { Value::Null } else { json!({ "n": n, "keys": { n.to_string(): 1 } }) };
    let versions: Vec<Value> = (0..50).map(version).collect();
    for fields in &versions {
        write(&node, "busy/a", fields.as_object().cloned().map_or(WriteBody::Delete, WriteBody::Put)).await;
    }
    let (changes, _) = node.history().replay("busy/", &Moment::At(HybridTime(0))).await.unwrap();
    let replayed = changes.map(|change| Value::from(change.unwrap().document.map(|resolved| resolved.view.fields)));
    assert_eq!(replayed.collect::<Vec<_>>().await, versions);

    let (mut unwanted, _) = replay_where(node.data(), |_| false, "busy/", &Moment::At(HybridTime(0))).await.unwrap();
    assert!(unwanted.next().now_or_never().is_none(), "the reader can end a replay that has no changes for it");
    assert!(unwanted.next().await.is_none());
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_read_of_the_past_warns_of_a_write_whose_clock_was_far_behind() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    jump(&node);
    for name in ["changed/a", "deleted/a", "emptied/a", "untouched/a"] {
        put(&node, name, json!({ "v": 1 })).await;
    }
    let at = Time(HybridTime::end_of_ms(node.history().next_stamp().unwrap().ms())).to_string();
    node.shutdown().await.unwrap();
    drop(node);

    let node = start(dir.path()).await;
    put(&node, "changed/a", json!({ "v": 2 })).await;
    write(&node, "deleted/a", WriteBody::Delete).await;
    write(&node, "emptied/a", WriteBody::Edits(vec![Edit::Unset { field: "v".into() }])).await;
    let history = node.history();
    let moment = at.parse().unwrap();
    for (collection, is_undated) in [("changed", true), ("deleted", true), ("emptied", true), ("untouched", false)] {
        let (_, read) = read_at(&node, &format!("{collection}/a"), &at).await;
        let list = history.list(collection, "", None, 10, &moment).await.unwrap();
        let diff =
            history.diff(&Selection::prefix(&format!("{collection}/")), &moment, &Moment::Now, 10).await.unwrap();
        let warnings = [read, list.coverage, diff.from].map(|coverage| coverage.clock_behind);
        assert_eq!(warnings, [is_undated; 3], "{collection}");
    }
}

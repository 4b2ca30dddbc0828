use std::sync::atomic::Ordering;
use std::time::Duration;

use folkmoot_contract::Durability;
use folkmoot_core::document::Edit;
use folkmoot_core::query::Filter;
use folkmoot_handles::CollectionEvent;
use futures::{FutureExt, Stream, StreamExt};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::*;
use crate::data::find::matching_names;
use crate::data::watch::overflow_ring;
use crate::{DocumentWrite, Node, Position, Query, WatchError, WriteBody};

async fn write(node: &Node, name: &str, body: WriteBody) {
    node.write(vec![DocumentWrite::new(name.parse().unwrap(), body)], Durability::Memory).await.unwrap();
}

async fn put(node: &Node, name: &str, fields: Json) {
    write(node, name, WriteBody::Put(fields.as_object().unwrap().clone())).await;
}

fn watch(node: &Node, filter: &str, since: Option<Position>) -> Result<FilterEvents, WatchError> {
    node.watch_where("c", Filter::parse(filter).unwrap(), since)
}

async fn next<S: Stream + Unpin>(events: &mut S) -> Option<S::Item> {
    tokio::time::timeout(Duration::from_secs(20), events.next()).await.unwrap()
}

/// Checks the next events. Returns the position of the last one.
async fn expect(events: &mut FilterEvents, wanted: &[&str]) -> Position {
    let mut last = None;
    for wanted in wanted {
        let (position, event) = next(events).await.unwrap().unwrap();
        let line = match event {
            FilterEvent::Enter { id, .. } => format!("enter {id}"),
            FilterEvent::Update { id, .. } => format!("update {id}"),
            FilterEvent::Leave { id, deleted } => format!("{} {id}", if deleted { "delete" } else { "leave" }),
            FilterEvent::Synced { documents } => format!("synced {documents}"),
        };
        assert_eq!(line, *wanted);
        last = Some(position);
    }
    last.unwrap()
}

#[tokio::test]
async fn a_reader_that_falls_behind_the_ring_gets_exactly_the_differences() {
    let node = Node::builder().start().await.unwrap();
    for id in ["changed", "deleted", "left", "same"] {
        put(&node, &format!("c/{id}"), json!({ "n": 1 })).await;
    }
    put(&node, "cc/other", json!({ "n": 1 })).await;
    let mut events = watch(&node, "n > 0", None).unwrap();
    expect(&mut events, &["enter changed", "enter deleted", "enter left", "enter same", "synced 4"]).await;
    write(&node, "c/deleted", WriteBody::Delete).await;
    for (name, n) in [("c/changed", 2), ("c/left", 0), ("c/new", 1)] {
        put(&node, name, json!({ "n": n })).await;
    }
    overflow_ring(node.data());
    expect(&mut events, &["update changed", "delete deleted", "leave left", "enter new"]).await;
    put(&node, "c/z", json!({ "n": 1 })).await;
    expect(&mut events, &["enter z"]).await;
}

#[tokio::test]
async fn the_initial_state_spans_several_searches_and_can_be_resumed_between_them() {
    let node = Node::builder().start().await.unwrap();
    let ids: Vec<String> = (0..session::NAMES_AT_ONCE + 2).map(|n| format!("{n:04}")).collect();
    for id in &ids {
        put(&node, &format!("c/{id}"), json!({})).await;
    }
    let lines: Vec<String> = ids.iter().map(|id| format!("enter {id}")).collect();
    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
    let mut events = watch(&node, "true", None).unwrap();
    let received = expect(&mut events, &lines[..1_000]).await;
    expect(&mut events, &lines[1_000..=session::NAMES_AT_ONCE]).await;
    let mut events = watch(&node, "true", Some(received)).unwrap();
    expect(&mut events, &lines[1_000..]).await;
    expect(&mut events, &[&format!("synced {}", ids.len())]).await;
}

#[tokio::test]
async fn a_schema_or_a_policy_moves_documents_that_nobody_wrote() {
    let node = Node::builder().start().await.unwrap();
    put(&node, "c/a", json!({})).await;
    let siblings = Edit::Siblings { field: "n".into(), key: None, values: vec![json!(1), json!(9)] };
    write(&node, "c/a", WriteBody::Edits(vec![siblings])).await;
    let mut events = watch(&node, "n > 5", None).unwrap();
    expect(&mut events, &["synced 0"]).await;
    assert!(events.next().now_or_never().is_none());
    let schema = json!({ "fields": { "n": { "type": "contested", "resolver": "max" } } });
    put(&node, "schemas/c", json!({ "definition": schema })).await;
    expect(&mut events, &["enter a"]).await;
    let policy = json!({ "rules": [{ "name": "low", "resolver": "min" }] });
    put(&node, "policies/p", json!({ "definition": policy })).await;
    expect(&mut events, &["leave a"]).await;
}

#[tokio::test]
async fn a_task_without_a_stored_state_is_pending_in_watches_and_counts() {
    let node = Node::builder().start().await.unwrap();
    put(&node, "tasks/a", json!({ "payload": 1 })).await;
    put(&node, "tasks/a/agents/ada", json!({ "agent_role": "lead" })).await;
    let filter = Filter::parse("state == 'pending' && attempt == 0 && !cancel").unwrap();
    let mut events = node.watch_where("tasks", filter, None).unwrap();
    expect(&mut events, &["enter a", "synced 1"]).await;
    let query = Query { count_by: Some("state".to_owned()), ..Query::default() };
    let groups = node.find("tasks", &query, Default::default()).await.unwrap().groups.unwrap();
    assert!(groups.iter().any(|group| group.value == "pending" && group.count == 1), "{groups:?}");
}

#[tokio::test]
async fn a_resumed_watch_ends_the_old_stream_and_needs_the_same_filter() {
    let node = Node::builder().start().await.unwrap();
    put(&node, "c/a", json!({ "n": 1 })).await;
    let mut old = watch(&node, "n > 0", None).unwrap();
    let entered = expect(&mut old, &["enter a"]).await;
    let synced = expect(&mut old, &["synced 1"]).await;
    assert_eq!(watch(&node, "n > 1", Some(entered)).err(), Some(WatchError::Forgotten));
    let mut new = watch(&node, "n > 0", Some(entered)).unwrap();
    assert!(next(&mut old).await.is_none());
    expect(&mut new, &["synced 1"]).await;
    assert_eq!(watch(&node, "n > 0", Some(synced)).err(), Some(WatchError::Forgotten), "this event was undone");
}

#[tokio::test]
async fn at_the_memory_limit_broken_watches_go_first_and_then_a_watch_fails() {
    let node = Node::builder().start().await.unwrap();
    put(&node, "c/a", json!({})).await;
    let broken = expect(&mut watch(&node, "true", None).unwrap(), &["enter a"]).await;
    node.data().state.filtered.usage.documents.fetch_add(WATCHED_MAX - 1, Ordering::Relaxed);
    let mut events = watch(&node, "true", None).unwrap();
    expect(&mut events, &["enter a", "synced 1"]).await;
    assert_eq!(watch(&node, "true", Some(broken)).err(), Some(WatchError::Forgotten));
    put(&node, "c/b", json!({})).await;
    assert_eq!(next(&mut events).await, Some(Err(WatchError::TooLarge)));
    node.data().state.filtered.usage.documents.fetch_sub(10, Ordering::Relaxed);
    let has_room = |len| node.data().state.filtered.make_room(len);
    assert!(has_room(100) && !has_room(100_000), "large watches leave the last room to small ones");
}

#[tokio::test]
async fn a_long_filter_counts_against_the_memory_limit_until_its_watch_is_forgotten() {
    let node = Node::builder().start().await.unwrap();
    let long = format!("s != '{}'", "x".repeat(525));
    let documents = &node.data().state.filtered.usage.documents;
    documents.fetch_add(WATCHED_MAX - 1, Ordering::Relaxed);
    let mut first = watch(&node, &long, None).unwrap();
    let synced = expect(&mut first, &["synced 0"]).await;
    for since in [None, Some(synced)] {
        assert_eq!(watch(&node, &long, since).err(), Some(WatchError::TooLarge));
    }
    drop(first);
    assert_eq!(documents.load(Ordering::Relaxed), WATCHED_MAX - 1 + 1_000, "the broken watch keeps its filter");
    let _second = watch(&node, &long, None).unwrap();
    assert_eq!(documents.load(Ordering::Relaxed), WATCHED_MAX - 1 + 1_000, "the broken watch made room");
}

#[tokio::test]
async fn a_typed_watch_gives_values_and_reports_a_document_of_another_shape() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Size {
        n: u8,
    }
    let node = Node::builder().start().await.unwrap();
    let sizes = node.collection::<Size>("c").unwrap();
    sizes.put("a", &Size { n: 1 }).await.unwrap();
    put(&node, "c/b", json!({ "n": 999 })).await;
    let mut events = sizes.watch_where("n > 0");
    assert!(matches!(next(&mut events).await, Some(Ok(CollectionEvent::Enter { document: Ok(Size { n: 1 }), .. }))));
    assert!(matches!(next(&mut events).await, Some(Ok(CollectionEvent::Enter { document: Err(_), .. }))));
}

#[tokio::test]
async fn a_scan_does_not_test_the_documents_of_other_readers() {
    let node = Node::builder().start().await.unwrap();
    for name in ["c/mine", "c/other"] {
        put(&node, name, json!({})).await;
    }
    let all = FilteredWatchSpec::new("c", Filter::parse("true").unwrap()).unwrap();
    let interest = FilteredWatchSpec { may_read: std::sync::Arc::new(|name| name == "c/mine"), ..all };
    assert!(matching_names(node.data(), interest, Some("c/mine".into()), 9).await.unwrap().0.is_empty());
}

#[tokio::test]
async fn only_a_filter_that_can_be_slow_needs_its_own_thread() {
    let node = Node::builder().start().await.unwrap();
    let [mut native, mut slow] = ["n > 0", "n + 1 > 1"].map(|filter| watch(&node, filter, None).unwrap());
    expect(&mut native, &["synced 0"]).await;
    expect(&mut slow, &["synced 0"]).await;
    let turns = &node.data().state.searches.watches;
    let all = turns.acquire_many(turns.available_permits() as u32).await.unwrap();
    put(&node, "c/a", json!({ "n": 1 })).await;
    expect(&mut native, &["enter a"]).await;
    assert!(slow.next().now_or_never().is_none());
    drop(all);
    expect(&mut slow, &["enter a"]).await;
}

#[tokio::test]
async fn costly_and_cheap_watches_do_not_wait_for_each_other() {
    let node = Node::builder().start().await.unwrap();
    let mut watches = ["l.all(a, l.all(b, a == b))", "size(l) > 0"].map(|filter| watch(&node, filter, None).unwrap());
    put(&node, "c/a", json!({ "l": vec![0; 100] })).await;
    for events in &mut watches {
        expect(events, &["enter a", "synced 1"]).await;
    }
    put(&node, "c/b", json!({ "l": vec![0; 100] })).await;
    // Each watch gets its event while the turns of the other kind are taken.
    for (events, turns) in
        watches.iter_mut().zip([&node.data().state.searches.watches, &node.data().state.searches.slow_watches])
    {
        let _all = turns.acquire_many(turns.available_permits() as u32).await.unwrap();
        expect(events, &["enter b"]).await;
    }
}

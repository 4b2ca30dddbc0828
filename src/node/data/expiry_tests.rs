//! The time to live is an hour, so the timers of the nodes delete nothing. The tests pass later times instead.

use std::ops::ControlFlow;
use std::time::Duration;

use folkmoot_contract::Durability;
use folkmoot_core::document::expiry::marks;
use folkmoot_core::document::{Address, Edit, Schema};
use folkmoot_core::engine::{Now, Replica};
use folkmoot_core::query::Filter;
use futures::StreamExt;
use serde_json::{Value as Json, json};

use folkmoot_fleet::upkeep::expiry::next_expired;
use folkmoot_fleet::upkeep::{Cleanup, WriteAges, records};

use crate::data::export::DocumentExport;
use crate::{Builder, DocumentWrite, FilterEvent, Missing, Moment, Node, Paging, Query, WriteBody, WriteError};

const HOUR_MS: u64 = 3_600_000;
const LIMIT: Duration = Duration::from_secs(20);

fn address(name: &str) -> Address {
    name.parse().unwrap()
}

async fn write(node: &Node, name: &str, body: WriteBody) {
    node.write(vec![DocumentWrite::new(address(name), body)], Durability::Local).await.unwrap();
}

async fn put(node: &Node, name: &str, fields: Json) {
    write(node, name, WriteBody::Put(fields.as_object().unwrap().clone())).await;
}

async fn declare(node: &Node) {
    let beat = json!({ "type": "lww", "ttl_ms": HOUR_MS, "history": false });
    let fields = json!({ "beat": beat, "slow": { "type": "lww", "ttl_ms": 5 * HOUR_MS } });
    put(node, "schemas/c", json!({ "definition": { "ttl_delete": true, "fields": fields } })).await;
}

fn fields(node: &Node, name: &str) -> Option<Json> {
    node.read(&address(name)).unwrap().document.map(|resolved| Json::Object(resolved.view.fields))
}

/// The ids that the node would delete at this time.
fn expired(node: &Node, wall_later_ms: u64, mono_later_ms: u64) -> Vec<String> {
    expired_by(node, &WriteAges::default(), later(node, wall_later_ms, mono_later_ms))
}

fn later(node: &Node, wall_ms: u64, mono_ms: u64) -> Now {
    let now = node.data().now();
    Now { wall_ms: now.wall_ms + wall_ms, mono_us: now.mono_us + mono_ms * 1_000 }
}

fn expired_by(node: &Node, ages: &WriteAges, now: Now) -> Vec<String> {
    next_expired(&node.data().inner.replica.read(), ages, "c", None, now)
        .selected
        .iter()
        .map(|it| it.id().to_owned())
        .collect()
}

fn expire(node: &Node, names: &[&str]) {
    let addresses: Vec<_> = names.iter().map(|name| address(name)).collect();
    node.data().inner.with_replica(|replica, now| replica.expire(&addresses, now)).unwrap().unwrap();
}

fn has_marks(node: &Node) -> bool {
    node.data().inner.replica.read().state().collection("c").any(|(_, document)| marks(document).next().is_some())
}

async fn wait(node: &Node, holds: impl Fn(&Replica) -> bool) {
    assert!(node.data().inner.wait_until(LIMIT, || holds(&node.data().inner.replica.read())).await);
}

/// Runs rounds of the cleanup, without waiting for the timers.
async fn clean_up(node: &Node) {
    run_rounds(node, &mut Cleanup::default(), 0).await;
}

/// Runs rounds until they have freed what `is_freed` looks for. No fixed number of rounds would do, because each one
/// frees only what the other members have reported by then.
async fn run_rounds_until(node: &Node, cleanup: &mut Cleanup, later_ms: u64, is_freed: impl Fn() -> bool) {
    let began = std::time::Instant::now();
    loop {
        run_rounds(node, cleanup, later_ms).await;
        if is_freed() {
            return;
        }
        assert!(began.elapsed() < 3 * LIMIT, "the clean-up does not free it");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn run_rounds(node: &Node, cleanup: &mut Cleanup, later_ms: u64) {
    let is_settled = |replica: &Replica| {
        let membership = replica.membership();
        let state = replica.state();
        let has_all = membership.cleanup_clock().covers_all(state.clock());
        membership.synced_until(node.data().now()).is_some() && (has_all || !membership.has_quorum())
    };
    // Nothing tells a waiter that the clean-up clock has moved.
    let began = std::time::Instant::now();
    while !is_settled(&node.data().inner.replica.read()) {
        assert!(began.elapsed() < LIMIT, "the clean-up clock stands still");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for _ in 0..8 {
        cleanup.step(node.data(), later(node, 0, later_ms));
        let now = node.data().inner.with_replica(|replica, now| {
            let stamp = replica.next_stamp(now);
            replica.request_clock_reports(stamp, now);
            stamp
        });
        let now = now.unwrap();
        wait(node, |replica| {
            replica.members_with_unknown_ops(now).next().is_none() || !replica.membership().unreachable().is_empty()
        })
        .await;
    }
}

#[tokio::test]
async fn a_document_expires_with_its_last_timed_field_and_ignores_wall_clocks() {
    let dir = tempfile::tempdir().unwrap();
    let node = builder().data_dir(dir.path()).start().await.unwrap();
    declare(&node).await;
    put(&node, "c/one", json!({ "beat": 1 })).await;
    put(&node, "c/two", json!({ "beat": 1, "slow": 1 })).await;
    put(&node, "c/timeless", json!({ "owner": "ada" })).await;
    assert!(expired(&node, 99 * HOUR_MS, HOUR_MS - 60_000).is_empty());
    assert_eq!(expired(&node, 0, HOUR_MS + 1_000), ["one"]);
    assert_eq!(expired(&node, 0, 99 * HOUR_MS), ["one", "two"]);
    expire(&node, &["c/one"]);
    node.shutdown().await.unwrap();

    let node = builder().data_dir(dir.path()).start().await.unwrap();
    assert!(expired(&node, 99 * HOUR_MS, 0).is_empty(), "after a restart, old stamps do not count");
    assert_eq!(expired(&node, 0, 6 * HOUR_MS), ["two"]);
    assert_eq!((fields(&node, "c/one"), node.cluster().status().collections["c"]), (None, 2));
    clean_up(&node).await;
    assert!(!has_marks(&node));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_running_time_before_a_restart_counts() {
    let data = tempfile::tempdir().unwrap();
    let node = builder().data_dir(data.path()).start().await.unwrap();
    declare(&node).await;
    put(&node, "c/old", json!({ "beat": 1 })).await;
    put(&node, "c/renewed", json!({ "beat": 1 })).await;
    let mut ages = WriteAges::default();
    ages.record_sample(&node.data().inner.replica.read(), node.data().now());
    put(&node, "c/renewed", json!({ "beat": 1 })).await;
    let mut saved = ages.encode(later(&node, 0, HOUR_MS * 3 / 4));
    node.shutdown().await.unwrap();

    let node = builder().data_dir(data.path()).start().await.unwrap();
    let expired = |saved: &[u8], ms| {
        expired_by(&node, &WriteAges::decode(Some(saved.to_vec()), node.data().now()), later(&node, 0, ms))
    };
    assert_eq!((expired(&saved, HOUR_MS / 8), expired(&saved, HOUR_MS / 2)), (vec![], vec!["old".to_owned()]));
    saved[r#"{"earlier_ms":"#.len()] = b'9';
    assert!(expired(&saved, HOUR_MS / 2).is_empty());
    node.shutdown().await.unwrap();
}

/// This test uses the timers of the node. Each run is shorter than the time to live.
#[tokio::test]
async fn a_document_expires_although_the_node_restarts_again_and_again() {
    let dir = tempfile::tempdir().unwrap();
    let start = async || builder().data_dir(dir.path()).start().await.unwrap();
    let mut node = start().await;
    let beat = json!({ "type": "lww", "ttl_ms": 1_500 });
    put(&node, "schemas/c", json!({ "definition": { "ttl_delete": true, "fields": { "beat": beat } } })).await;
    put(&node, "c/a", json!({ "beat": 1 })).await;
    let began = std::time::Instant::now();
    while !node.data().inner.wait_until(Duration::from_millis(1_200), || fields(&node, "c/a").is_none()).await {
        assert!(began.elapsed() < 2 * LIMIT, "the document does not expire");
        node.shutdown().await.unwrap();
        node = start().await;
    }
    node.shutdown().await.unwrap();
}

/// Starts a node whose documents in `c` expire at once, apart from `c/kept`.
async fn node_with_short_ttl() -> Node {
    let node = builder().start().await.unwrap();
    let beat = json!({ "type": "lww", "ttl_ms": 1 });
    let schema = json!({ "ttl_delete": true, "index": ["owner"], "fields": { "beat": beat } });
    put(&node, "schemas/c", json!({ "definition": schema })).await;
    put(&node, "c/kept", json!({ "owner": "ada" })).await;
    node
}

/// Writes `c/old`, and lets it expire. This blocks the only thread of the test, so no sweep can find the document.
async fn let_expire(node: &Node) {
    loop {
        // A node expires nothing if its tasks have not run for long, because it may have been suspended.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let fields = json!({ "beat": 1, "owner": "ada" }).as_object().unwrap().clone();
        node.write(vec![DocumentWrite::new(address("c/old"), WriteBody::Put(fields))], Durability::Memory)
            .await
            .unwrap();
        std::thread::sleep(Duration::from_millis(250));
        if super::expiry::is_due(node.data(), &node.data().inner.replica.read(), "c/old") {
            return;
        }
    }
}

fn is_marked(node: &Node) -> bool {
    !node.data().inner.replica.read().state().is_visible("c/old")
}

#[tokio::test]
async fn a_read_finds_no_expired_document_and_marks_it() {
    let node = node_with_short_ttl().await;
    let_expire(&node).await;
    assert_eq!((fields(&node, "c/old"), is_marked(&node)), (None, true));

    let_expire(&node).await;
    let (listed, next) = node.list("c", "", None, 1).unwrap();
    assert_eq!((listed[0].0.as_str(), next, is_marked(&node)), ("kept", None, true));

    let_expire(&node).await;
    let mut exported = Vec::new();
    let export = DocumentExport::begin(node.data(), Some(vec!["c".to_owned()])).unwrap();
    let visited = export.for_each(
        |name, _| name.to_owned(),
        |json| {
            exported.push(serde_json::from_slice::<String>(&json).unwrap());
            ControlFlow::Continue(())
        },
    );
    assert_eq!((visited, exported, is_marked(&node)), (Ok(()), vec!["c/kept".to_owned()], true));
}

#[tokio::test]
async fn searches_counts_and_watches_find_no_expired_document() {
    let node = node_with_short_ttl().await;
    let_expire(&node).await;
    let found = node.find("c", &Query::filter("owner == 'ada'"), Paging::default()).await.unwrap();
    assert_eq!(Vec::from_iter(found.items.iter().map(|(id, _)| id.as_str())), ["kept"]);

    let_expire(&node).await;
    let count = Query { count_by: Some("owner".to_owned()), ..Query::default() };
    assert_eq!(node.find("c", &count, Paging::default()).await.unwrap().groups.unwrap()[0].count, 1);

    let_expire(&node).await;
    let events = node.watch_where("c", Filter::parse("owner == 'ada'").unwrap(), None).unwrap();
    let events: Vec<_> = events.map(|event| event.unwrap().1.map(|_, _| ())).take(2).collect().await;
    assert_eq!(events, [FilterEvent::Enter { id: "kept".into(), document: () }, FilterEvent::Synced { documents: 1 }]);
}

#[tokio::test]
async fn a_write_finds_no_expired_document() {
    let node = node_with_short_ttl().await;
    let send = async |write| node.data().write(vec![write], Durability::Memory).await;
    let on_old = |body| DocumentWrite::new(address("c/old"), body);
    // The larger write is planned on copies.
    for owner in ["bob".to_owned(), "b".repeat(100_000)] {
        let only_owner = json!({ "owner": owner });
        let_expire(&node).await;
        let patched = send(on_old(WriteBody::MergePatch(only_owner.clone()))).await;
        assert!(matches!(patched, Err(WriteError::NotFound { .. })), "{patched:?}");

        let_expire(&node).await;
        let new = on_old(WriteBody::Put(only_owner.as_object().unwrap().clone()));
        send(DocumentWrite { create_only: true, ..new }).await.unwrap();

        let_expire(&node).await;
        let upsert = on_old(WriteBody::MergePatch(only_owner.clone()));
        send(DocumentWrite { missing: Missing::Create, ..upsert }).await.unwrap();
        assert_eq!(fields(&node, "c/old"), Some(only_owner));
    }
}

#[tokio::test]
async fn a_renewal_that_has_waited_for_a_suspended_node_still_counts() {
    let node = node_with_short_ttl().await;
    put(&node, "c/old", json!({ "owner": "ada" })).await;
    let renewal = || DocumentWrite::new(address("c/old"), WriteBody::MergePatch(json!({ "beat": 1 })));
    node.write(vec![renewal()], Durability::Memory).await.unwrap();
    std::thread::sleep(Duration::from_secs(4));
    node.write(vec![renewal()], Durability::Memory).await.unwrap();
}

#[tokio::test]
async fn watches_and_the_history_show_one_deletion_and_a_new_document_starts_empty() {
    let dir = tempfile::tempdir().unwrap();
    let node = builder().data_dir(dir.path()).start().await.unwrap();
    declare(&node).await;
    put(&node, "c/a", json!({ "beat": 1, "owner": "ada" })).await;
    put(&node, "c/b", json!({ "beat": 1, "owner": "bob" })).await;
    let mut changes = node.watch("c/", None).unwrap().map(|change| change.address.id().to_owned());
    expire(&node, &["c/a", "c/b"]);
    assert_eq!(changes.by_ref().take(2).collect::<Vec<_>>().await, ["a", "b"]);
    put(&node, "c/b", json!({ "beat": 1 })).await;
    assert_eq!(changes.next().await.unwrap(), "b");
    clean_up(&node).await;
    put(&node, "c/last", json!({})).await;
    assert_eq!(changes.next().await.unwrap(), "last");
    assert_eq!(fields(&node, "c/b"), Some(json!({ "beat": 1 })));
    let versions = node.history().versions(&address("c/a"), None, 10).await.unwrap().items;
    assert_eq!(Vec::from_iter(versions.iter().map(|it| json!(it.fields))), [Json::Null, json!({ "owner": "ada" })]);
    let has_values = |replica: &Replica| {
        replica.state().document("c/a").is_some_and(|it| it.cells().any(|cell| cell.live_entries().next().is_some()))
    };
    assert!(!has_values(&node.data().inner.replica.read()));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_renewal_beats_an_expiry_but_not_a_deletion_and_the_cleanup_waits_for_every_member() {
    let oak = listening("oak").start().await.unwrap();
    let whole = json!({ "beat": 1, "owner": "ada", "env": { "zone": "eu" } });
    declare(&oak).await;
    let names = ["c/renewed", "c/edited", "c/deleted", "c/permanent"];
    for name in names {
        put(&oak, name, whole.clone()).await;
    }
    let elm = listening("elm").join(&oak.listen_addresses()[0]).start().await.unwrap();
    wait(&elm, |replica| replica.state().is_visible("c/permanent") && replica.members().len() == 2).await;
    wait(&oak, |replica| replica.members().len() == 2 && replica.membership().has_caught_up()).await;
    assert!(expired(&elm, 99 * HOUR_MS, 0).is_empty(), "after a catch-up, old stamps do not count");
    oak.chaos().set_blocked([elm.id()]);
    for node in [&oak, &elm] {
        wait(node, |replica| !replica.membership().unreachable().is_empty()).await;
    }
    write(&oak, "c/deleted", WriteBody::Delete).await;
    expire(&oak, &["c/renewed", "c/edited", "c/permanent"]);
    let mut cleanup = Cleanup::default();
    // Once the other member is away, the rounds go on. They free only the documents that it cannot know.
    run_rounds(&oak, &mut cleanup, 0).await;
    put(&oak, "c/newer", whole.clone()).await;
    expire(&oak, &["c/newer"]);
    let values = |name| oak.data().inner.replica.read().state().document(name).map_or(0, |it| it.live_cells().count());
    run_rounds_until(&oak, &mut cleanup, 0, || values("c/newer") == 0).await;
    assert!(values("c/edited") > 0);
    for name in ["c/renewed", "c/deleted"] {
        write(&elm, name, WriteBody::MergePatch(json!({ "beat": 1 }))).await;
    }
    write(&elm, "c/edited", WriteBody::MergePatch(json!({ "owner": "bob" }))).await;
    write(&elm, "c/permanent", WriteBody::Edits(vec![Edit::Unset { field: "beat".into() }])).await;

    oak.chaos().set_blocked([]);
    wait(&oak, |replica| replica.state().is_visible("c/permanent") && replica.membership().unreachable().is_empty())
        .await;
    wait(&elm, |replica| !replica.state().is_visible("c/edited") && replica.membership().unreachable().is_empty())
        .await;
    let wanted = [Some(whole), None, None, Some(json!({ "owner": "ada", "env": { "zone": "eu" } }))];
    for node in [&oak, &elm] {
        assert_eq!(names.map(|name| fields(node, name)), wanted);
    }
    run_rounds_until(&elm, &mut Cleanup::default(), 0, || !has_marks(&elm)).await;
    assert_eq!(names.map(|name| fields(&elm, name)), wanted);
    oak.shutdown().await.unwrap();
    elm.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_removal_of_an_element_or_a_key_is_a_renewal() {
    let node = builder().start().await.unwrap();
    let timed = |kind: &str| json!({ "type": kind, "ttl_ms": HOUR_MS });
    let schema = json!({ "ttl_delete": true, "fields": { "set": timed("orset"), "map": timed("map") } });
    put(&node, "schemas/c", json!({ "definition": schema })).await;
    let edits = [
        Edit::Remove { field: "set".into(), value: json!("b") },
        Edit::UnsetKey { field: "map".into(), key: "b".into() },
        Edit::Set { field: "set".into(), value: json!([]) },
    ];
    put(&node, "c/a", json!({ "set": ["a", "b"], "map": { "a": 1, "b": 1 } })).await;
    for edit in edits {
        let mut ages = WriteAges::default();
        ages.record_sample(&node.data().inner.replica.read(), node.data().now());
        // These are the notes of a start that has run for another hour.
        let ages = WriteAges::decode(Some(ages.encode(later(&node, 0, HOUR_MS))), node.data().now());
        let age_ms = |field: &str| {
            let replica = node.data().inner.replica.read();
            ages.field_age_ms(&replica, replica.state().document("c/a").unwrap(), field, node.data().now()).unwrap()
        };
        assert!(age_ms(edit.field()) >= HOUR_MS);
        write(&node, "c/a", WriteBody::Edits(vec![edit.clone()])).await;
        assert!(age_ms(edit.field()) < HOUR_MS, "{edit:?}");
    }
    write(&node, "c/a", WriteBody::Edits(vec![Edit::Unset { field: "set".into() }])).await;
    assert_eq!(fields(&node, "c/a"), Some(json!({ "map": { "a": 1 } })));
}

/// The rounds of the cleanup wait for the clean-up clock, and for the voters to count a member as away.
fn builder() -> Builder {
    let mut builder = Node::builder();
    builder.limits.collect_ms = 20;
    builder.limits.away_ms = 2_000;
    builder
}

fn listening(name: &str) -> Builder {
    builder().name(name).ephemeral(false).listen("/ip4/127.0.0.1/tcp/0")
}

/// Starts two nodes, cuts the link between them, deletes `c/a` on the first one, and edits it on the second one.
async fn delete_beside_an_edit(first: Builder, second: Builder) -> [Node; 2] {
    let oak = first.start().await.unwrap();
    put(&oak, "c/a", json!({ "image": 1 })).await;
    let elm = second.join(&oak.listen_addresses()[0]).start().await.unwrap();
    for node in [&oak, &elm] {
        wait(node, |replica| replica.state().is_visible("c/a") && replica.members().len() == 2).await;
    }
    oak.chaos().set_blocked([elm.id()]);
    for node in [&oak, &elm] {
        wait(node, |replica| !replica.membership().unreachable().is_empty()).await;
    }
    write(&oak, "c/a", WriteBody::Delete).await;
    tokio::time::sleep(Duration::from_millis(2)).await;
    write(&elm, "c/a", WriteBody::MergePatch(json!({ "note": "in use" }))).await;
    [oak, elm]
}

async fn heal(nodes: [&Node; 2]) {
    nodes[0].chaos().set_blocked([]);
    for node in nodes {
        wait(node, |replica| replica.conflicts().of("c/a").len() == 1 && replica.membership().unreachable().is_empty())
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_edit_is_freed_after_seven_days_and_watches_report_one_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let [oak, elm] = delete_beside_an_edit(listening("oak").data_dir(dir.path()), listening("elm")).await;
    let changes = oak.watch("c/", None).unwrap();
    heal([&oak, &elm]).await;
    let versions = async || oak.history().versions(&address("c/a"), None, 10).await.unwrap().items.len();
    let before = versions().await;
    let mut cleanup = Cleanup::default();
    run_rounds(&oak, &mut cleanup, 167 * HOUR_MS).await;
    assert_eq!(oak.data().inner.replica.read().conflicts().of("c/a").len(), 1);
    let is_freed = |replica: &Replica| replica.state().document("c/a").is_none_or(|it| it.live_cells().count() == 0);
    run_rounds_until(&oak, &mut cleanup, 171 * HOUR_MS, || is_freed(&oak.data().inner.replica.read())).await;
    for node in [&oak, &elm] {
        wait(node, |replica| is_freed(replica) && replica.conflicts().of("c/a").is_empty()).await;
    }

    put(&oak, "c/last", json!({})).await;
    assert_eq!(changes.map(|change| change.address).take(1).collect::<Vec<_>>().await, [address("c/last")]);
    assert_eq!(versions().await, before);
    let (replay, _) = oak.history().replay("c/a", &"2000-01-01T00:00:00Z".parse::<Moment>().unwrap()).await.unwrap();
    assert_eq!(replay.map(|change| change.unwrap().document.is_some()).collect::<Vec<_>>().await, [true, false]);
    oak.shutdown().await.unwrap();
    elm.shutdown().await.unwrap();
}

/// Joins a cluster in which an edit of `c/a` has lost against a deletion. Also returns the id of that conflict.
async fn join_after_the_deletion(new: Builder, member: &Node) -> (Node, String) {
    let node = new.join(&member.listen_addresses()[0]).start().await.unwrap();
    wait(&node, |replica| replica.conflicts().of("c/a").len() == 1).await;
    let id = node.data().inner.replica.read().conflicts().of("c/a")[0].id.clone();
    (node, id)
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_history_an_undo_writes_nothing_and_shows_the_edit() {
    let [oak, elm] = delete_beside_an_edit(listening("oak").history(None), listening("elm").history(None)).await;
    heal([&oak, &elm]).await;
    // Even without a history, the writers keep their newest ops. A node that has only caught up has none of them.
    let (fir, _) = join_after_the_deletion(listening("fir").history(None), &oak).await;
    for writer in [oak, elm] {
        writer.shutdown().await.unwrap();
    }
    let (ash, id) = join_after_the_deletion(listening("ash"), &fir).await;
    let refusal = ash.conflicts().undo(&id, None, "ada", Durability::Local).await.unwrap_err().to_string();
    assert!(refusal.contains("history") && refusal.contains(r#"{"note":"in use"}"#), "{refusal}");
    assert_eq!(fields(&ash, "c/a"), None);
    for node in [fir, ash] {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_undoes_a_deletion_with_the_newest_ops_of_writers_without_a_history() {
    let [oak, elm] = delete_beside_an_edit(listening("oak").history(None), listening("elm").history(None)).await;
    heal([&oak, &elm]).await;
    let (ash, id) = join_after_the_deletion(listening("ash"), &oak).await;
    // The new node needs a moment for its link to the second writer.
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    while let Err(refusal) = ash.conflicts().undo(&id, None, "ada", Durability::Local).await {
        assert!(std::time::Instant::now() < deadline, "{refusal}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(fields(&ash, "c/a"), Some(json!({ "image": 1, "note": "in use" })));
    for node in [oak, elm, ash] {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copies_of_removed_shares_wait_for_an_absent_member_and_are_freed_silently() {
    let dir = tempfile::tempdir().unwrap();
    let [oak, elm] = delete_beside_an_edit(listening("oak").data_dir(dir.path()), listening("elm")).await;
    heal([&oak, &elm]).await;
    let count = |by| WriteBody::Edits(vec![Edit::Incr { field: "n".into(), by }]);
    put(&elm, "c/b", json!({ "kept": 1 })).await;
    write(&elm, "c/b", count(5)).await;
    wait(&oak, |replica| replica.view("c/b").is_some_and(|view| view.fields.contains_key("n"))).await;
    oak.chaos().set_blocked([elm.id()]);
    wait(&oak, |replica| !replica.membership().unreachable().is_empty()).await;
    // The absent member has no share in the second counter.
    put(&oak, "c/own", json!({})).await;
    write(&oak, "c/own", count(1)).await;
    for name in ["c/b", "c/own"] {
        write(&oak, name, WriteBody::Edits(vec![Edit::Unset { field: "n".into() }])).await;
    }
    let has_copies =
        |name| oak.data().inner.replica.read().state().document(name).unwrap().cells_of("n").any(|it| it.has_value());
    let etag = || oak.read(&address("c/b")).unwrap().document.unwrap().etag;
    let versions = async || oak.history().versions(&address("c/b"), None, 10).await.unwrap().items.len();
    let tag = etag();
    let before = versions().await;
    let changes = oak.watch("c/b", None).unwrap();
    let mut cleanup = Cleanup::default();
    for hours in [0, 2] {
        run_rounds(&oak, &mut cleanup, hours * HOUR_MS).await;
    }
    run_rounds_until(&oak, &mut cleanup, 1_000 * HOUR_MS, || !has_copies("c/own")).await;
    assert!(has_copies("c/b"), "the absent member may still add to its share");
    oak.chaos().set_blocked([]);
    wait(&oak, |replica| replica.membership().unreachable().is_empty()).await;
    run_rounds_until(&oak, &mut Cleanup::default(), 0, || !has_copies("c/b")).await;
    assert_eq!((etag(), versions().await), (tag, before));
    put(&oak, "c/b-last", json!({})).await;
    assert_eq!(changes.map(|change| change.address).take(1).collect::<Vec<_>>().await, [address("c/b-last")]);
    for node in [oak, elm] {
        node.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_stay_for_a_month_and_notes_for_a_year_or_while_their_conflict_is_listed() {
    let [oak, elm] = delete_beside_an_edit(listening("oak"), listening("elm")).await;
    heal([&oak, &elm]).await;
    let listed = format!("conflicts/{}", oak.data().inner.replica.read().conflicts().of("c/a")[0].id);
    let names = ["partitions/1-a", "conflicts/ended", &listed];
    for name in names {
        put(&oak, name, json!({ "observed": {}, "status": "reopened" })).await;
    }
    let are_old = |replica: &Replica, wall_days: u64, days: u64| {
        let now = later(&oak, wall_days * 24 * HOUR_MS, days * 24 * HOUR_MS);
        names.map(|name| {
            records::is_old(replica, &WriteAges::default(), name, replica.state().document(name).unwrap(), now)
        })
    };
    wait(&oak, |replica| are_old(replica, 0, 365) == [true, true, false]).await;
    assert_eq!(are_old(&oak.data().inner.replica.read(), 0, 31), [true, false, false]);
    assert_eq!(are_old(&oak.data().inner.replica.read(), 999, 29), [false; 3], "the wall clock does not count");
    tokio::try_join!(oak.shutdown(), elm.shutdown()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn searches_counts_and_watches_can_ask_whether_a_field_has_expired() {
    let node = Node::builder().start().await.unwrap();
    let schema = Schema::parse("[fields.beat]\ntype = 'lww'\nttl_ms = 1000").unwrap();
    node.schemas().set("hosts", &schema).await.unwrap();
    let hosts = node.collection::<serde_json::Value>("hosts").unwrap();
    let mut events = node.watch_where("hosts", Filter::parse("expired").unwrap(), None).unwrap();
    assert_eq!(events.next().await.unwrap().unwrap().1, FilterEvent::Synced { documents: 0 });

    hosts.put("elm", &json!({ "beat": true })).await.unwrap();
    let entered = events.next().await.unwrap().unwrap().1;
    assert!(matches!(entered, FilterEvent::Enter { document, .. } if document.expired == ["beat"]));
    assert_eq!(hosts.find("'beat' in expired_fields").await.unwrap().len(), 1);
    assert_eq!(hosts.count_by("expired", Query::default()).await.unwrap()[0].value, true);

    hosts.put("oak", &json!({ "has_never_beaten": true })).await.unwrap();
    assert_eq!(Vec::from_iter(hosts.find("!expired").await.unwrap().into_iter().map(|(id, _)| id)), ["oak"]);
}

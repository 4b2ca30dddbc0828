use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_contract::Durability;
use folkmoot_core::document::Edit;
use folkmoot_core::query::Filter;
use serde_json::{Value as Json, json};

use super::request::check_filter;
use super::*;
use crate::{DocumentWrite, Moment, Node, WriteBody};

/// Too many documents for one lookup, and for one slice.
const MANY: u64 = 6_000;

fn put(name: &str, fields: Json) -> DocumentWrite {
    DocumentWrite::new(name.parse().unwrap(), WriteBody::Put(fields.as_object().unwrap().clone()))
}

async fn write(node: &Node, writes: Vec<DocumentWrite>) {
    node.write(writes, Durability::Memory).await.unwrap();
}

fn vm(n: u64) -> Json {
    let mut vm = json!({"host": format!("h{}", n % 100), "size": n * 7 % 1_000, "on": n.is_multiple_of(3)});
    match n % 50 {
        0 => drop(vm.as_object_mut().unwrap().remove("size")),
        1 => vm["size"] = json!("large"),
        _ => {}
    }
    vm
}

async fn node_with(documents: u64) -> Node {
    let node = Node::builder().start().await.unwrap();
    for numbers in (0..documents).collect::<Vec<_>>().chunks(1_000) {
        write(&node, numbers.iter().map(|n| put(&format!("c/{n:04}"), vm(*n))).collect()).await;
    }
    node
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.expect(what);
}

async fn declare(node: &Node, schema: Json) {
    write(node, vec![put("schemas/c", json!({ "definition": schema }))]).await;
    until("the indexes are built", || has_indexes(&node.data().inner.replica.read_indexed("c"))).await;
}

async fn first_page(node: &Node, query: &Query) -> Found {
    node.find("c", query, Paging::default()).await.unwrap()
}

/// The ids on all pages.
async fn ids(node: &Node, query: &Query) -> Vec<String> {
    let mut ids = Vec::new();
    let mut after = None;
    loop {
        let found = node.find("c", query, Paging { after, ..Paging::default() }).await.unwrap();
        ids.extend(found.items.into_iter().map(|(id, _)| id));
        after = found.next;
        if after.is_none() {
            return ids;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_lookups_and_sieves_find_exactly_the_matching_documents() {
    let node = node_with(MANY).await;
    let filters = [
        ("host == 'h7' && on", 60),
        ("host in ['h1', 'h2'] || host == 'h3'", 180),
        ("host == 'h70' || size >= 990", 120),
        ("on && (host == 'h7' || size == 14 || host == 'h8')", 126),
        ("size == null && id < '1000'", 120),
        ("size >= 990", 60),
        ("size > 100 && size % 40 == 2", 5_400),
        ("size > 100 && host < 'h8' && size % 40 == 2", 4_200),
    ];
    for is_indexed in [false, true] {
        if is_indexed {
            declare(&node, json!({"index": ["host", "size"]})).await;
        }
        for (text, candidates_max) in filters {
            let filter = Filter::parse(text).unwrap();
            let all = (0..MANY).map(|n| (format!("{n:04}"), vm(n)));
            let expected = all.filter(|(id, vm)| filter.matches(id, vm.as_object().unwrap())).map(|(id, _)| id);
            let expected: Vec<String> = expected.collect();
            assert!(expected.len() > 10 && ids(&node, &Query::filter(text).limit(9)).await == expected, "{text}");
            let explanation = first_page(&node, &Query::filter(text)).await.explanation;
            assert_eq!(explanation.reason.is_none(), is_indexed, "{text}");
            assert!(if is_indexed { explanation.examined <= candidates_max } else { explanation.examined == MANY });
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sorts_and_counts_are_the_same_with_an_index() {
    let node = node_with(1_200).await;
    let results = async || {
        let mut results = Vec::new();
        for sort in ["size", "-size", "host,-size", "-host"] {
            for filter in ["true", "on", "host == 'h7' || size == 14"] {
                results.push(json!(ids(&node, &Query::filter(filter).sort(sort).limit(7)).await));
            }
        }
        let count = first_page(&node, &Query { count_by: Some("size".into()), ..Query::default() }).await;
        let top = first_page(&node, &Query::default().sort("-size").limit(30)).await;
        (results, count.groups.unwrap(), [count.explanation.examined, top.explanation.examined])
    };
    let (sorted, groups, examined) = results().await;
    assert_eq!(examined, [1_200, 1_200]);
    // Null is the smallest value, and strings come after numbers. Ties are in the order of the ids.
    assert_eq!([&sorted[0][0], &sorted[0][1], &sorted[0][24]], ["0000", "0050", "0143"]);
    assert_eq!([&sorted[3][0], &sorted[3][1], &sorted[3][24]], ["0001", "0051", "0857"]);
    assert_eq!(json!(groups[..2]), json!([{"value": null, "count": 24}, {"value": "large", "count": 24}]));
    declare(&node, json!({"index": ["host", "size"]})).await;
    let (indexed, indexed_groups, examined) = results().await;
    assert!(indexed == sorted && indexed_groups == groups);
    assert!(examined[0] == 0 && examined[1] < 40, "{examined:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_neither_repeat_nor_skip_documents_whose_values_change() {
    const DOCUMENTS: u64 = 600;
    let node = node_with(DOCUMENTS).await;
    let stop = Arc::new(AtomicBool::new(false));
    let shuffle = async |node: &Node| {
        let fields = || json!({"size": rand::random::<u16>(), "stays": true});
        write(node, (0..DOCUMENTS).map(|n| put(&format!("c/{n:04}"), fields())).collect()).await;
    };
    shuffle(&node).await;
    declare(&node, json!({"index": ["size"]})).await;
    let writer = node.clone();
    let stopped = stop.clone();
    let writer = tokio::spawn(async move {
        while !stopped.load(Ordering::Relaxed) {
            let name = format!("c/{:04}", rand::random::<u64>() % DOCUMENTS);
            let size = rand::random::<u16>();
            write(&writer, vec![put(&name, json!({"size": size, "stays": true}))]).await;
            let other = put(&format!("{name}-other"), json!({"size": size}));
            let gone = DocumentWrite::new(other.address.clone(), WriteBody::Delete);
            write(&writer, vec![other]).await;
            write(&writer, vec![gone]).await;
            tokio::task::yield_now().await;
        }
    });
    for query in [Query::filter("size >= 0"), Query::default().sort("-size"), Query::filter("size >= 0").sort("size")] {
        let query = query.limit(150);
        let mut seen = BTreeSet::new();
        let mut after = None;
        loop {
            let found = node.find("c", &query, Paging { after, ..Paging::default() }).await.unwrap();
            found.items.into_iter().for_each(|(id, _)| assert!(seen.insert(id), "a document came twice"));
            shuffle(&node).await;
            after = found.next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(seen.iter().filter(|id| id.len() == 4).count() as u64, DOCUMENTS, "{query:?}");
    }
    stop.store(true, Ordering::Relaxed);
    writer.await.unwrap();
}

#[tokio::test]
async fn later_pages_of_a_sort_read_only_their_own_documents_and_can_be_repeated() {
    let node = node_with(300).await;
    let query = Query::filter("on").sort("-size").limit(10);
    let page = async |query: &Query, after: &Option<String>| {
        node.find("c", query, Paging { after: after.clone(), ..Paging::default() }).await
    };
    let second = page(&query, &first_page(&node, &query).await.next).await.unwrap();
    let third = page(&query, &second.next).await.unwrap();
    assert_eq!(third.explanation.examined, 11);
    write(&node, vec![put(&format!("c/{}", third.items[0].0), json!({"on": false}))]).await;
    assert_eq!(page(&query, &second.next).await.unwrap().items[..9], third.items[1..]);
    let other = Query { prefix: "00".into(), ..query };
    assert!(matches!(page(&other, &second.next).await, Err(FindError::CursorExpired)));
}

#[tokio::test]
async fn an_index_has_each_earlier_write() {
    let node = node_with(100).await;
    declare(&node, json!({"index": ["host"]})).await;
    let mut moved = 0;
    // Writes are indexed in groups. These counts leave a part of a group, a whole group, and both.
    for count in [1, 64, 70] {
        for _ in 0..count {
            write(&node, vec![put(&format!("c/{moved:04}"), json!({"host": "new"}))]).await;
            moved += 1;
        }
        let Found { explanation, .. } = first_page(&node, &"host == 'new' && id.endsWith('x')".into()).await;
        assert_eq!((explanation.examined, explanation.reason), (moved, None));
    }
}

#[tokio::test]
async fn a_search_uses_its_index_directly_after_writes_that_are_slow_to_index() {
    let node = node_with(0).await;
    declare(&node, json!({"index": (0..8).map(|n| format!("labels.k{n}")).collect::<Vec<_>>()})).await;
    for round in 0..3 {
        let labels: serde_json::Map<_, _> = (0..30).map(|n| (format!("k{n}"), json!(round))).collect();
        write(&node, (0..30).map(|n| put(&format!("c/{round}-{n}"), json!({ "labels": labels }))).collect()).await;
        let found = first_page(&node, &Query::filter(format!("labels.k0 == {round}"))).await;
        assert_eq!((found.items.len(), found.explanation.examined, found.explanation.reason), (30, 30, None));
    }
}

#[tokio::test]
async fn an_index_has_resolved_values_and_finds_large_ones() {
    let node = node_with(0).await;
    declare(&node, json!({"index": ["size", "note"], "fields": {"size": {"type": "contested"}}})).await;
    write(&node, vec![put("c/a", json!({"size": 0})), put("c/b", json!({"note": "x".repeat(9_000)}))]).await;
    let siblings = Edit::Siblings { field: "size".into(), key: None, values: vec![json!(1), json!(2)] };
    write(&node, vec![DocumentWrite::edit("c/a".parse().unwrap(), vec![siblings])]).await;
    assert_eq!(ids(&node, &"size in [1, 2]".into()).await, ["a"]);
    let policy = json!({"rules": [{"name": "sum", "resolver": "expr", "expr": "size(siblings) + 40"}]});
    write(&node, vec![put("policies/p", json!({ "definition": policy }))]).await;
    assert_eq!(ids(&node, &"size == 42".into()).await, ["a"], "also while the index is behind");
    until("the index follows", || has_indexes(&node.data().inner.replica.read_indexed("c"))).await;
    for (filter, id) in [("size == 42", "a"), ("note > 'x'", "b")] {
        let found = first_page(&node, &filter.into()).await;
        assert_eq!((found.items[0].0.as_str(), found.explanation.examined, found.explanation.reason), (id, 1, None));
    }
}

#[tokio::test]
async fn a_typo_is_refused_but_a_rare_or_future_field_is_not() {
    let node = node_with(700).await;
    write(&node, vec![put("c/last", json!({"rare": 1}))]).await;
    let error = node.find("c", &"on && hots == 'h1'".into(), Paging::default()).await.unwrap_err().to_string();
    assert!(
        error.contains("column 7: no document has the field `hots`") && error.ends_with("host, on, size"),
        "{error}"
    );
    assert!(node.find("c", &Query::default().sort("-szie"), Paging::default()).await.is_err());
    assert!(
        check_filter(node.data(), "c", "", "hots == 1").await.is_err()
            && check_filter(node.data(), "c", "", "on").await.is_ok()
    );
    assert_eq!(ids(&node, &"rare == 1".into()).await, ["last"]);
    assert!(ids(&node, &"doc.future == 1".into()).await.is_empty());
    let warning = first_page(&node, &"size > 998".into()).await.warning.unwrap();
    assert!(warning.contains("c/0001") && warning.contains("`size` is a string"), "{warning}");
}

#[tokio::test]
async fn an_empty_result_names_a_wrong_type_also_with_an_index() {
    let node = node_with(0).await;
    write(&node, vec![put("c/a", json!({"size": 2, "labels": {"a.b": "x"}}))]).await;
    declare(&node, json!({"index": ["doc.size", "labels['a.b']"]})).await;
    for (filter, warns) in
        [("size == '2'", true), ("size > '1'", true), ("size == 3", false), ("labels['a.b'] == 1", true)]
    {
        let Found { warning, explanation, .. } = first_page(&node, &filter.into()).await;
        assert_eq!((warning.is_some(), explanation.indexes.len()), (warns, 1), "{filter}: {warning:?}");
    }
}

#[tokio::test]
async fn only_a_large_sort_needs_one_of_the_few_places() {
    let node = node_with(0).await;
    let text = "x".repeat(256);
    for first in [0, 500, 1_000] {
        write(&node, (first..first + 500).map(|n| put(&format!("c/{n}"), json!({"a": text, "n": n}))).collect()).await;
    }
    // A search that asks for a place now fails, and does not wait.
    node.data().state.searches.large_sorts.close();
    assert_eq!(ids(&node, &Query::default().sort("n")).await.len(), 1_500);
    let large = Query::default().sort("a,a,a,a,a,a,a,a,a,a,a,a");
    let after = first_page(&node, &large).await.next;
    assert!(matches!(node.find("c", &large, Paging { after, ..Paging::default() }).await, Err(FindError::Stopped)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_stops_when_nobody_waits_for_it() {
    let node = node_with(0).await;
    for first in [0, 1_000, 2_000] {
        write(&node, (first..first + 1_000).map(|n| put(&format!("c/{n}"), json!({"l": vec![0; 200]}))).collect())
            .await;
    }
    let running = node.data().state.searches.slow.clone();
    let searcher = node.clone();
    let free = running.available_permits();
    let threads = node.data().state.searches.threads.available_permits();
    // Each document takes about 10 ms, so the whole search would take far longer than this test waits.
    let slow = Query::filter("l.exists(a, l.exists(b, a != b))");
    let search = tokio::spawn(async move { searcher.find("c", &slow, Paging::default()).await });
    until("the search runs", || running.available_permits() < free).await;
    write(&node, vec![put("c/other", json!({}))]).await;
    search.abort();
    assert!(search.await.unwrap_err().is_cancelled());
    let ended = until("the search ends", || node.data().state.searches.threads.available_permits() == threads);
    tokio::time::timeout(Duration::from_secs(10), ended).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_typed_search_reads_the_past_and_indexes_return_after_a_restart() {
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Vm {
        size: u64,
    }
    let dir = tempfile::tempdir().unwrap();
    let node = Node::builder().data_dir(dir.path()).start().await.unwrap();
    declare(&node, json!({"index": ["size"]})).await;
    let vms = node.collection::<Vm>("c").unwrap();
    for (id, size) in [("a", 1), ("b", 3), ("c", 2)] {
        vms.put(id, &Vm { size }).await.unwrap();
    }
    let at = Some(folkmoot_contract::Time(node.history().time_of(&Moment::Now).await.unwrap()).to_string());
    vms.put("b", &Vm { size: 0 }).await.unwrap();
    let query = Query::filter("size > 0").sort("-size");
    assert_eq!(ids(&node, &Query { at, ..query.clone().limit(1) }).await, ["b", "c", "a"]);
    let largest = vms.find(query.limit(1)).await.unwrap();
    assert!(matches!(&largest[..], [(id, Ok(Vm { size: 2 }))] if id == "c"), "{largest:?}");
    assert_eq!(vms.count_by("size", "size < 2").await.unwrap().len(), 2);
    node.shutdown().await.unwrap();
    drop((vms, node));
    let node = Node::builder().data_dir(dir.path()).start().await.unwrap();
    let found = first_page(&node, &"size == 2".into()).await;
    assert_eq!((found.items.len(), found.explanation.indexes), (1, vec!["size".to_owned()]));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_value_cannot_be_selected_twice() {
    let node = node_with(1).await;
    for (select, is_refused) in [("doc.a,doc['a']", true), ("doc.a.b,id,doc.a", true), ("doc.a.b,id,doc.a.c", false)] {
        let query = Query { select: Some(select.to_owned()), ..Query::default() };
        assert_eq!(node.find("c", &query, Paging::default()).await.is_err(), is_refused, "{select}");
    }
}

#[tokio::test]
async fn the_check_of_a_nested_path_scans_no_further_than_the_search() {
    let node = node_with(700).await;
    write(&node, vec![put("c/last", json!({"host": "h-last", "labels": {"rare": 1}}))]).await;
    declare(&node, json!({"index": ["host"], "fields": {"labels": {"type": "map"}}})).await;
    let select_rare = Query { select: Some("labels.rare".to_owned()), ..Query::default() };
    // A scan would have found the last document, and would not warn.
    for query in [Query::filter("host == 'h7' && labels.rare == null"), select_rare.limit(5)] {
        let Found { warning, explanation, .. } = first_page(&node, &query).await;
        assert!(warning.unwrap().contains("this search has read has a value at `labels.rare`"));
        assert!(explanation.examined <= 7, "{explanation:?}");
    }
    for filter in ["labels.rare == 1", "host == 'h-last' && labels.rare == 1"] {
        let Found { items, warning, .. } = first_page(&node, &filter.into()).await;
        assert_eq!((items.len(), warning), (1, None), "{filter}");
    }
    assert!(first_page(&node, &"labels.rear == 1".into()).await.warning.unwrap().contains("`labels.rear`"));
    let of_prefix = Query { prefix: "la".to_owned(), ..Query::filter("labels.rear == 1") };
    assert!(first_page(&node, &of_prefix).await.warning.unwrap().starts_with("no document with this prefix has"));
}

#[tokio::test(flavor = "multi_thread")]
async fn selecting_a_small_field_decodes_nothing_else_and_gives_the_etag_of_the_document() {
    let node = node_with(0).await;
    let edit = |name: &str, edits| DocumentWrite::new(name.parse().unwrap(), WriteBody::Edits(edits));
    for name in ["c/a", "c/b"] {
        write(&node, vec![put(name, json!({"small": 0, "labels": {"env": "test", "team": "blue"}}))]).await;
        // Each write is too small to count as a large tree.
        for n in 0..8 {
            write(&node, vec![edit(name, vec![Edit::set(format!("large-{n}"), "x".repeat(50_000))])]).await;
        }
    }
    let query = Query { select: Some("small,labels.env".to_owned()), ..Query::default() };
    let page = async || node.find("c", &query, Paging { bytes_max: 10_000, ..Paging::default() }).await.unwrap();
    let large_trees = || node.data().inner.memory.trees.recent_bytes();
    assert_eq!((page().await.items.len(), large_trees()), (2, 0));
    for small in [1, 2] {
        write(&node, vec![edit("c/a", vec![Edit::set("small", small)])]).await;
        let (_, selected) = page().await.items.remove(0);
        assert_eq!(Json::from(selected.view.fields), json!({"small": small, "labels.env": "test"}));
        assert_eq!(selected.etag, node.read(&"c/a".parse().unwrap()).unwrap().document.unwrap().etag);
    }
    assert!(large_trees() > 0, "a read of the whole document counts");
}

fn has_indexes(replica: &folkmoot_core::engine::Replica) -> bool {
    !replica.indexes().of("c", replica.documents()).is_empty()
}

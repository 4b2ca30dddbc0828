//! One page of a list, an export, and a watch at a mark each show one state of the node, with whole transactions.

use std::collections::BTreeMap;

use folkmoot_client::{Change, Client};
use folkmoot_contract::Durability;
use folkmoot_core::query::Filter;
use folkmoot_node::data::filtered::FilterEvents;
use folkmoot_node::data::watch::{WatchExtras, overflow_ring, watch_names_where};
use folkmoot_node::{DocumentWrite, FilterEvent, Node, WatchEvent, WriteBody};
use futures::StreamExt;
use serde_json::{Value, json};

use crate::harness::conflict::{ConflictCluster, WEST, merge};
use crate::harness::{Cluster, Events, Http, LIMIT, eventually};

/// A list or a search needs several holds of the lock for this many documents.
const ACCOUNTS: i64 = 600;
/// Each account has 100 cents at the start, and so has the document that moves.
const TOTAL: i64 = (ACCOUNTS + 1) * 100;

fn put(collection: &str, id: &str, fields: Value) -> Value {
    json!({ "op": "put", "collection": collection, "id": id, "fields": fields })
}

fn delete(collection: &str, id: &str) -> Value {
    json!({ "op": "delete", "collection": collection, "id": id })
}

async fn batch(http: &Http, writes: impl IntoIterator<Item = Value>) {
    http.post("/v1/batch?durability=memory", json!({ "writes": Vec::from_iter(writes) })).await.ok();
}

async fn open_accounts(http: &Http) {
    let account = |n| put("accounts", &format!("m{n:03}"), json!({ "cents": 100, "side": n % 2 }));
    batch(http, (0..ACCOUNTS).map(account).chain([put("accounts", "a", json!({ "cents": 100, "side": 0 }))])).await;
}

/// Each batch moves money between the first and the last account, swaps their sides, and moves one document from one
/// end of the collection to the other. So the total and the size of each side stay the same.
async fn transfer_forever(http: &Http) {
    for n in 1.. {
        let [from, to] = if n % 2 == 1 { ["a", "z"] } else { ["z", "a"] };
        let writes = [
            put("accounts", "m000", json!({ "cents": 100 - n, "side": n % 2 })),
            put("accounts", &format!("m{}", ACCOUNTS - 1), json!({ "cents": 100 + n, "side": (n + 1) % 2 })),
            delete("accounts", from),
            put("accounts", to, json!({ "cents": 100, "side": 0 })),
        ];
        batch(http, writes).await;
    }
}

async fn during_transfers(http: &Http, check: impl Future<Output = ()>) {
    tokio::select! {
        () = transfer_forever(http) => {}
        () = check => {}
    }
}

fn total<'a>(fields: impl IntoIterator<Item = &'a Value>) -> i64 {
    fields.into_iter().map(|fields| fields["cents"].as_i64().unwrap()).sum()
}

#[tokio::test]
async fn a_page_and_a_count_show_whole_batches() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    open_accounts(http).await;
    // A reader spends a while on this account without the lock, which lets a batch in.
    merge(http, "accounts/m300", json!({ "ledger": vec![0.5; 10_000] })).await;
    let items = async |query: &str| {
        let page = http.get(&format!("/v1/docs/accounts?{query}")).await.ok();
        Vec::from_iter(page["items"].as_array().unwrap().iter().map(|item| item["fields"].clone()))
    };
    let check = async {
        for schema in [json!({}), json!({ "index": ["side", "cents"] })] {
            http.ask("PUT", "/v1/schemas/accounts", &[], schema).await.ok();
            for _ in 0..5 {
                for query in ["", "&at=now", "&where=side%3E%3D0", "&sort=cents", "&select=cents"] {
                    assert_eq!(total(&items(&format!("limit=1000{query}")).await), TOTAL, "{query}");
                }
                assert_eq!(items("limit=1000&where=side%3D%3D1").await.len() as i64, ACCOUNTS / 2);
                let richest = items("limit=2&sort=-cents").await;
                assert!(richest[0]["cents"].as_i64() > Some(100) && richest[1]["cents"] == 100, "{richest:?}");
                let counted = http.get("/v1/docs/accounts?count_by=side").await.ok();
                let sides = json!([{ "value": 0, "count": ACCOUNTS / 2 + 1 }, { "value": 1, "count": ACCOUNTS / 2 }]);
                assert_eq!(counted["groups"], sides);
            }
        }
    };
    during_transfers(http, check).await;
}

#[tokio::test]
async fn a_page_of_tasks_shows_whole_batches() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let task = |n: u64, queue: &str| put("tasks", &format!("{n:03}"), json!({ "queue": queue }));
    batch(http, (0..300).map(|n| task(n, if n == 0 { "other" } else { "work" }))).await;
    let swap_forever = async {
        for [first, last] in [["work", "other"], ["other", "work"]].into_iter().cycle() {
            batch(http, [task(0, first), task(299, last)]).await;
        }
    };
    let check = async {
        for _ in 0..40 {
            let page = http.get("/v1/tasks?queue=work&limit=1000").await.ok();
            let queues = Vec::from_iter(page["items"].as_array().unwrap().iter().map(|task| task["queue"].clone()));
            assert_eq!(queues, vec![json!("work"); 299]);
        }
    };
    tokio::select! {
        () = swap_forever => {}
        () = check => {}
    }
}

#[tokio::test]
async fn the_command_exports_whole_batches() {
    let cluster = Cluster::start(1).await;
    open_accounts(&cluster[0].http).await;
    let check = async {
        for _ in 0..5 {
            let lines = cluster[0].cli(&["export"]).await.json_lines();
            let accounts = lines.iter().filter(|line| line["collection"] == "accounts");
            assert_eq!(total(accounts.map(|line| &line["fields"])), TOTAL);
        }
    };
    during_transfers(&cluster[0].http, check).await;
}

#[tokio::test]
async fn an_export_shows_nothing_of_a_catch_up_and_a_schema_that_arrive_while_it_runs() {
    let cluster = Cluster::start(2).await;
    let [here, there] = [0, 1].map(|node| &cluster[node].http);
    batch(here, (0..ACCOUNTS).map(|n| put("things", &format!("{n:03}"), json!({ "old": n })))).await;
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    // These come first, and do not fit into the buffers of a connection. So the export waits for its reader.
    for n in 0..16 {
        here.put(&format!("ballast/{n}"), json!({ "text": "\u{1}".repeat(200_000) })).await.ok();
    }
    batch(there, (0..ACCOUNTS).step_by(2).map(|n| delete("things", &format!("{n:03}")))).await;
    batch(there, (1..ACCOUNTS).step_by(2).map(|n| put("things", &format!("{n:03}"), json!({ "old": -1 })))).await;
    for part in 0..3 {
        batch(there, (0..1_000).map(|n| put("things", &format!("{n:03}-{part}"), json!({ "old": -1 })))).await;
    }
    let renamed = json!({ "fields": { "new": { "type": "contested", "renamed_from": ["old"] } } });
    there.ask("PUT", "/v1/schemas/things", &[], renamed).await.ok();

    let export = here.open("/v1/export?collections=things,ballast", &[]).await;
    cluster.heal().await;
    here.shows("/v1/docs/things/001", |document| document["fields"] == json!({ "new": -1 })).await;
    let text = export.text().await.unwrap();
    let things = Vec::from_iter(text.lines().skip(16).map(|line| serde_json::from_str::<Value>(line).unwrap()));
    let before = |n| json!({ "collection": "things", "id": format!("{n:03}"), "fields": { "old": n } });
    assert_eq!(things, Vec::from_iter((0..ACCOUNTS).map(before)));
}

#[tokio::test]
async fn watches_and_subscriptions_show_whole_batches_at_each_mark() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let plain = Events::open(http, "/v1/watch?prefix=accounts/&marks=true", None).await;
    open_accounts(http).await;
    let follow = async |mut events: Events| {
        let mut copy = BTreeMap::new();
        let mut marks = 0;
        while marks < 10 {
            let event = events.next().await;
            match &*event.name {
                "put" | "enter" | "update" => {
                    _ = copy.insert(event.data["id"].to_string(), event.data["fields"].clone())
                }
                "delete" | "leave" => _ = copy.remove(&event.data["id"].to_string()),
                "synced" if !copy.is_empty() => {
                    assert_eq!(total(copy.values()), TOTAL);
                    marks += 1;
                }
                _ => {}
            }
        }
    };
    let subscribe = async {
        let session = Client::new(&cluster[0].ready.api).unwrap().session(Default::default());
        let mut changes = session.subscribe_with_marks("accounts", None);
        let mut copy = BTreeMap::new();
        let mut marks = 0;
        while marks < 10 {
            match changes.next().await.unwrap().unwrap() {
                Change::Enter(new) | Change::Update(new) => _ = copy.insert(new.id, Value::Object(new.fields)),
                Change::Leave { id } => _ = copy.remove(&id),
                Change::Synced => {
                    assert_eq!(total(copy.values()), TOTAL);
                    marks += 1;
                }
            }
        }
    };
    let check = async {
        let filtered = Events::open(http, "/v1/watch?prefix=accounts/&where=side%3E%3D0&marks=true", None).await;
        tokio::join!(follow(plain), follow(filtered), subscribe);
    };
    tokio::time::timeout(LIMIT, during_transfers(http, check)).await.unwrap();
}

/// Gives the documents `c/a` and `c/b` the same number in one transaction.
async fn set_both(node: &Node, n: u64) {
    let body = || WriteBody::Put(json!({ "n": n }).as_object().unwrap().clone());
    let writes = ["c/a", "c/b"].map(|name| DocumentWrite::new(name.parse().unwrap(), body()));
    node.write(writes.into(), Durability::Memory).await.unwrap();
}

/// Reads up to the next `synced`, and writes a transaction after each event. Returns the numbers of both documents.
async fn outrun_until_synced(node: &Node, events: &mut FilterEvents, overflows: bool) -> Vec<Value> {
    let mut copy = BTreeMap::new();
    for n in 1..20 {
        match events.next().await.unwrap().unwrap().1 {
            FilterEvent::Enter { id, document } | FilterEvent::Update { id, document } => {
                copy.insert(id, document.view.fields["n"].clone());
            }
            FilterEvent::Leave { id, .. } => panic!("{id} has left"),
            FilterEvent::Synced { .. } => return copy.into_values().collect(),
        }
        set_both(node, n).await;
        if overflows {
            overflow_ring(node.data());
        }
    }
    panic!("the watch never became synced");
}

#[tokio::test]
async fn a_filtered_watch_gets_to_one_state_although_the_writes_outrun_its_reader() {
    let node = Node::builder().start().await.unwrap();
    for overflows in [false, true] {
        set_both(&node, 0).await;
        let mut events = node.watch_where("c", Filter::parse("n >= 0").unwrap(), None).unwrap();
        let numbers = outrun_until_synced(&node, &mut events, overflows).await;
        assert!(numbers.len() == 2 && numbers[0] == numbers[1], "{numbers:?}");
    }
}

#[tokio::test]
async fn a_plain_watch_gets_to_a_mark_although_the_writes_outrun_its_reader() {
    let node = Node::builder().start().await.unwrap();
    let extras = WatchExtras { marks: true, ..WatchExtras::default() };
    let mut items = watch_names_where(node.data(), |_| true, "c/", None, extras).unwrap();
    let mut copy = BTreeMap::new();
    let mut marks = 0;
    for n in 0..30 {
        match items.next().await.unwrap().into_event() {
            Some(WatchEvent::Change(change)) => {
                copy.insert(change.address.id().to_owned(), change.document.unwrap().view.fields["n"].clone());
            }
            Some(other) => panic!("{other:?}"),
            None => {
                assert_eq!(copy.get("a"), copy.get("b"));
                marks += 1;
            }
        }
        set_both(&node, n).await;
    }
    assert!(marks >= 3, "{marks}");
}

#[tokio::test]
async fn a_watch_reports_the_values_that_a_new_schema_or_policy_changes() {
    let cluster = ConflictCluster::start().await;
    let http = cluster.http(WEST);
    let mut events = Events::open(http, "/v1/watch?prefix=jobs/", None).await;
    http.put("jobs/a", json!({ "state": "new", "note": "x" })).await.ok();
    http.put("jobs/b", json!({ "state": "new" })).await.ok();
    cluster.both(&[("jobs/a", json!({ "state": "done" }), json!({ "state": "failed" }))]).await;
    // The clean-up of this removal changes the stored document, but nothing that a reader sees.
    merge(http, "jobs/a", json!({ "note": null })).await;
    eventually("the clean-up", async || http.metric("folkmoot_removal_records").await, |count| *count == 0.0).await;
    let field = |name: &str, declaration: Value| json!({ "fields": { name: declaration } });
    let first_writer = field("state", json!({ "type": "contested", "resolver": "first_writer" }));
    let policy = json!({ "rules": [{ "name": "largest", "resolver": "max" }] });
    let all_values = field("state", json!({ "type": "mv" }));
    let renamed = field("phase", json!({ "type": "mv", "renamed_from": ["state"] }));
    let mut copy = BTreeMap::new();
    let mut before = http.list("jobs").await;
    for (path, rules) in [
        ("/v1/schemas/jobs", first_writer),
        ("/v1/policies/p", policy),
        ("/v1/schemas/jobs", all_values),
        ("/v1/schemas/jobs", renamed),
    ] {
        let follow = async |events: &mut Events, copy: &mut BTreeMap<String, Value>, listed: &[(String, Value)]| {
            while !listed.iter().all(|(id, fields)| copy.get(id) == Some(fields)) {
                let event = tokio::time::timeout(LIMIT, events.next()).await;
                let event = event.unwrap_or_else(|_| panic!("the watch has left {copy:?}, but a list has {listed:?}"));
                if event.name == "put" {
                    copy.insert(event.data["id"].as_str().unwrap().to_owned(), event.data["fields"].clone());
                }
            }
        };
        follow(&mut events, &mut copy, &before).await;
        http.ask("PUT", path, &[], rules.clone()).await.ok();
        let after = http.list("jobs").await;
        assert_ne!(after, before, "{rules} changes nothing");
        follow(&mut events, &mut copy, &after).await;
        before = after;
    }
}

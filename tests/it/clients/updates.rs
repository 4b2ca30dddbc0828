//! The promises of `update`, `incr`, `add` and `remove` in the Rust client.

use folkmoot_client::{
    Address, Body, Client, Priority, ProblemKind, Session, SessionError, SessionOptions, WriteOptions,
};
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

use crate::harness::Cluster;

fn client_of(cluster: &Cluster) -> Client {
    Client::new(&format!("127.0.0.1:{}", cluster[0].ready.api_port())).unwrap()
}

/// Starts a node that has the document `notes/a`.
async fn start(fields: Value) -> (Cluster, Session, Address) {
    let cluster = Cluster::start(1).await;
    cluster[0].http.put("notes/a", fields).await.ok();
    let session = client_of(&cluster).session(SessionOptions::default());
    (cluster, session, Address::new("notes", "a").unwrap())
}

fn add_one(fields: &mut Map<String, Value>) {
    fields["n"] = json!(fields["n"].as_u64().unwrap() + 1);
}

#[tokio::test]
async fn an_update_that_changes_nothing_sends_no_write() {
    let (cluster, session, note) = start(json!({ "price": 20.0, "env": { "tags": [1, 2], "empty": {} } })).await;
    let before = session.get(&note).await.unwrap().unwrap();
    assert_eq!(session.update(&note, |_| {}, &WriteOptions::default()).await.unwrap(), before.fields);
    assert_eq!(session.get(&note).await.unwrap().unwrap().etag, before.etag);
    assert_eq!(cluster[0].http.metric_where("folkmoot_http_requests_total", "method=\"PATCH\"").await, 0.0);
}

#[tokio::test]
async fn concurrent_updates_of_one_document_wait_for_each_other() {
    let (cluster, session, note) = start(json!({ "n": 0 })).await;
    let mut runs = [0; 60];
    let updates = runs.iter_mut().map(|runs| {
        let change = move |fields: &mut Map<String, Value>| {
            *runs += 1;
            add_one(fields);
        };
        session.update(&note, change, &WriteOptions::default())
    });
    for (earlier, fields) in join_all(updates).await.into_iter().enumerate() {
        assert_eq!(fields.unwrap()["n"], json!(earlier + 1));
    }
    assert!(runs.iter().all(|runs| *runs <= 3), "{runs:?}");
    assert_eq!(cluster[0].http.fields("notes/a").await, json!({ "n": 60 }));
}

#[tokio::test]
async fn an_update_sees_earlier_writes_and_a_later_patch_wins() {
    let (cluster, session, note) = start(json!({ "n": 0 })).await;
    let usual = WriteOptions::default();
    let set = |n: u64| Body::merge_patch(json!({ "n": n }));
    session.with_priority(Priority::Low).patch(&note, set(10), &usual).unwrap();
    let update = session.update(&note, add_one, &usual);
    let later = session.with_priority(Priority::High).patch(&note, set(20), &usual).unwrap();
    // The update has not been polled yet, and holds up no other document.
    session.put(&Address::new("notes", "b").unwrap(), Map::new(), &usual).unwrap().await.unwrap();
    assert_eq!(update.await.unwrap()["n"], json!(11));
    later.await.unwrap();
    assert_eq!(cluster[0].http.fields("notes/a").await, json!({ "n": 20 }));
}

#[tokio::test]
#[ignore = "slow"]
async fn an_update_that_is_dropped_or_closed_frees_its_place() {
    let (cluster, session, note) = start(json!({ "n": 0 })).await;
    let usual = WriteOptions::default();
    let dropped = session.update(&note, add_one, &usual);
    session.patch(&note, Body::merge_patch(json!({ "n": 5 })), &usual).unwrap();
    let spawned = tokio::spawn(session.update(&note, add_one, &usual));
    drop(dropped);
    session.flush().await;
    assert_eq!(cluster[0].http.fields("notes/a").await, json!({ "n": 6 }));
    spawned.await.unwrap().unwrap();

    let unpolled = session.update(&note, add_one, &usual);
    let later = session.delete(&note, &usual).unwrap();
    let error = session.close().await.unwrap_err().to_string();
    assert!(error.contains("2 not sent, 0 with an unknown outcome"), "{error}");
    assert!(matches!(later.await, Err(SessionError::Unavailable(_))));
    assert!(matches!(unpolled.await, Err(SessionError::Unavailable(_))));
    assert_eq!(session.queued(), 0);
}

#[tokio::test]
async fn an_update_refuses_to_change_a_counter() {
    let (cluster, session, note) = start(json!({ "title": "x" })).await;
    let usual = WriteOptions::default();
    session.incr(&note, "n", 10, &usual).unwrap();
    let update = session.update(&note, add_one, &usual);
    assert_eq!(update.await.unwrap_err().kind(), Some(ProblemKind::DoesNotFit));
    assert_eq!(cluster[0].http.fields("notes/a").await, json!({ "title": "x", "n": 10 }));
}

#[tokio::test]
async fn incr_and_add_create_a_missing_document_but_remove_does_not() {
    let cluster = Cluster::start(1).await;
    let client = client_of(&cluster);
    let session = client.session(SessionOptions::default());
    let documents = client.documents();
    let usual = WriteOptions::default();
    let note = |id: &str| Address::new("notes", id).unwrap();

    session.incr(&note("a"), "n", 2, &usual).unwrap().await.unwrap();
    documents.incr(&note("b"), "n", 2, &usual).await.unwrap();
    session.add(&note("c"), "tags", "x", &usual).unwrap().await.unwrap();
    documents.add(&note("d"), "tags", "x", &usual).await.unwrap();
    for name in ["notes/a", "notes/b"] {
        assert_eq!(cluster[0].http.fields(name).await, json!({ "n": 2 }));
    }
    for name in ["notes/c", "notes/d"] {
        assert_eq!(cluster[0].http.fields(name).await, json!({ "tags": ["x"] }));
    }
    let queued = session.remove(&note("e"), "tags", "x", &usual).unwrap().await;
    assert_eq!(queued.unwrap_err().kind(), Some(ProblemKind::NotFound));
    let direct = documents.remove(&note("e"), "tags", "x", &usual).await;
    assert_eq!(direct.unwrap_err().kind(), Some(ProblemKind::NotFound));
}

/// Returns an object, and adds the JSON Pointers of its leaves to `leaves`.
fn random_object(rng: &mut StdRng, pointer: &str, depth: u32, leaves: &mut Vec<String>) -> Value {
    let values = [json!(20.0), json!(0.1), json!(u64::MAX), json!("é"), json!(true), json!([1, { "a": 2.0 }])];
    let mut object = Map::new();
    for key in ["a", "b", "0", "c/~"].into_iter().take(rng.random_range(2..=4)) {
        let pointer = format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"));
        let value = if depth > 0 && rng.random_bool(0.4) {
            random_object(rng, &pointer, depth - 1, leaves)
        } else {
            leaves.push(pointer);
            values[rng.random_range(0..values.len())].clone()
        };
        object.insert(key.to_owned(), value);
    }
    Value::Object(object)
}

/// A random schema and a document for it, in a collection of their own.
struct RandomCase {
    collection: String,
    schema: Value,
    fields: Value,
    /// The JSON Pointers of the values that merge independently, and that `update` may change.
    leaves: Vec<String>,
}

impl RandomCase {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut leaves = vec!["/price".to_owned()];
        let env = random_object(&mut rng, "/env", 2, &mut leaves);
        let mut fields = json!({ "price": 20.0, "env": env, "visits": 3 });
        let mut declared = json!({ "visits": { "type": "pncounter" } });
        for name in ["contested", "lww", "mv", "map", "map_of_lww", "json", "orset", "text", "gcounter"] {
            if rng.random_bool(0.4) {
                continue;
            }
            let value = random_field(&mut rng, name, &mut leaves);
            declared[name] = match name {
                "map_of_lww" => json!({ "type": "map", "inner": "lww" }),
                _ => json!({ "type": name }),
            };
            // The default of a map cannot have keys.
            if !name.starts_with("map") && rng.random_bool(0.3) {
                declared[name]["default"] = value;
            } else {
                fields[name] = value;
            }
        }
        leaves.shuffle(&mut rng);
        Self { collection: format!("seed{seed}"), schema: json!({ "fields": declared }), fields, leaves }
    }

    fn name(&self) -> String {
        format!("{}/a", self.collection)
    }

    fn address(&self) -> Address {
        Address::new(&self.collection, "a").unwrap()
    }
}

/// Returns a value for the field that is named after its type, and adds its leaves to `leaves`.
fn random_field(rng: &mut StdRng, name: &str, leaves: &mut Vec<String>) -> Value {
    let pointer = format!("/{name}");
    let object = random_object(rng, "", 1, &mut Vec::new());
    let whole = match name {
        "map" | "json" => return random_object(rng, &pointer, 2, leaves),
        "map_of_lww" => {
            leaves.extend(["a", "b"].map(|key| format!("{pointer}/{key}")));
            return json!({ "a": object, "b": 20.0 });
        }
        "gcounter" => return json!((1_u64 << 53) + 1),
        "orset" => json!([2.5, 7, "x"]),
        "text" => json!("some text"),
        _ => object,
    };
    leaves.push(pointer);
    whole
}

fn assign(fields: &mut Map<String, Value>, leaves: &[String], word: &str) {
    let mut document = Value::Object(fields.clone());
    for leaf in leaves {
        *document.pointer_mut(leaf).unwrap() = if leaf == "/orset" { json!([word]) } else { json!(word) };
    }
    *fields = serde_json::from_value(document).unwrap();
}

#[tokio::test]
async fn an_update_under_a_random_schema_writes_only_the_leaf_that_it_changes() {
    let cluster = Cluster::start(2).await;
    for node in cluster.running() {
        node.http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
    }
    let earlier = client_of(&cluster).session(SessionOptions::default());
    let later_client = Client::new(&format!("127.0.0.1:{}", cluster[1].ready.api_port())).unwrap();
    let later = later_client.session(SessionOptions::default());
    let usual = WriteOptions::default();
    let http = &cluster[0].http;
    let mut cases = Vec::new();
    for seed in 0..30 {
        let case = RandomCase::new(seed);
        http.ask("PUT", &format!("/v1/schemas/{}", case.collection), &[], case.schema.clone()).await.ok();
        http.put(&case.name(), case.fields.clone()).await.ok();
        let before = earlier.update(&case.address(), |_| {}, &usual).await.unwrap();
        cases.push((case, before));
    }
    assert_eq!(http.metric_where("folkmoot_http_requests_total", "method=\"PATCH\"").await, 0.0);
    cluster.agree().await;

    // One side changes all leaves but one. The other side writes later, so all that it names would overrule them.
    cluster.partition(&[&[0], &[1]]).await;
    for (case, _) in &cases {
        earlier.update(&case.address(), |fields| assign(fields, &case.leaves[1..], "earlier"), &usual).await.unwrap();
        http.incr(&case.name(), "visits", 1).await.ok();
    }
    for (case, expected) in &mut cases {
        let leaf = &case.leaves[..1];
        later.update(&case.address(), |fields| assign(fields, leaf, "later"), &usual).await.unwrap();
        assign(expected, leaf, "later");
        let shown = cluster[1].http.fields(&case.name()).await;
        assert_eq!(shown, Value::Object(expected.clone()), "{}, {leaf:?}: {}", case.collection, case.schema);
    }
    cluster.heal().await;
    cluster.agree().await;

    for (case, mut expected) in cases {
        assign(&mut expected, &case.leaves[1..], "earlier");
        expected["visits"] = json!(4);
        let merged = http.document(&case.name()).await;
        let context = format!("{}, {}: {}", case.collection, case.leaves[0], case.schema);
        assert_eq!(merged["fields"], Value::Object(expected), "{context}");
        assert_eq!(merged["siblings"], json!({}), "{context}");
    }
}

#[tokio::test]
async fn the_client_sends_no_null_for_a_number_that_is_not_finite() {
    let (cluster, session, note) = start(json!({ "n": 1.5 })).await;
    let client = client_of(&cluster);
    let options = WriteOptions::default();
    let edits = || vec![folkmoot::document::Edit::set("n", f64::NAN)];
    let fields = std::collections::BTreeMap::from([("n", f64::INFINITY)]);
    let errors = [
        session.edit(&note, edits(), &options).map(drop).unwrap_err().to_string(),
        client.documents().edit(&note, edits(), &options).await.unwrap_err().to_string(),
        client.documents().add(&note, "set", f32::NAN, &options).await.unwrap_err().to_string(),
        client.call::<Value>(reqwest::Method::PUT, "/v1/docs/notes/a", &fields).await.unwrap_err().to_string(),
    ];
    for error in errors {
        assert!(error.contains("infinite or NaN"), "{error}");
    }
    assert_eq!(Value::Object(session.get(&note).await.unwrap().unwrap().fields), json!({ "n": 1.5 }));
}

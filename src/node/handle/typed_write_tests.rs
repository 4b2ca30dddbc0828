//! Tests that typed writes change only what they mean to, and that their merges can be read.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use folkmoot_core::document::{Address, Schema};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use crate::testing::TestCluster;
use crate::{Collection, Durability, Node};

#[derive(Debug, Clone, Serialize, Deserialize)]
enum External {
    Running { percent: u32 },
    Done { code: u32 },
    Failed { why: String },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "type", deny_unknown_fields)]
enum Internal {
    Running { percent: u32 },
    Done { code: u32 },
    Failed { why: String },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "type", content = "content")]
enum Adjacent {
    Running { percent: u32 },
    Done { code: u32 },
    Failed { why: String },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum Untagged {
    Running { percent: u32 },
    Done { code: u32 },
    Failed { why: String },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum EitherMap {
    Numbers(BTreeMap<String, u32>),
    Texts(BTreeMap<String, String>),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Position {
    x: u32,
    y: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Flattened<T> {
    title: String,
    #[serde(flatten)]
    rest: T,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct CommonFields {
    phase: External,
    labels: BTreeMap<String, u32>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct AllShapes {
    external: External,
    internal: Internal,
    adjacent: Adjacent,
    untagged: Untagged,
    either: EitherMap,
    position: Option<Position>,
    nested: Flattened<Internal>,
    by_number: HashMap<u32, External>,
    tags: HashSet<u32>,
    #[serde(default)]
    retries: u32,
    #[serde(alias = "name")]
    title: String,
    #[serde(flatten)]
    common: CommonFields,
}

/// The fields of [`AllShapes`] whose merge must be the value of one writer.
const WHOLE_FIELDS: [&str; 11] = [
    "external", "internal", "adjacent", "untagged", "either", "position", "nested", "tags", "retries", "title", "phase",
];

/// The JSON of an [`AllShapes`]. All values depend on `n`, and the variants on `n % 3`.
fn all_shapes(n: u32) -> Json {
    let (variant, content, either, position) = match n % 3 {
        0 => ("Running", json!({ "percent": n }), json!({ "a": n }), json!({ "x": n, "y": 0 })),
        1 => ("Done", json!({ "code": n }), json!({ "b": "text" }), json!({ "x": 0, "y": n })),
        _ => ("Failed", json!({ "why": "disk" }), json!({ "c": n }), Json::Null),
    };
    let external = json!({ variant: content });
    let mut internal = content.clone();
    internal["type"] = variant.into();
    let mut nested = internal.clone();
    nested["title"] = "inner".into();
    let own = n.to_string();
    json!({
        "external": external, "internal": internal, "adjacent": { "type": variant, "content": content },
        "untagged": content, "either": either, "position": position, "nested": nested, "phase": external,
        "by_number": { "100": external, own.as_str(): external }, "labels": { own.as_str(): n },
        "tags": [n], "retries": n, "title": own,
    })
}

fn typed<T: DeserializeOwned>(value: Json) -> T {
    serde_json::from_value(value).unwrap()
}

fn documents<T: Serialize + DeserializeOwned>(node: &Node) -> Collection<T> {
    node.collection("c").unwrap().durability(Durability::Memory)
}

fn stored(node: &Node, id: &str) -> Json {
    node.read(&Address::new("c", id).unwrap()).unwrap().document.unwrap().view.fields.into()
}

async fn node_with(document: Json) -> Node {
    let node = Node::builder().start().await.unwrap();
    documents::<Json>(&node).put("1", &document).await.unwrap();
    node
}

#[derive(Serialize, Deserialize)]
struct Tagged {
    note: String,
    tags: HashSet<u32>,
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_typed_writes_leave_documents_that_decode() {
    let cluster = TestCluster::start(2).await.unwrap();
    let [a, b] = cluster.nodes() else { unreachable!() };
    let shapes = |node: &Node| node.collection::<AllShapes>("shapes").unwrap().durability(Durability::Memory);
    let untyped = a.collection::<Json>("shapes").unwrap().durability(Durability::Memory);
    let mut cases: Vec<(String, [&str; 2], [u32; 2])> = Vec::new();
    // The value 3 keeps the variants of the first value, and changes a field inside them.
    for (left, right) in [(1, 2), (3, 1), (1, 3)] {
        for ways in [["put", "put"], ["put", "update"], ["update", "put"], ["update", "update"]] {
            let id = |first: &str| format!("{first}-{}-{left}-{}-{right}", ways[0], ways[1]);
            shapes(a).create(&id("typed"), &typed(all_shapes(0))).await.unwrap();
            // An older program has stored every object as a map, with an alias, and without a default.
            let mut old = all_shapes(0);
            let fields = old.as_object_mut().unwrap();
            fields.retain(|name, _| name != "title" && name != "retries");
            fields.insert("name".to_owned(), "0".into());
            untyped.put(&id("untyped"), &old).await.unwrap();
            cases.extend(["typed", "untyped"].map(|first| (id(first), ways, [left, right])));
        }
    }
    documents::<Tagged>(a).put("set", &Tagged { note: String::new(), tags: (0..16).collect() }).await.unwrap();
    documents::<Tagged>(a).add("set", "tags", 16).await.unwrap();
    cluster.settle().await.unwrap();

    let cut = cluster.partition(&[&[a], &[b]]);
    for (id, ways, values) in &cases {
        for ((node, way), n) in [a, b].into_iter().zip(*ways).zip(*values) {
            let new: AllShapes = typed(all_shapes(n));
            let written = match way {
                "put" => shapes(node).put(id, &new).await,
                _ => shapes(node).update(id, |value| value.clone_from(&new)).await,
            };
            written.unwrap();
        }
    }
    documents::<Tagged>(a).remove("set", "tags", 3).await.unwrap();
    documents::<Tagged>(b).update("set", |it| it.note = "new".into()).await.unwrap();
    drop(cut);
    cluster.settle().await.unwrap();

    for (id, value) in shapes(b).list().await.unwrap() {
        assert!(value.is_ok(), "{id}: {value:?}");
    }
    for (id, _, values) in &cases {
        let merged = untyped.get(id).await.unwrap().unwrap();
        let written = values.map(all_shapes);
        let paths = WHOLE_FIELDS.iter().map(|field| format!("/{field}")).chain(["/by_number/100".to_owned()]);
        for path in paths {
            assert!(written.iter().any(|it| it.pointer(&path) == merged.pointer(&path)), "{id}: {path} in {merged}");
        }
        for key in values.map(|n| n.to_string()) {
            let has_key = |map: &str| merged[map].get(&key).is_some();
            assert!(has_key("by_number") && has_key("labels"), "{id}: a map has lost the key {key}: {merged}");
        }
    }
    let set = documents::<Tagged>(b).get("set").await.unwrap().unwrap();
    assert_eq!(set.note, "new");
    assert_eq!(set.tags, (0..=16).filter(|n| *n != 3).collect::<HashSet<u32>>());
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_document_that_is_an_enum_or_flattens_one_is_refused() {
    async fn is_refused<T: Serialize + DeserializeOwned>(node: &Node, document: Json) -> bool {
        documents::<Json>(node).put("1", &document).await.unwrap();
        let put = documents::<T>(node).put("1", &typed(document)).await;
        let updated = documents::<T>(node).update("1", |_| {}).await;
        match (put, updated) {
            (Ok(_), Ok(_)) => false,
            (Err(put), Err(update)) if [&put, &update].iter().all(|it| it.to_string().contains("be an enum")) => true,
            other => panic!("{other:?}"),
        }
    }
    let node = node_with(json!({})).await;
    let shapes = all_shapes(1);
    let titled = |field: &str| {
        let mut document = shapes[field].clone();
        document["title"] = "a".into();
        document
    };
    assert!(is_refused::<External>(&node, shapes["external"].clone()).await);
    assert!(is_refused::<Internal>(&node, shapes["internal"].clone()).await);
    assert!(is_refused::<Adjacent>(&node, shapes["adjacent"].clone()).await);
    assert!(is_refused::<Untagged>(&node, shapes["untagged"].clone()).await);
    assert!(is_refused::<EitherMap>(&node, shapes["either"].clone()).await);
    assert!(is_refused::<Flattened<External>>(&node, titled("external")).await);
    assert!(is_refused::<Flattened<Internal>>(&node, titled("internal")).await);
    assert!(is_refused::<Flattened<Adjacent>>(&node, titled("adjacent")).await);
    assert!(is_refused::<Flattened<Untagged>>(&node, titled("untagged")).await);
    assert!(is_refused::<Flattened<Option<External>>>(&node, titled("external")).await);
    assert!(is_refused::<Flattened<Option<Internal>>>(&node, titled("internal")).await);
    assert!(is_refused::<Flattened<Option<Adjacent>>>(&node, titled("adjacent")).await);
    assert!(is_refused::<Flattened<Option<Untagged>>>(&node, titled("untagged")).await);
    assert!(is_refused::<Flattened<EitherMap>>(&node, titled("either")).await);
    assert!(!is_refused::<Flattened<Option<Position>>>(&node, titled("position")).await);
    assert!(!is_refused::<Flattened<Position>>(&node, titled("position")).await);
    assert!(!is_refused::<Flattened<HashMap<String, u32>>>(&node, titled("labels")).await);
    assert!(!is_refused::<BTreeMap<u32, External>>(&node, shapes["by_number"].clone()).await);
    assert!(!is_refused::<AllShapes>(&node, shapes.clone()).await);
    node.shutdown().await.unwrap();
}

#[derive(Serialize, Deserialize)]
struct Sensor {
    gain: f32,
    #[serde(default)]
    offset: u32,
}

#[derive(Serialize, Deserialize)]
struct Station {
    #[serde(default)]
    visits: u32,
    #[serde(default)]
    note: String,
    price: f64,
    tags: HashSet<u32>,
    main: Sensor,
    by_room: BTreeMap<u32, Sensor>,
    spares: Vec<Sensor>,
}

/// A [`Station`] as a newer program in another language might have stored it.
fn random_station(rng: &mut StdRng) -> Json {
    let mut with_some = |mut object: Json, members: Json| {
        for (key, value) in members.as_object().unwrap().iter().filter(|_| rng.random_bool(0.5)) {
            object[key] = value.clone();
        }
        object
    };
    let optional = json!({ "gain": 2, "offset": 5, "unit": { "name": "lux", "scale": 20.0 } });
    let sensors = [0.1, 0.2, 0.3, 0.7].map(|gain| with_some(json!({ "gain": gain }), optional.clone()));
    let station = json!({
        "price": 20, "tags": [9, 2, 7, 4, 5, 1, 8], "main": sensors[0],
        "by_room": { "1": sensors[1], "2": sensors[2] }, "spares": [sensors[3]],
    });
    with_some(station, json!({ "visits": 3, "price": 20.0, "tags": [], "note": "a b", "owner": { "name": "ada" } }))
}

type Change = fn(&mut Station);

/// Inserts or replaces the value at a JSON Pointer.
fn add_at(document: &mut Json, path: &str, value: &Json) {
    let step: json_patch::Patch = typed(json!([{ "op": "add", "path": path, "value": value }]));
    json_patch::patch(document, &step.0).unwrap();
}

#[tokio::test]
async fn an_update_writes_only_the_leaf_that_it_changes() {
    let changes: [(&str, Json, Change); 6] = [
        ("/visits", json!(77), |it| it.visits = 77),
        ("/price", json!(0.5), |it| it.price = 0.5),
        ("/main/offset", json!(77), |it| it.main.offset = 77),
        ("/by_room/2/gain", json!(0.5), |it| it.by_room.get_mut(&2).unwrap().gain = 0.5),
        ("/by_room/3", json!({ "gain": 1.0, "offset": 0 }), |it| {
            it.by_room.insert(3, Sensor { gain: 1.0, offset: 0 });
        }),
        ("/spares/0", json!({ "gain": 1.0, "offset": 0 }), |it| it.spares.insert(0, Sensor { gain: 1.0, offset: 0 })),
    ];
    let node = node_with(json!({})).await;
    let stations = documents::<Station>(&node);
    for seed in 0..60_u64 {
        let mut rng = StdRng::seed_from_u64(seed);
        let id = seed.to_string();
        let mut expected = random_station(&mut rng);
        documents::<Json>(&node).put(&id, &expected).await.unwrap();
        let reordered = stations.update(&id, |it| it.tags = it.tags.iter().copied().collect()).await.unwrap();
        assert!(reordered.dot.is_none(), "seed {seed}");
        assert!(stations.update(&id, |_| {}).await.unwrap().dot.is_none(), "seed {seed}");
        let (path, value, change) = &changes[rng.random_range(0..changes.len())];
        stations.update(&id, *change).await.unwrap();
        add_at(&mut expected, path, value);
        assert_eq!(stored(&node, &id), expected, "seed {seed}, {path}");
    }
    node.shutdown().await.unwrap();
}

/// A schema for a [`Station`]. It always declares `visits` as a counter, and leaves some other fields undeclared.
fn random_schema(rng: &mut StdRng) -> Json {
    let choices = json!({
        "visits": [{ "type": "pncounter" }, { "type": "gcounter" }, { "type": "pncounter", "default": 10 }],
        "note": [null, { "type": "text" }, { "type": "text", "default": "b" }, { "type": "lww", "default": "b" }],
        "price": [null, { "type": "contested" }, { "type": "lww" }, { "type": "mv" }],
        "tags": [null, { "type": "orset" }, { "type": "lww" }],
        "main": [null, { "type": "contested" }, { "type": "mv" }, { "type": "map" }, { "type": "json" }],
        "by_room": [null, { "type": "map" }, { "type": "map", "inner": "lww" }, { "type": "json" }],
        "spares": [null, { "type": "contested" }, { "type": "json" }],
        "owner": [null, { "type": "map" }, { "type": "contested", "default": { "share": 20.0 } }],
    });
    let mut fields = json!({});
    for (name, declarations) in choices.as_object().unwrap() {
        let declarations = declarations.as_array().unwrap();
        let declaration = &declarations[rng.random_range(0..declarations.len())];
        if !declaration.is_null() {
            fields[name] = declaration.clone();
        }
    }
    json!({ "fields": fields })
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_under_a_random_schema_overrules_no_concurrent_change_of_another_leaf() {
    let changes: [(&str, Json, Change); 7] = [
        ("/note", json!("a b c"), |it| it.note = "a b c".into()),
        ("/price", json!(0.5), |it| it.price = 0.5),
        ("/tags", json!([77]), |it| it.tags = HashSet::from([77])),
        ("/main/offset", json!(77), |it| it.main.offset = 77),
        ("/by_room/1/offset", json!(77), |it| it.by_room.get_mut(&1).unwrap().offset = 77),
        ("/by_room/2/gain", json!(0.5), |it| it.by_room.get_mut(&2).unwrap().gain = 0.5),
        ("/spares/0", json!({ "gain": 0.5, "offset": 0 }), |it| it.spares.insert(0, Sensor { gain: 0.5, offset: 0 })),
    ];
    let cluster = TestCluster::start(2).await.unwrap();
    let [a, b] = cluster.nodes() else { unreachable!() };
    let stations = |node: &Node, name: &str| node.collection::<Station>(name).unwrap().durability(Durability::Memory);
    let view = |node: &Node, name: &str| node.read(&Address::new(name, "1").unwrap()).unwrap().document.unwrap().view;
    let mut cases: Vec<(String, Json, Json)> = Vec::new();
    for seed in 0..28_u64 {
        let mut rng = StdRng::seed_from_u64(seed);
        let name = format!("seed{seed}");
        let schema = random_schema(&mut rng);
        a.schemas().set(&name, &Schema::parse(&schema.to_string()).unwrap()).await.unwrap();
        let untyped = a.collection::<Json>(&name).unwrap().durability(Durability::Memory);
        untyped.put("1", &random_station(&mut rng)).await.unwrap();
        let unchanged = stations(a, &name).update("1", |_| {}).await.unwrap();
        assert!(unchanged.dot.is_none(), "{name}: {schema}");
        let before = Json::Object(view(a, &name).fields);
        cases.push((name, schema, before));
    }
    cluster.settle().await.unwrap();

    // One side changes all leaves but one. The other side writes later, so all that it names would overrule them.
    let cut = cluster.partition(&[&[a], &[b]]);
    for (number, (name, ..)) in cases.iter().enumerate() {
        let mut others = changes.to_vec();
        others.remove(number % changes.len());
        for (_, _, change) in others {
            stations(a, name).update("1", change).await.unwrap();
        }
        stations(a, name).incr("1", "visits", 1).await.unwrap();
    }
    for (number, (name, schema, before)) in cases.iter().enumerate() {
        let (path, value, change) = &changes[number % changes.len()];
        stations(b, name).update("1", *change).await.unwrap();
        let mut expected = before.clone();
        add_at(&mut expected, path, value);
        assert_eq!(Json::Object(view(b, name).fields), expected, "{name}, {path}: {schema}");
    }
    drop(cut);
    cluster.settle().await.unwrap();

    for (name, schema, before) in &cases {
        let mut expected = before.clone();
        for (path, value, _) in &changes {
            add_at(&mut expected, path, value);
        }
        expected["visits"] = json!(before["visits"].as_u64().unwrap_or(0) + 1);
        let merged = view(b, name);
        assert!(merged.siblings.is_empty(), "{name}: {schema} has {:?}", merged.siblings);
        assert_eq!(Json::Object(merged.fields), expected, "{name}: {schema}");
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_changed_field_moves_from_its_alias_and_an_unchanged_one_stays() {
    #[derive(Serialize, Deserialize)]
    struct Server {
        #[serde(default, alias = "tcp")]
        port: u32,
        #[serde(default, alias = "remark", skip_serializing_if = "Option::is_none")]
        note: Option<String>,
        #[serde(alias = "address")]
        host: String,
    }
    #[derive(Serialize, Deserialize)]
    struct Site {
        #[serde(alias = "machine")]
        server: Server,
    }
    // The unknown field `spare` has the same value as the port, which is also its default.
    let node = node_with(json!({ "machine": { "spare": 0, "tcp": 0, "remark": "old", "address": "ash" } })).await;
    documents::<Site>(&node).update("1", |site| site.server.port = 80).await.unwrap();
    assert_eq!(stored(&node, "1"), json!({ "server": { "spare": 0, "port": 80, "remark": "old", "address": "ash" } }));
    documents::<Site>(&node).update("1", |site| site.server.note = None).await.unwrap();
    assert_eq!(stored(&node, "1"), json!({ "server": { "spare": 0, "port": 80, "address": "ash" } }));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_new_variant_gets_the_fields_that_it_needs_and_none_that_it_refuses() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Attempt {
        Waiting {
            #[serde(default)]
            tries: u32,
        },
        Running {
            tries: u32,
        },
        Sizes(BTreeMap<String, u32>),
    }
    let node = node_with(json!({ "a": { "type": "Waiting", "by": "ada" } })).await;
    let attempts = documents::<BTreeMap<String, Attempt>>(&node);
    attempts.update("1", |all| _ = all.insert("a".into(), Attempt::Running { tries: 0 })).await.unwrap();
    assert_eq!(stored(&node, "1"), json!({ "a": { "type": "Running", "tries": 0, "by": "ada" } }));
    attempts.update("1", |all| _ = all.insert("a".into(), Attempt::Sizes(BTreeMap::new()))).await.unwrap();
    assert_eq!(stored(&node, "1"), json!({ "a": { "type": "Sizes" } }));
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_document_that_does_not_decode_hides_no_others() {
    let node = node_with(json!({ "x": "left" })).await;
    let positions = documents::<Position>(&node);
    positions.put("2", &Position { x: 1, y: 2 }).await.unwrap();
    for items in [positions.list().await.unwrap(), positions.find(crate::Query::default()).await.unwrap()] {
        let read = Vec::from_iter(items.iter().map(|(id, value)| (id.as_str(), value.is_ok())));
        assert_eq!(read, [("1", false), ("2", true)]);
    }
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_update_refuses_to_change_a_counter_but_changes_the_fields_beside_it() {
    let node = node_with(json!({ "x": 0, "y": 0 })).await;
    let positions = documents::<Position>(&node);
    positions.incr("1", "x", 2).await.unwrap();
    let refused = positions.update("1", |it| it.x += 1).await.unwrap_err();
    assert!(refused.to_string().contains("counter"), "{refused}");
    positions.update("1", |it| it.y = it.x).await.unwrap();
    assert_eq!(stored(&node, "1"), json!({ "x": 2, "y": 2 }));
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn updates_of_one_document_wait_for_each_other_and_run_once() {
    let node = node_with(json!({ "x": 0, "y": 0 })).await;
    let runs = Arc::new(AtomicUsize::new(0));
    let updates = (0..100).map(|_| {
        let positions = documents::<Position>(&node);
        let runs = runs.clone();
        let change = move |position: &mut Position| {
            runs.fetch_add(1, Ordering::Relaxed);
            position.x += 1;
        };
        tokio::spawn(async move { positions.update("1", change).await.unwrap() })
    });
    futures::future::try_join_all(updates).await.unwrap();
    assert_eq!(stored(&node, "1")["x"], 100);
    assert_eq!(runs.load(Ordering::Relaxed), 100);
    node.shutdown().await.unwrap();
}

//! The advisor and knowledge, over HTTP and on the command line, with more than one node.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, Node, until};

const LIMIT: Duration = Duration::from_secs(30);
/// The number of boxes with a conflict about their size.
const BOXES: usize = 90;
/// The number of these conflicts that are resolved by hand.
const DECIDED: usize = 84;

fn is(holds: bool) -> Result<(), String> {
    if holds { Ok(()) } else { Err("not yet".to_owned()) }
}

async fn declare(node: &Node, field: Value) {
    node.http.ask("PUT", "/v1/schemas/boxes", &[], json!({ "fields": { "size": field } })).await.ok();
}

/// Writes a size to each box. The two sides take turns to write the larger size of a box.
async fn write_sizes(node: &Node, side: usize) {
    let put = |n: usize| {
        let size = if n % 2 == side { 900 + n } else { 100 + n };
        json!({ "op": "put", "collection": "boxes", "id": format!("b-{n:03}"), "fields": { "size": size } })
    };
    let writes: Vec<Value> = (0..BOXES).map(put).collect();
    node.http.ask("POST", "/v1/batch", &[], json!({ "writes": writes })).await.ok();
}

async fn waiting(node: &Node) -> Vec<Value> {
    let page = node.http.get("/v1/conflicts?collection=boxes&limit=1000").await.ok();
    page["items"].as_array().unwrap().iter().filter(|item| item["status"] != "settled").cloned().collect()
}

fn larger(conflict: &Value) -> &Value {
    let siblings = conflict["siblings"].as_array().unwrap();
    siblings.iter().max_by_key(|sibling| sibling["value"].as_u64()).unwrap()
}

/// Resolves a conflict like a person who always chooses the larger value.
async fn decide(node: &Node, conflict: &Value) {
    let path = format!("/v1/conflicts/{}/resolve?durability=memory", conflict["id"].as_str().unwrap());
    node.http.ask("POST", &path, &[], json!({ "choose": larger(conflict)["dot"], "by": "ann" })).await.ok();
}

#[tokio::test]
async fn a_model_trained_at_one_node_advises_and_resolves_at_every_node() {
    let cluster = Cluster::start(2).await;
    let here = &cluster[0];
    let there = &cluster[1];
    declare(here, json!({ "type": "contested", "resolver": "manual" })).await;
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    write_sizes(here, 0).await;
    write_sizes(there, 1).await;
    cluster.heal().await;
    cluster.agree().await;
    let conflicts = waiting(here).await;
    assert_eq!(conflicts.len(), BOXES);
    assert!(conflicts.iter().all(|conflict| conflict["advice"].is_null()), "no model is trained yet");

    let off = here.cli(&["conflicts", "advisor", "train"]).await;
    assert!(off.failed(1).contains("but has 0"), "{off:?}");
    here.cli(&["conflicts", "advisor", "show", "--accuracy"]).await.failed(1);
    assert!(here.cli(&["conflicts", "advisor", "show"]).await.ok().starts_with("off: "));

    for conflict in &conflicts[..DECIDED] {
        decide(here, conflict).await;
    }
    let trained = here.cli(&["conflicts", "advisor", "train", "--by", "ann", "--json"]).await.json();
    assert_eq!((&trained["model"]["version"], &trained["model"]["decisions"]), (&json!(1), &json!(DECIDED)));
    assert_eq!(trained["model"]["strategies"], json!(["max"]), "the last writer explains only half of the decisions");
    cluster.agree().await;

    let left = &conflicts[DECIDED..];
    for node in [here, there] {
        let suggested = waiting(node).await;
        assert_eq!(suggested.len(), BOXES - DECIDED);
        for conflict in &suggested {
            assert_eq!(conflict["advice"]["strategy"], "max", "{conflict}");
            assert!(conflict["advice"]["confidence"].as_f64().unwrap() >= 0.8, "{conflict}");
        }
    }
    let id = left[0]["id"].as_str().unwrap();
    let answer = there.cli(&["conflicts", "advisor", "show", id, "--json"]).await.json();
    assert_eq!((&answer["advice"], &answer["version"]), (&json!("max"), &json!(1)), "{answer}");
    assert_eq!(answer["case"]["habit"], json!({ "max": 1.0 }), "the habit comes with the model: {answer}");
    assert!(there.cli(&["conflicts", "advisor", "show", id]).await.ok().starts_with("max, "));
    there.cli(&["conflicts", "advisor", "show", "nobody"]).await.failed(4);

    declare(there, json!({ "type": "contested", "resolver": "advisor" })).await;
    cluster.agree().await;
    for node in [here, there] {
        assert_eq!(waiting(node).await, [] as [Value; 0]);
        for conflict in left {
            let settled = node.http.get(&format!("/v1/conflicts/{}", conflict["id"].as_str().unwrap())).await.ok();
            assert_eq!((&settled["resolver"], &settled["value"]), (&json!("advisor"), &larger(conflict)["value"]));
            assert_eq!(settled["advice"]["strategy"], "max", "{settled}");
        }
    }
    let evaluation = there.cli(&["conflicts", "advisor", "show", "--accuracy", "--json"]).await.json();
    assert!(evaluation["evaluation"]["decisions"].as_u64().unwrap() > 20, "{evaluation}");
    let status = there.http.get("/v1/advisor").await.ok();
    assert_eq!((&status["on"], &status["model"]["by"]), (&json!(true), &json!("ann")), "{status}");
    let again = there.http.ask("POST", "/v1/advisor/train", &[], json!({})).await.ok();
    assert_eq!(again["model"]["version"], 2, "training at another node also increments the version");
    cluster.agree().await;
    decide(there, &left[0]).await;
    for node in [here, there] {
        node.http.shows("/v1/advisor", |status| status["model"]["decisions"] == DECIDED + 1).await;
    }
    // Without a model, the conflicts wait again, and show the reason.
    there.http.delete("advisor/model").await.ok();
    cluster.agree().await;
    let unresolved = waiting(here).await;
    assert_eq!(unresolved.len(), BOXES - DECIDED - 1);
    assert!(unresolved[0]["cause"].as_str().unwrap().contains("the advisor is off"), "{}", unresolved[0]);
}

#[tokio::test]
async fn knowledge_items_are_compared_at_every_node_and_after_a_restart() {
    let mut cluster = Cluster::start(2).await;
    let add = [
        "agent",
        "knowledge",
        "add",
        "The gateway of rack A is 10.0.0.1",
        "--source",
        "agent-3",
        "--confidence",
        "0.9",
    ];
    let id = cluster[0].cli(&add).await.ok().trim().to_owned();
    cluster.agree().await;

    let other = cluster[1]
        .cli(&["agent", "knowledge", "add", "The gateway of rack A is 10.0.0.2", "--id", "k2", "--json"])
        .await;
    let other = other.json();
    assert_eq!((&other["findings"][0]["class"], &other["findings"][0]["other"]), (&json!("contradiction"), &json!(id)));
    let answer = async || cluster[0].cli(&["conflicts", "ls", "knowledge"]).await.rows();
    until("the first node finds it too", LIMIT, async || is(answer().await.contains("\tcontradiction\t"))).await;

    let text = json!({ "type": "fact", "content": "The gateway of rack A is 10.0.0.1" });
    let similar = cluster[0].http.post("/v1/knowledge/similar", text).await.ok();
    assert_eq!(similar["findings"].as_array().unwrap().len(), 2, "a duplicate and a contradiction: {similar}");

    let listed = cluster[1].cli(&["agent", "knowledge", "ls", "--text", "GATEWAY", "--source", "agent-3"]).await;
    assert_eq!(listed.rows(), format!("{id}\tfact\tagent-3\tdisputed\tThe gateway of rack A is 10.0.0.1\n"));
    let paged = cluster[0].http.get("/v1/knowledge?limit=1").await.ok();
    assert_eq!((&paged["items"][0]["confidence"], &paged["next"]), (&json!(0.9), &json!(id)));

    cluster[0].stop().await;
    cluster.restart(0).await;
    let similar = cluster[0].cli(&["agent", "knowledge", "ls", "--similar-id", "k2", "--json"]).await.json();
    assert_eq!((&similar["class"], &similar["other"]), (&json!("contradiction"), &json!(id)));
    cluster[1].http.delete("knowledge/k2").await.ok();
    cluster[1].http.shows("/v1/conflicts", |page| page["items"] == json!([])).await;
    cluster[1].cli(&["agent", "knowledge", "ls", "--similar-id", "k2"]).await.failed(4);
}

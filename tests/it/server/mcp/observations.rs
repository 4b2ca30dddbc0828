//! Observations are searched and checked like other knowledge.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::agent::{call, entity, post, request, succeeded};
use crate::harness::{Cluster, Http, eventually};

async fn observe(http: &Http, text: &str) -> String {
    let arguments = json!({ "observations": [{ "entityName": "Ada", "contents": [text] }] });
    post(http, &[], request("add_observations", arguments)).await.ok()["result"]["content"].to_string()
}

async fn observations(http: &Http) -> Value {
    call(http, "open_nodes", json!({ "names": ["Ada"] })).await["entities"][0]["observations"].take()
}

#[tokio::test]
async fn observations_are_found_by_their_words_and_their_conflicts_are_resolved() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let ada = entity("Ada", &["prefers green tea", "Lives in Oslo"]);
    call(http, "create_entities", json!({ "entities": [ada, entity("Bob", &["prefers green tea", "lives in Rome"])] }))
        .await;
    assert_eq!(call(http, "search_nodes", json!({ "query": "Ada tea" })).await["entities"][0], ada);
    let found = call(http, "search_knowledge", json!({ "text": "Ada tea" })).await["items"].take();
    assert_eq!(json!([found[0]["entity"], found[0]["content"]]), json!(["Ada", "prefers green tea"]));

    let answer = observe(http, "lives in Paris").await;
    let conflict = call(http, "list_conflicts", json!({ "collection": "memory" })).await["items"][0].take();
    let id = conflict["id"].as_str().unwrap();
    assert!(answer.contains(id) && conflict["class"] == "contradiction", "{answer} {conflict}");
    assert_eq!(call(http, "read_graph", json!({})).await["disputed"][1]["conflict"], id);
    call(http, "resolve_conflict", json!({ "id": id, "resolver": "discard" })).await;
    assert_eq!(observations(http).await, ada["observations"]);

    let again = http.post(&format!("/v1/conflicts/{id}/reopen"), json!({})).await.ok()["conflict"].take();
    call(http, "resolve_conflict", json!({ "id": again, "value": "lives in Bern" })).await;
    assert_eq!(observations(http).await, json!(["prefers green tea", "lives in Bern"]));
    assert!(observe(http, "lives in Paris").await.contains("disagree"));
    let deletions = json!([{ "entityName": "Ada", "observations": ["lives in Bern"] }]);
    call(http, "delete_observations", json!({ "deletions": deletions })).await;
    assert_eq!(observations(http).await, json!(["prefers green tea", "lives in Paris"]));
}

#[tokio::test]
async fn the_id_of_a_statement_chooses_that_statement() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    call(http, "create_entities", json!({ "entities": [entity("Ada", &["lives in Oslo"])] })).await;
    observe(http, "lives in Paris").await;
    let conflict = call(http, "list_conflicts", json!({ "collection": "memory" })).await["items"][0].take();
    let older = conflict["values"].as_array().unwrap().iter().find(|it| it["content"] == "lives in Oslo").unwrap();
    call(http, "resolve_conflict", json!({ "id": conflict["id"], "value": older["id"] })).await;
    assert_eq!(observations(http).await, json!(["lives in Oslo"]));
}

#[tokio::test]
async fn an_item_is_compared_with_the_memory_but_shows_it_only_to_its_readers() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    call(http, "create_entities", json!({ "entities": [entity("Ada", &["lives in Oslo", "likes tea"])] })).await;
    for (name, collections, sees) in [("narrow", "knowledge", false), ("wide", "knowledge,memory", true)] {
        let created =
            cluster[0].cli(&["token", "create", name, "--role=write", "--collections", collections, "--bearer"]).await;
        let bearer = format!("Bearer {}", created.ok().trim());
        let item = json!({ "type": "fact", "content": "Ada lives in Paris" });
        for (tool, arguments) in
            [("add_knowledge", item), ("search_knowledge", json!({})), ("list_conflicts", json!({}))]
        {
            let answer = succeeded(post(http, &[("authorization", &bearer)], request(tool, arguments)).await.ok());
            assert_eq!(answer.to_string().contains("Oslo"), sees, "{tool}: {answer}");
        }
    }
    let mut texts = Vec::new();
    let mut query = String::new();
    for is_last in [false, false, false, true] {
        let page = http.get(&format!("/v1/knowledge?limit=1{query}")).await.ok();
        assert_eq!(page["next"].is_null(), is_last);
        texts.push(page["items"][0]["content"].clone());
        query = format!("&after={}", page["next"].as_str().unwrap_or_default().replace('#', "%23"));
    }
    assert_eq!(texts, ["Ada lives in Paris", "Ada lives in Paris", "lives in Oslo", "likes tea"]);
}

#[tokio::test]
async fn each_search_ranks_its_results_and_limits_their_size() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let long = format!("{0}adopted a greyhound {0}", "and so on ".repeat(3_000));
    let mut facts: Vec<String> = (0..130).map(|n| format!("visited town{n}")).collect();
    facts.extend([long, "is allergic to walnuts".to_owned()]);
    let facts: Vec<&str> = facts.iter().map(String::as_str).collect();
    call(http, "create_entities", json!({ "entities": [entity("Nora", &facts)] })).await;

    for (question, wanted) in [("Has Nora a walnut allergy?", "walnuts"), ("greyhound adoption date", "greyhound")] {
        let nodes = call(http, "search_nodes", json!({ "query": question })).await;
        let items = call(http, "search_knowledge", json!({ "text": question })).await;
        let best = items["items"][0]["content"].as_str().unwrap();
        assert!(best.contains(wanted) && nodes["entities"][0]["observations"][0] == best, "{nodes} {items}");
        assert!(nodes.to_string().len() < 8_000 && items.to_string().len() < 8_000);
        assert!(cluster[0].cli(&["agent", "knowledge", "ls", "--text", question]).await.rows().contains(wanted));
    }
    for (text, count) in [("Nora visits", 130), ("Nora visits Lima", 100), ("Lima", 0)] {
        let listed = cluster[0].cli(&["--json", "agent", "knowledge", "ls", "--text", text]).await;
        let rows: BTreeSet<&str> = listed.ok().lines().collect();
        assert_eq!((rows.len(), listed.ok().lines().count()), (count, count), "{text}");
    }
}

#[tokio::test]
async fn a_ranking_tells_nothing_about_a_memory_that_the_token_cannot_read() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let created = cluster[0].cli(&["token", "create", "a", "--role=read", "--collections=knowledge", "--bearer"]).await;
    let bearer = format!("Bearer {}", created.ok().trim());
    for (id, content) in [("a", "tea"), ("b", "coffee")] {
        http.post("/v1/knowledge", json!({ "id": id, "type": "fact", "content": content })).await.ok();
    }
    // If these counted, `coffee` would be the rarer word, and come first.
    call(http, "create_entities", json!({ "entities": [entity("Ada", &["buys tea", "sells tea"])] })).await;
    let search = request("search_knowledge", json!({ "text": "coffee tea" }));
    let found = post(http, &[("authorization", &bearer)], search).await.ok()["result"]["structuredContent"].take();
    assert_eq!(json!([found["items"][0]["id"], found["items"][1]["id"], found["items"][2]]), json!(["a", "b", null]));
    assert_eq!(call(http, "search_knowledge", json!({ "text": "coffee tea" })).await["items"][0]["id"], "b");
}

#[tokio::test]
async fn an_agent_sees_overlaps_only_if_it_asks() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    for content in ["The port is 8080", "The port is 8080. The disk is full"] {
        let added = call(http, "add_knowledge", json!({ "type": "fact", "content": content })).await;
        assert_eq!(added["findings"], json!([]));
    }
    let asked = async || call(http, "list_conflicts", json!({ "overlaps": true })).await;
    eventually("the overlap", asked, |page| page["items"][0]["class"] == "overlap").await;
    assert_eq!(call(http, "list_conflicts", json!({})).await, json!({ "items": [], "next": null }));
}

#[tokio::test]
async fn a_false_contradiction_of_an_earlier_version_is_withdrawn() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    for content in ["Ada lives in Rome", "Ada lives in Paris", "Ada likes red", "Ada likes blue"] {
        let id = content.rsplit(' ').next();
        http.post("/v1/knowledge", json!({ "id": id, "type": "fact", "content": content })).await.ok();
    }
    let real = http.list("disputes").await.into_iter().find(|(_, it)| it["pair"]["class"] == "contradiction");
    let pair = json!({ "pair": real.unwrap().1["pair"] }).to_string();
    let pair = pair.replace("lives in", "likes").replace("Rome", "red").replace("Paris", "blue");
    http.put("disputes/old", serde_json::from_str(&pair).unwrap()).await.ok();
    eventually("its deletion", async || http.get("/v1/docs/disputes/old").await.status, |it| *it == 404).await;
    assert_eq!(call(http, "list_conflicts", json!({})).await["items"].as_array().unwrap().len(), 1);
}

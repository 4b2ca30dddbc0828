//! Observations are searched and checked like other knowledge.

use serde_json::{Value, json};

use super::agent::{call, entity, post, request, succeeded};
use crate::harness::{Cluster, Http};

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
    assert_eq!(
        call(http, "search_nodes", json!({ "query": "Ada tea" })).await,
        json!({ "entities": [ada], "relations": [] })
    );
    let found = call(http, "search_knowledge", json!({ "text": "Ada tea" })).await["items"].take();
    assert_eq!(json!([found[0]["entity"], found[0]["content"], found[1]]), json!(["Ada", "prefers green tea", null]));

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
    let (mut texts, mut query) = (Vec::new(), String::new());
    for is_last in [false, false, false, true] {
        let page = http.get(&format!("/v1/knowledge?limit=1{query}")).await.ok();
        assert_eq!(page["next"].is_null(), is_last);
        texts.push(page["items"][0]["content"].clone());
        query = format!("&after={}", page["next"].as_str().unwrap_or_default().replace('#', "%23"));
    }
    assert_eq!(texts, ["Ada lives in Paris", "Ada lives in Paris", "lives in Oslo", "likes tea"]);
}

//! Agents on several nodes share one memory.

use std::collections::BTreeSet;

use futures::future::join_all;
use serde_json::{Value, json};

use super::agent::{call, entity, failed, post, relation, request, succeeded};
use crate::harness::conflict::listed;
use crate::harness::{Cluster, Http, eventually};

const WRITERS: usize = 20;

/// Makes one write, and returns the facts that the node has acknowledged. All writers use the same entities.
async fn write(http: &Http, writer: usize, step: usize) -> Vec<String> {
    let name = format!("topic-{}", step / 5);
    let text = format!("step {step} of writer {writer}");
    let fact = format!("{name}: {text}");
    match step % 5 {
        0 => {
            let created = call(http, "create_entities", json!({ "entities": [entity(&name, &[&text])] })).await;
            // If the node has the entity, the tool skips it, and says so.
            created["entities"].as_array().unwrap().iter().map(|_| fact.clone()).collect()
        }
        1 => {
            call(http, "create_relations", json!({ "relations": [relation(&name, &text, "topic-0")] })).await;
            vec![fact]
        }
        _ => {
            let common = format!("step {step} of everybody");
            let observations = json!([{ "entityName": name, "contents": [text, common] }]);
            call(http, "add_observations", json!({ "observations": observations })).await;
            vec![fact, format!("{name}: {common}")]
        }
    }
}

fn facts(graph: &Value) -> Vec<String> {
    let fact = |name: &Value, text: &Value| format!("{}: {}", name.as_str().unwrap(), text.as_str().unwrap());
    let mut facts = Vec::new();
    for entity in graph["entities"].as_array().unwrap() {
        facts.extend(entity["observations"].as_array().unwrap().iter().map(|text| fact(&entity["name"], text)));
    }
    facts.extend(graph["relations"].as_array().unwrap().iter().map(|it| fact(&it["from"], &it["relationType"])));
    facts
}

/// With `FOLKMOOT_LONG=1`, each writer makes 100 writes.
#[tokio::test]
#[ignore = "slow"]
async fn concurrent_writers_lose_nothing_in_a_partition() {
    let steps = if std::env::var_os("FOLKMOOT_LONG").is_some() { 100 } else { 12 };
    let cluster = Cluster::start(3).await;
    let run = async |steps: std::ops::Range<usize>| {
        let writers = (0..WRITERS).map(async |writer| {
            let mut facts = Vec::new();
            for step in steps.clone() {
                facts.extend(write(&cluster[writer % 3].http, writer, step).await);
            }
            facts
        });
        join_all(writers).await.concat()
    };
    let mut acknowledged = BTreeSet::from_iter(run(0..steps / 4).await);
    cluster.partition(&[&[0, 1], &[2]]).await;
    acknowledged.extend(run(steps / 4..steps * 3 / 4).await);
    let apart = facts(&call(&cluster[2].http, "read_graph", json!({})).await);
    assert!(apart.len() < acknowledged.len(), "the partition keeps writes from the third node");
    cluster.heal().await;
    acknowledged.extend(run(steps * 3 / 4..steps).await);
    cluster.agree().await;

    let graph = call(&cluster[0].http, "read_graph", json!({})).await;
    let stored = facts(&graph);
    let lost: Vec<_> = acknowledged.iter().filter(|fact| !stored.contains(fact)).collect();
    assert!(lost.is_empty(), "{} of {} facts are lost, such as {:?}", lost.len(), acknowledged.len(), lost[0]);
    assert_eq!(stored.len(), acknowledged.len(), "each fact is shown once");
    for node in &cluster.nodes {
        assert_eq!(call(&node.http, "read_graph", json!({})).await, graph);
        // Some of the texts repeat each other's words. No write conflicts with another one.
        for conflict in listed(&node.http, "").await {
            assert!(conflict["class"] == "overlap" || conflict["class"] == "duplicate", "{conflict}");
        }
    }
}

#[tokio::test]
async fn a_deletion_spares_a_creation_that_it_has_not_seen() {
    let cluster = Cluster::start(2).await;
    let west = &cluster[0].http;
    let east = &cluster[1].http;
    call(west, "create_entities", json!({ "entities": [entity("ada", &["old"]), entity("bob", &["old"])] })).await;
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;

    call(west, "delete_entities", json!({ "entityNames": ["ada", "bob"] })).await;
    call(west, "create_entities", json!({ "entities": [entity("ada", &["new"]), entity("bob", &["new"])] })).await;
    call(east, "delete_entities", json!({ "entityNames": ["ada"] })).await;
    call(east, "add_observations", json!({ "observations": [{ "entityName": "bob", "contents": ["late"] }] })).await;

    cluster.heal().await;
    cluster.agree().await;
    // The late observation was about the Bob who is deleted.
    let expected = json!([entity("ada", &["new"]), entity("bob", &["new"])]);
    assert_eq!(call(east, "read_graph", json!({})).await["entities"], expected);
}

/// Some clients send an argument as a string if its schema names no type.
#[tokio::test]
async fn each_argument_of_a_tool_has_a_type() {
    let cluster = Cluster::start(1).await;
    let list = post(&cluster[0].http, &[], json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/list" })).await.ok();
    for tool in list["result"]["tools"].as_array().unwrap() {
        for (name, schema) in tool["inputSchema"]["properties"].as_object().unwrap() {
            assert!(schema["type"].is_string() || schema["anyOf"].is_array(), "{} {name}: {schema}", tool["name"]);
        }
    }
}

#[tokio::test]
async fn a_deletion_hides_concurrent_relations_and_two_types_are_a_conflict() {
    let cluster = Cluster::start(2).await;
    let west = &cluster[0].http;
    let east = &cluster[1].http;
    call(west, "create_entities", json!({ "entities": [entity("ada", &[]), entity("bob", &["old"])] })).await;
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;

    let deleted = post(west, &[], request("delete_entities", json!({ "entityNames": ["bob"] }))).await.ok();
    let knows = relation("ada", "knows", "bob");
    let dangling = relation("ada", "seeks", "nobody");
    call(east, "create_relations", json!({ "relations": [knows, dangling] })).await;
    call(east, "add_observations", json!({ "observations": [{ "entityName": "bob", "contents": ["late"] }] })).await;
    for (http, kind) in [(west, "cat"), (east, "dog")] {
        let rex = json!({ "name": "rex", "entityType": kind, "observations": [kind] });
        call(http, "create_entities", json!({ "entities": [rex] })).await;
    }
    let mut read = request("open_nodes", json!({ "names": ["bob"] }));
    read["params"]["_meta"] = deleted["result"]["_meta"].clone();
    failed(post(east, &[], read.clone()).await.ok());

    cluster.heal().await;
    cluster.agree().await;
    assert_eq!(succeeded(post(east, &[], read).await.ok()), json!({ "entities": [], "relations": [] }));
    // The history arrives later than the documents.
    cluster[0].http.shows("/v1/history/memory/entities/bob", |it| it["coverage"]["complete_from"].is_string()).await;
    let history = call(west, "read_history", json!({ "entity": "bob" })).await;
    assert_eq!(history["changes"][0]["written"]["observations"], json!(["late"]), "{history}");
    assert!(cluster[0].cli(&["history", "memory/entities/bob"]).await.stdout.contains("late"));
    call(west, "create_entities", json!({ "entities": [entity("bob", &["new"])] })).await;
    let rex = json!({ "name": "rex", "entityType": "dog", "observations": ["cat", "dog"] });
    let expected = json!({ "entities": [entity("ada", &[]), rex, entity("bob", &["new"])], "relations": [dangling] });
    assert_eq!(call(west, "read_graph", json!({})).await, expected);
    call(west, "create_relations", json!({ "relations": [knows] })).await;
    assert_eq!(call(west, "read_graph", json!({})).await["relations"], json!([dangling, knows]));

    let conflicts = async || call(west, "list_conflicts", json!({})).await["items"].clone();
    eventually("one conflict", conflicts, |items| items.as_array().unwrap().len() == 1).await;
    let conflict = conflicts().await[0].clone();
    assert_eq!((&conflict["document"], &conflict["values"]), (&json!("memory/entities/rex"), &json!(["dog", "cat"])));
    call(west, "resolve_conflict", json!({ "id": conflict["id"], "value": "cat" })).await;
    assert_eq!(call(west, "open_nodes", json!({ "names": ["rex"] })).await["entities"][0]["entityType"], "cat");
}

#[tokio::test]
async fn a_deletion_finds_its_relations_without_reading_the_others() {
    const RING: usize = 500;
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let name = |n: usize| format!("e{}", n % RING);
    let ring = (0..RING).map(|n| relation(&name(n), "knows", &name(n + 1)));
    call(http, "create_relations", json!({ "relations": ring.collect::<Vec<_>>() })).await;
    call(http, "delete_entities", json!({ "entityNames": ["e1"] })).await;

    // A search without the prefix of the relations builds no index, so it can only use those of the tool's search.
    let filter = "from+in+%5B'e7'%5D+%7C%7C+to+in+%5B'e7'%5D";
    http.shows(&format!("/v1/docs/memory?explain=true&where={filter}"), |page| page["explain"]["examined"] == 2).await;

    let late = [relation("e7", "likes", "e7"), relation("e9", "likes", "e7"), relation("e9", "likes", "e3")];
    call(http, "create_relations", json!({ "relations": late })).await;
    call(http, "delete_entities", json!({ "entityNames": ["e7"] })).await;
    let left = http.list("memory").await;
    let is_of_deleted = |it: &Value| ["e1", "e7"].iter().any(|name| it["from"] == *name || it["to"] == *name);
    assert!(!left.iter().any(|(_, fields)| is_of_deleted(fields)));
    assert_eq!(left.len(), RING - 4 + 1);
}

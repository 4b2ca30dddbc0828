//! Tests the typed collections of an embedded node.

use std::collections::BTreeMap;

use folkmoot_core::document::{Address, Edit};
use futures::StreamExt;
use serde::{Deserialize, Serialize};

use crate::{CollectionEvent, Node};

#[tokio::test]
async fn a_number_that_json_cannot_hold_is_refused_by_its_name() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Load {
        host: BTreeMap<String, Vec<f64>>,
    }
    let node = Node::builder().start().await.unwrap();
    let loads = node.collection::<Load>("loads").unwrap();
    for float in [f64::NAN, f64::INFINITY] {
        let load = Load { host: [("ash".to_owned(), vec![0.5, float])].into() };
        let error = loads.put("1", &load).await.unwrap_err().to_string();
        assert!(error.contains("`host.ash.1`"), "{error}");
    }
    assert!(loads.get("1").await.unwrap().is_none());
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Job {
    title: String,
    #[serde(default)]
    tags: Vec<String>,
}

fn job() -> Job {
    Job { title: "scan".into(), tags: vec!["net".into()] }
}

#[tokio::test]
async fn an_update_can_remove_a_field() {
    let node = Node::builder().start().await.unwrap();
    let sizes = node.collection::<BTreeMap<String, u64>>("sizes").unwrap();
    sizes.put("1", &[("a".to_owned(), 1), ("b".to_owned(), 2)].into()).await.unwrap();
    sizes.update("1", |sizes| _ = sizes.remove("a")).await.unwrap();
    assert_eq!(sizes.get("1").await.unwrap(), Some([("b".to_owned(), 2)].into()));
}

#[tokio::test]
async fn an_update_keeps_the_fields_that_it_does_not_change() {
    let node = Node::builder().start().await.unwrap();
    let jobs = node.collection::<Job>("jobs").unwrap();
    jobs.put("1", &job()).await.unwrap();
    jobs.edit("1", vec![Edit::Set { field: "note".into(), value: "of another program".into() }]).await.unwrap();
    jobs.update("1", |job| job.title = "scan twice".into()).await.unwrap();
    assert_eq!(jobs.get("1").await.unwrap(), Some(Job { title: "scan twice".into(), ..job() }));
    let address = Address::new("jobs", "1").unwrap();
    assert_eq!(node.read(&address).unwrap().document.unwrap().view.fields["note"], "of another program");
    assert_eq!(jobs.list().await.unwrap().len(), 1);
    jobs.delete("1").await.unwrap();
    assert_eq!(jobs.get("1").await.unwrap(), None);
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn concurrent_updates_of_one_document_all_count() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Total {
        n: i64,
    }
    let node = Node::builder().start().await.unwrap();
    let totals = node.collection::<Total>("totals").unwrap();
    totals.put("t", &Total { n: 0 }).await.unwrap();
    let totals = &totals;
    let updates = (0..4).map(|_| async move {
        for _ in 0..25 {
            totals.update("t", |total| total.n += 1).await.unwrap();
        }
    });
    futures::future::join_all(updates).await;
    assert_eq!(totals.get("t").await.unwrap().unwrap().n, 100);
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_watch_gives_values_and_deletions() {
    let node = Node::builder().start().await.unwrap();
    let jobs = node.collection::<Job>("jobs").unwrap();
    let mut changes = jobs.watch();
    assert!(matches!(changes.next().await, Some(Ok(CollectionEvent::Synced))));
    jobs.put("1", &job()).await.unwrap();
    let entered = changes.next().await.unwrap().unwrap();
    assert!(matches!(entered, CollectionEvent::Enter { id, document: Ok(value) } if id == "1" && value == job()));
    jobs.delete("1").await.unwrap();
    assert!(matches!(changes.next().await, Some(Ok(CollectionEvent::Leave { id })) if id == "1"));
    node.shutdown().await.unwrap();
}

//! A cluster of three nodes that creates conflicts by writing on both sides of a partition.

use serde_json::Value;

use super::{Cluster, Ended, Http, LIMIT, Reply, until};

/// The two nodes that write. The west writes first.
pub const WEST: usize = 0;
pub const EAST: usize = 2;

/// A cluster of three nodes.
pub struct ConflictCluster(pub Cluster);

impl ConflictCluster {
    pub async fn start() -> Self {
        Self(Cluster::start(3).await)
    }

    pub fn http(&self, node: usize) -> &Http {
        &self.0[node].http
    }

    pub async fn schema(&self, collection: &str, text: &str) {
        put_text(self.http(WEST), &format!("/v1/schemas/{collection}"), text).await.ok();
    }

    pub async fn cut(&self) {
        self.0.agree().await;
        self.0.partition(&[&[0, 1], &[2]]).await;
    }

    /// Like `cut`, but lasts until all nodes have noticed. A shorter cut gets no report.
    pub async fn partition(&self) {
        self.cut().await;
        for node in self.0.running() {
            node.http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
        }
    }

    pub async fn heal(&self) {
        self.0.heal().await;
        self.0.agree().await;
    }

    /// Cuts the network, and writes on both sides. The east writes later.
    pub async fn both(&self, writes: &[(&str, Value, Value)]) {
        self.cut().await;
        self.write_apart(writes).await;
    }

    /// Writes on both sides of a cut, and heals it. The east writes later.
    pub async fn write_apart(&self, writes: &[(&str, Value, Value)]) {
        for (document, west, _) in writes {
            merge(self.http(WEST), document, west.clone()).await;
        }
        next_millisecond().await;
        for (document, _, east) in writes {
            merge(self.http(EAST), document, east.clone()).await;
        }
        self.heal().await;
    }

    /// The only conflict of a document. All nodes must list it the same way.
    pub async fn conflict(&self, document: &str) -> Value {
        let mut found = self.conflicts_of(document).await;
        assert_eq!(found.len(), 1, "{found:?}");
        found.remove(0)
    }

    pub async fn conflicts_of(&self, document: &str) -> Vec<Value> {
        self.0.agree().await;
        let of = async |node: usize| {
            let mut listed = listed(self.http(node), "").await;
            listed.retain(|conflict| conflict["document"] == document);
            listed
        };
        let here = of(0).await;
        for node in [1, 2] {
            assert_eq!(of(node).await, here, "node {node} lists other conflicts");
        }
        here
    }

    pub async fn post(&self, node: usize, path: &str, body: Value) -> Value {
        self.http(node).ask("POST", path, &[], body).await.ok()
    }

    pub async fn cli(&self, args: &[&str]) -> Ended {
        self.0[1].cli(args).await
    }

    /// The value of a field. All nodes must read the same value.
    pub async fn reads(&self, document: &str, field: &str) -> Value {
        self.0.agree().await;
        let shown = self.http(0).fields(document).await[field].take();
        for node in [1, 2] {
            assert_eq!(self.http(node).fields(document).await[field], shown, "node {node}");
        }
        shown
    }
}

/// Each conflict comes [`without_authors`].
pub async fn listed(http: &Http, query: &str) -> Vec<Value> {
    let page = http.get(&format!("/v1/conflicts?limit=1000{query}")).await.ok();
    page["items"].as_array().unwrap().iter().cloned().map(without_authors).collect()
}

/// The authors come from each node's history, which follows a catch-up a little later.
pub fn without_authors(mut conflict: Value) -> Value {
    for sibling in conflict.get_mut("siblings").and_then(Value::as_array_mut).into_iter().flatten() {
        sibling.as_object_mut().unwrap().remove("author");
    }
    conflict.as_object_mut().unwrap().remove("deleted_by");
    conflict
}

pub async fn put_text(http: &Http, path: &str, text: &str) -> Reply {
    http.send("PUT", path, &[("content-type", "application/toml")], text.to_owned()).await.unwrap()
}

pub async fn merge(http: &Http, document: &str, patch: Value) {
    let media = [("content-type", "application/merge-patch+json")];
    http.ask("PATCH", &format!("/v1/docs/{document}"), &media, patch).await.ok();
}

/// Waits for the next millisecond. Hybrid clocks count milliseconds, so either of two concurrent writes within one
/// millisecond may count as the later one.
pub async fn next_millisecond() {
    let now = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis();
    let before = now();
    until("the next millisecond", LIMIT, async || if now() > before { Ok(()) } else { Err(before.to_string()) }).await;
}

pub fn dot(conflict: &Value, sibling: usize) -> String {
    conflict["siblings"][sibling]["dot"].as_str().unwrap().to_owned()
}

pub fn id(conflict: &Value) -> &str {
    conflict["id"].as_str().unwrap()
}

pub fn values(siblings: &Value) -> Vec<&Value> {
    siblings.as_array().unwrap().iter().map(|sibling| &sibling["value"]).collect()
}

pub const MANUAL: &str = "[fields.f]\ntype = \"contested\"\nresolver = \"manual\"\n";

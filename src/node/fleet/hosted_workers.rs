//! Finds the automatic workers of a host, without reading the other workers.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::document::Address;
use folkmoot_fleet::workers::automatic::HOST_PATHS;
use folkmoot_fleet::workers::{COLLECTION, worker_of};

use crate::ResolvedDocument;
use crate::data::DataNode;

/// Finds the workers of the hosts in one answer.
pub(super) struct HostedWorkers {
    node: DataNode,
    /// While the index is behind, one pass over all workers serves the whole answer.
    by_host: OnceCell<BTreeMap<String, BTreeSet<String>>>,
}

impl HostedWorkers {
    pub fn of(node: &DataNode) -> Self {
        Self { node: node.clone(), by_host: OnceCell::new() }
    }

    /// The ids and the documents of the workers on a host. This locks the replica.
    pub fn on(&self, host: &str) -> Vec<(String, ResolvedDocument)> {
        let ids = match self.node.ids_with_text(COLLECTION, HOST_PATHS, host) {
            Some(ids) => ids,
            None => self.by_host.get_or_init(|| self.read_all()).get(host).cloned().unwrap_or_default(),
        };
        let mut workers = Vec::new();
        for id in ids {
            // The index also has a worker that has registered since, and so no longer belongs to its host.
            if let Some(resolved) = self.read(&id)
                && worker_of(&id, &resolved.view.fields, false).hosts().any(|it| it == host)
            {
                workers.push((id, resolved));
            }
        }
        workers
    }

    fn read(&self, id: &str) -> Option<ResolvedDocument> {
        self.node.read(&Address::new(COLLECTION, id).ok()?).ok()?.document
    }

    fn read_all(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut by_host = BTreeMap::<String, BTreeSet<String>>::new();
        for (id, resolved) in self.node.documents(COLLECTION, None) {
            for host in worker_of(&id, &resolved.view.fields, false).hosts() {
                by_host.entry(host.to_owned()).or_default().insert(id.clone());
            }
        }
        by_host
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::time::Duration;

    use folkmoot_contract::Durability;
    use serde_json::{Value as Json, json};

    use super::*;
    use crate::{DocumentWrite, Node, WorkerFilter, WriteBody};

    async fn put(node: &Node, workers: impl IntoIterator<Item = (String, Json)>) {
        let write = |(id, fields): (String, Json)| {
            let body = WriteBody::Put(fields.as_object().unwrap().clone());
            DocumentWrite::new(Address::new(COLLECTION, &id).unwrap(), body)
        };
        node.write(workers.into_iter().map(write).collect(), Durability::Memory).await.unwrap();
    }

    /// Adds hosts with two workers each, which have started 1 and 2 tasks.
    async fn add_hosts(node: &Node, numbers: Range<u32>) {
        let host = |n| {
            let name = format!("h{n:04}");
            [
                (format!("{name}-a"), json!({"automatic": {"host": name, "node": name}, "tasks_started": 1})),
                (format!("{name}-b"), json!({"automatic": {"host": "clone", "node": name}, "tasks_started": 2})),
                (name, json!({"status": "active"})),
            ]
        };
        put(node, numbers.flat_map(host)).await;
    }

    /// How often a call locks the replica for reading. Other threads lock it too, so the least of many tries counts.
    fn reads_of(node: &Node, call: impl Fn()) -> u64 {
        let reads = || node.data().inner.replica.hold_times()[0].1.count();
        let once = |_| {
            let before = reads();
            call();
            reads() - before
        };
        (0..30).map(once).min().unwrap()
    }

    async fn wait_for_index(node: &Node) {
        let built = async {
            while node.data().ids_with_text(COLLECTION, HOST_PATHS, "").is_none() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), built).await.unwrap();
    }

    #[tokio::test]
    async fn a_host_and_a_page_cost_the_same_beside_many_other_workers() {
        let node = Node::builder().name("z").start().await.unwrap();
        let show = || assert_eq!(node.workers().get("h0001").unwrap().tasks_started, 3);
        let page = || {
            let (page, _) = node.workers().list(&WorkerFilter::default(), None, 4).unwrap();
            assert_eq!(Vec::from_iter(page.iter().map(|worker| worker.tasks_started)), [3, 1, 2, 3]);
        };
        let work = || assert_eq!(node.workers().work("h0001").unwrap().tasks, 0);
        let mut reads = Vec::new();
        for hosts in [0..100, 100..400] {
            add_hosts(&node, hosts).await;
            wait_for_index(&node).await;
            reads.push([reads_of(&node, show), reads_of(&node, page), reads_of(&node, work)]);
        }
        assert_eq!(reads[0], reads[1]);
    }

    #[tokio::test]
    async fn a_host_has_its_current_workers_with_and_without_the_index() {
        let node = Node::builder().name("z").start().await.unwrap();
        let on = |host| Vec::from_iter(HostedWorkers::of(node.data()).on(host).into_iter().map(|(id, _)| id));
        // One step cannot index so many.
        for first in [0, 300, 600] {
            add_hosts(&node, first..first + 300).await;
        }
        assert_eq!(on("h0899"), ["h0899-a", "h0899-b"]);
        wait_for_index(&node).await;
        assert_eq!(on("h0899"), ["h0899-a", "h0899-b"]);
        assert_eq!(on("clone").len(), 900);
        let moved = ("h0001-a".to_owned(), json!({"automatic": {"host": "h0002"}}));
        let registered = ("h0002-a".to_owned(), json!({"automatic": {"host": "h0002"}, "capacity": {"cpus": 1}}));
        put(&node, [moved, registered]).await;
        assert_eq!(on("h0001"), ["h0001-b"]);
        assert_eq!(on("h0002"), ["h0001-a", "h0002-b"]);
    }
}

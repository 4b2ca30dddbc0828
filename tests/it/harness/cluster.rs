//! Several nodes in one directory. Tests can start them, cut and heal the network, and wait until all nodes agree.

use std::cell::RefCell;
use std::ops::{Index, IndexMut};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::node::{Launch, Node};
use super::wait::{LIMIT, until};

/// Most clusters that run at the same time. They mostly wait, so two cores carry this many. `.cargo/config.toml` gives
/// the tests as many threads.
const CLUSTERS_MAX: u32 = 6;
static PERMITS: Semaphore = Semaphore::const_new(CLUSTERS_MAX as usize);

thread_local! {
    /// The permit of the test on this thread. All its clusters share it: a test that waited for a second permit could
    /// block forever behind a test that waits for all.
    static PERMIT: RefCell<Weak<SemaphorePermit<'static>>> = const { RefCell::new(Weak::new()) };
}

/// The time limit for agreement in tests that do not measure it.
pub const DIGESTS_TIMEOUT: Duration = Duration::from_secs(15);
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Cluster {
    // This field comes before the directory, so that the processes end before their files are removed.
    pub nodes: Vec<Node>,
    dir: TempDir,
    _permit: Arc<SemaphorePermit<'static>>,
}

impl Cluster {
    /// Starts `nodes` nodes on sled, and waits until they all see each other and agree.
    pub async fn start(nodes: usize) -> Self {
        Self::start_on(&vec!["sled"; nodes]).await
    }

    /// Starts one node for each of these stores.
    pub async fn start_on(stores: &[&str]) -> Self {
        let mut cluster = Self::empty().await;
        cluster.grow(stores).await;
        cluster
    }

    /// Like `start`, but no other cluster runs at the same time. For tests that measure time.
    pub async fn start_alone(nodes: usize) -> Self {
        let mut cluster = Self::counting_as(CLUSTERS_MAX).await;
        cluster.grow(&vec!["sled"; nodes]).await;
        cluster
    }

    /// Like `start`, and waits until all nodes vote.
    pub async fn voting(nodes: usize) -> Self {
        let cluster = Self::start(nodes).await;
        cluster.voters(nodes).await;
        cluster
    }

    /// A cluster without nodes. It counts as a running cluster.
    pub async fn empty() -> Self {
        Self::counting_as(1).await
    }

    /// Like `empty`, for a test that keeps a core busy. At most two such tests run at the same time.
    pub async fn busy() -> Self {
        Self::counting_as(CLUSTERS_MAX / 2).await
    }

    async fn counting_as(clusters: u32) -> Self {
        let permit = match PERMIT.with_borrow(Weak::upgrade) {
            Some(permit) => permit,
            None => Arc::new(PERMITS.acquire_many(clusters).await.unwrap()),
        };
        PERMIT.set(Arc::downgrade(&permit));
        Self { nodes: Vec::new(), dir: tempfile::tempdir().unwrap(), _permit: permit }
    }

    async fn grow(&mut self, stores: &[&str]) {
        for store in stores {
            self.add(store).await;
        }
        self.all_joined().await;
        self.agree().await;
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The flags of the next node. The first node founds a cluster, and the others join it.
    pub fn next(&self, store: &str) -> Launch {
        let launch = Launch::new(self.dir(), &format!("node-{}", self.nodes.len()), store);
        match self.nodes.first() {
            Some(first) => launch.joining(first.address()),
            None => launch,
        }
    }

    /// Starts one more node.
    pub async fn add(&mut self, store: &str) -> usize {
        self.launch(self.next(store)).await
    }

    pub async fn launch(&mut self, launch: Launch) -> usize {
        self.nodes.push(launch.start().await);
        self.nodes.len() - 1
    }

    pub async fn restart(&mut self, index: usize) {
        self.nodes[index].restart().await;
    }

    /// Cuts every connection between the groups, on both sides.
    pub async fn partition(&self, groups: &[&[usize]]) {
        let cuts = groups.iter().flat_map(|group| group.iter().map(move |here| (*here, *group)));
        join_all(cuts.map(async |(here, group)| {
            let others = (0..self.nodes.len()).filter(|index| !group.contains(index));
            let peers: Vec<&str> = others.map(|index| self[index].id()).collect();
            self[here].http.ask("POST", "/v1/chaos/block", &[], json!({ "peers": peers })).await.ok();
        }))
        .await;
    }

    /// Heals the network.
    pub async fn heal(&self) {
        join_all(self.running().map(async |node| {
            node.http.ask("DELETE", "/v1/chaos/block", &[], Value::Null).await.ok();
        }))
        .await;
    }

    /// `GET /v1/cluster` of every running node.
    pub async fn views(&self) -> Vec<Value> {
        join_all(self.running().map(|node| node.http.cluster())).await
    }

    /// Waits until all running nodes have equal digests. Returns the time that it took.
    pub async fn agree_within(&self, limit: Duration) -> Duration {
        let start = Instant::now();
        until("equal digests on all nodes", limit, async || {
            let views = self.views().await;
            let digests = |view: &Value| (view["clock_digest"].clone(), view["state_digest"].clone());
            match views.windows(2).all(|pair| digests(&pair[0]) == digests(&pair[1])) {
                true => Ok(()),
                false => Err(views.iter().map(summary).collect::<Vec<_>>().join("; ")),
            }
        })
        .await;
        start.elapsed()
    }

    pub async fn agree(&self) {
        self.agree_within(DIGESTS_TIMEOUT).await;
    }

    /// Waits until every running node sees all running nodes alive, and no member is missing.
    pub async fn all_joined(&self) {
        self.all_joined_of(self.running().count()).await;
    }

    /// Waits until every running node sees `nodes` nodes alive, and no member is missing.
    pub async fn all_joined_of(&self, nodes: usize) {
        until("all nodes see each other", JOIN_TIMEOUT, async || {
            let views = self.views().await;
            let is_met = |view: &Value| alive(view) == nodes && view["partitioned"] == false;
            match views.iter().all(is_met) {
                true => Ok(()),
                false => Err(views.iter().map(summary).collect::<Vec<_>>().join("; ")),
            }
        })
        .await;
    }

    /// Waits until all running nodes know `wanted` voters, and the voters are not changing.
    pub async fn voters(&self, wanted: usize) -> Vec<Value> {
        until("a stable set of voters", JOIN_TIMEOUT, async || {
            let mut all = Vec::new();
            for node in self.running() {
                all.push(node.http.get("/v1/voters").await.ok());
            }
            let rests = |view: &Value| view["changing"] == false && view["voters"].as_array().unwrap().len() == wanted;
            let alike = all.windows(2).all(|pair| pair[0]["version"] == pair[1]["version"]);
            if all.iter().all(rests) && alike { Ok(all) } else { Err(format!("{all:?}")) }
        })
        .await
    }

    /// Waits until all running nodes have a quorum. On a busy host, it returns late after a restart or a heal.
    pub async fn all_have_quorum(&self) {
        for node in self.running() {
            until("a quorum", 6 * LIMIT, async || {
                let voters = node.http.get("/v1/voters").await.ok();
                if voters["quorum"] == true { Ok(()) } else { Err(voters.to_string()) }
            })
            .await;
        }
    }

    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.runs())
    }
}

/// The number of members that a node sees alive, including itself.
fn alive(view: &Value) -> usize {
    view["members"].as_array().unwrap().iter().filter(|member| member["state"] == "alive").count()
}

/// Describes a node in one line, with the values in which two nodes may differ.
fn summary(view: &Value) -> String {
    let short = |key: &str| view[key].as_str().unwrap_or_default().chars().take(8).collect::<String>();
    format!(
        "{}: clock {} state {} alive {} partitioned {} documents {} cells {} entries {} alerts {}",
        view["name"],
        short("clock_digest"),
        short("state_digest"),
        alive(view),
        view["partitioned"],
        view["documents"],
        view["cells"],
        view["entries"],
        view["alerts"],
    )
}

impl Index<usize> for Cluster {
    type Output = Node;

    fn index(&self, index: usize) -> &Node {
        &self.nodes[index]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }
}

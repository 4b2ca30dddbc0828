//! A cluster for tests. Starts nodes in memory, cuts the links between them, and waits until their data has converged.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_contract::base::error::{Classified, ErrorKind};
use folkmoot_contract::{ClusterView, ConflictFilter, Voters};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::report::{ConflictReport, TestPartition};
use crate::runtime::handle::wall_ms;
use crate::{Builder, Error, LinkFaults, Node, RunError};

/// Up to this size, all nodes have links to each other.
const NODES_MAX: usize = 32;
/// A cluster chooses at most this many voters.
const VOTERS_MAX: usize = 5;
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(10);

/// Nodes in this process that form one cluster on loopback. Their names are `node-1`, `node-2`, and so on.
///
/// Dropping the cluster stops the nodes in the background.
#[derive(Debug)]
pub struct TestCluster {
    nodes: Vec<Node>,
    started_ms: u64,
    /// All cuts, also those that have ended.
    partitions: Mutex<Vec<TestPartition>>,
}

/// Keeps a network partition of a [`TestCluster`] in place. The partition heals when this guard is dropped, also by a
/// panic.
#[derive(Debug)]
#[must_use = "the partition ends when the guard is dropped: write `let _cut = …`"]
pub struct PartitionGuard<'a> {
    cluster: &'a TestCluster,
    number: usize,
}

/// The reason why a test cluster did not start, or why its nodes did not converge ("settle").
#[derive(Debug, thiserror::Error)]
enum TestClusterError {
    /// No node was started.
    #[error("a test cluster has 1 to {NODES_MAX} nodes, and not {0}")]
    Size(usize),
    /// The nodes cannot become equal during this partition.
    #[error("the nodes cannot settle while {0}: drop the guard of the partition, or call `heal`")]
    Cut(String),
    /// The nodes did not reach the awaited state, for this reason.
    #[error("the nodes did not settle within {seconds} s: {0}", seconds = WAIT_MAX.as_secs())]
    Timeout(String),
}

impl Classified for TestClusterError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Size(_) => ErrorKind::Invalid,
            Self::Cut(_) => ErrorKind::WrongState,
            Self::Timeout(_) => ErrorKind::Unavailable,
        }
    }
}

impl TestCluster {
    /// Starts `count` nodes in memory. Returns when they have chosen their voters, and have settled.
    pub async fn start(count: usize) -> Result<Self, Error> {
        Self::start_with(count, |_, builder| builder).await
    }

    /// Like [`start`](Self::start), with your own settings. `configure` gets the index and the builder of each node.
    pub async fn start_with(count: usize, mut configure: impl FnMut(usize, Builder) -> Builder) -> Result<Self, Error> {
        if !(1..=NODES_MAX).contains(&count) {
            return Err(TestClusterError::Size(count).into());
        }
        let mut cluster = Self { nodes: Vec::new(), started_ms: wall_ms(), partitions: Mutex::default() };
        let mut voting = 0;
        for index in 0..count {
            let builder = Node::builder().name(format!("node-{}", index + 1)).listen("127.0.0.1:0").ephemeral(false);
            // The nodes join side by side, and the checks below wait for all of them.
            let builder = builder.join_wait(Duration::ZERO);
            let first = cluster.nodes.first().and_then(|first| first.listen_addresses().into_iter().next());
            let builder = configure(index, first.into_iter().fold(builder, Builder::join));
            voting += usize::from(builder.vote);
            cluster.nodes.push(Box::pin(builder.start()).await?);
        }
        until(|| std::future::ready(cluster.check_voters(voting))).await?;
        cluster.settle().await?;
        Ok(cluster)
    }

    /// All nodes, in the order of their names.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Cuts each group from the other groups. A single group is cut from all other nodes. Partitions can overlap.
    ///
    /// Panics if a node is in two groups, is not of this cluster, or if nothing would be cut.
    #[track_caller]
    pub fn partition(&self, groups: &[&[&Node]]) -> PartitionGuard<'_> {
        let mut groups = self.indexes(groups);
        if let [group] = &groups[..] {
            groups.push((0..self.nodes.len()).filter(|node| !group.contains(node)).collect());
        }
        self.begin(groups, false)
    }

    /// Drops the messages of the nodes in `from` to the nodes in `to`. Panics like [`partition`](Self::partition).
    #[track_caller]
    pub fn partition_one_way(&self, from: &[&Node], to: &[&Node]) -> PartitionGuard<'_> {
        self.begin(self.indexes(&[from, to]), true)
    }

    /// Ends all partitions now, also those whose guards still exist.
    pub fn heal(&self) {
        self.change_partitions(|cuts| cuts.iter_mut().for_each(TestPartition::end));
    }

    /// Waits until the nodes reach each other, are equal, and have checked their rules. It waits for at most 30 s, and
    /// ignores nodes that you have shut down.
    pub async fn settle(&self) -> Result<(), Error> {
        if let Some(cut) = self.partitions.lock().iter().find(|cut| cut.until_ms.is_none()) {
            return Err(TestClusterError::Cut(cut.describe(&self.nodes)).into());
        }
        Ok(until(|| self.check_settled()).await?)
    }

    /// Settles, and then panics if there is a conflict, also one that a resolver has settled. The message has the
    /// documents, the writes with their nodes and times, and the partition that separated them.
    pub async fn assert_no_conflicts(&self) {
        if let Err(error) = self.settle().await {
            panic!("{error}");
        }
        let Some(node) = self.running().next() else { panic!("{NONE_RUNS}") };
        let listed = node.conflicts().list(&ConflictFilter::default(), usize::MAX - 1);
        let (conflicts, _) = listed.unwrap_or_else(|error| panic!("{error}"));
        if !conflicts.is_empty() {
            let partitions = self.partitions.lock().clone();
            let deadline = Instant::now() + WAIT_MAX;
            let story = ConflictReport { node, nodes: &self.nodes, started_ms: self.started_ms, partitions, deadline };
            panic!("{}", story.render(&conflicts).await);
        }
    }

    /// Stops all nodes, and waits for them. Panics if [`Node::shutdown`] fails for one of them.
    pub async fn shutdown(mut self) {
        if let Err(error) = shut_down(std::mem::take(&mut self.nodes)).await {
            panic!("{error}");
        }
    }

    #[track_caller]
    fn indexes(&self, groups: &[&[&Node]]) -> Vec<Vec<usize>> {
        let index = |node: &&Node| self.nodes.iter().position(|own| own.id() == node.id());
        let indexes: Option<_> = groups.iter().map(|group| group.iter().map(index).collect()).collect();
        let Some(indexes) = indexes else { panic!("a partition takes only nodes of its own cluster") };
        indexes
    }

    #[track_caller]
    fn begin(&self, groups: Vec<Vec<usize>>, is_one_way: bool) -> PartitionGuard<'_> {
        let mut seen = BTreeSet::new();
        assert!(groups.iter().flatten().all(|node| seen.insert(*node)), "the partition names a node twice");
        assert!(groups.len() > 1 && !groups.iter().any(Vec::is_empty), "the partition needs a node on each side");
        let number = self.change_partitions(|cuts| {
            cuts.push(TestPartition { groups, is_one_way, from_ms: wall_ms(), until_ms: None });
            cuts.len() - 1
        });
        PartitionGuard { cluster: self, number }
    }

    fn change_partitions<T>(&self, change: impl FnOnce(&mut Vec<TestPartition>) -> T) -> T {
        let mut cuts = self.partitions.lock();
        let result = change(&mut cuts);
        let is_cut = |from, to| cuts.iter().any(|cut| cut.until_ms.is_none() && cut.drops(from, to));
        for (here, node) in self.nodes.iter().enumerate() {
            let mut faults = LinkFaults::default();
            for (there, peer) in self.nodes.iter().enumerate().filter(|(there, _)| is_cut(*there, here)) {
                let peers = if is_cut(here, there) { &mut faults.blocked } else { &mut faults.muted };
                peers.insert(peer.id());
            }
            node.chaos().set_link_faults(faults);
        }
        result
    }

    /// A broken node stops too. It counts as running, so that the test fails.
    fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .filter(|node| !node.data().inner.is_stopping() || node.data().inner.supervisor.check_no_bug().is_err())
    }

    /// Fails until each node knows the final number of voters. With fewer voters than the cluster will have later, the
    /// smaller side of a partition could have a quorum.
    fn check_voters(&self, voting: usize) -> Result<(), String> {
        let most = voting.clamp(1, VOTERS_MAX);
        let expected = most - usize::from(most.is_multiple_of(2));
        let is_ready = |known: Voters| known.voters.len() == expected && known.quorum && !known.changing;
        match self.nodes.iter().find(|node| !is_ready(node.quorum().voters())) {
            Some(node) => Err(format!("{} has no quorum of {expected} voters", node.name())),
            None => Ok(()),
        }
    }

    async fn check_settled(&self) -> Result<(), String> {
        let before = self.common_view()?;
        for node in self.running() {
            if !node.conflicts().wait_until_checked(Duration::from_secs(5)).await {
                return Err(format!("{} has not checked all its writes", node.name()));
            }
        }
        // A check can cause writes, and these need another check.
        match self.common_view()?.equals(&before) {
            true => Ok(()),
            false => Err(String::from("the data still changes. Does a task keep writing?")),
        }
    }

    /// The view of one node, if all nodes reach each other and are equal.
    fn common_view(&self) -> Result<ClusterView, String> {
        let mut first: Option<ClusterView> = None;
        for node in self.running() {
            if let Err(broken) = node.data().inner.supervisor.check_intact() {
                return Err(format!("{}: {broken}", node.name()));
            }
            let view = node.cluster().status_without_size();
            let reaches = |id: String| view.members.iter().any(|member| member.node == id && member.state == "alive");
            if let Some(peer) = self.running().find(|peer| !reaches(peer.id().to_string())) {
                return Err(format!("{} does not reach {}", node.name(), peer.name()));
            }
            if let Some(first) = first.as_ref().filter(|first| !first.equals(&view)) {
                return Err(format!("{} and {} differ. Does a task keep writing?", first.name, view.name));
            }
            first.get_or_insert(view);
        }
        first.ok_or_else(|| NONE_RUNS.to_owned())
    }
}

const NONE_RUNS: &str = "no node runs";

impl Drop for TestCluster {
    fn drop(&mut self) {
        // The runtime of a test may end before it runs another task. The threads of a node end at this signal.
        self.nodes.iter().for_each(|node| _ = node.data().inner.stopping.send_replace(true));
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(shut_down(std::mem::take(&mut self.nodes)));
        }
    }
}

impl Drop for PartitionGuard<'_> {
    fn drop(&mut self) {
        self.cluster.change_partitions(|cuts| cuts[self.number].end());
    }
}

async fn shut_down(nodes: Vec<Node>) -> Result<(), RunError> {
    futures::future::join_all(nodes.iter().map(Node::shutdown)).await.into_iter().collect()
}

/// Repeats `check` until it finds no obstacle.
async fn until<F: Future<Output = Result<(), String>>>(check: impl Fn() -> F) -> Result<(), TestClusterError> {
    let deadline = Instant::now() + WAIT_MAX;
    while let Err(obstacle) = check().await {
        if Instant::now() >= deadline {
            return Err(TestClusterError::Timeout(obstacle));
        }
        sleep(POLL).await;
    }
    Ok(())
}

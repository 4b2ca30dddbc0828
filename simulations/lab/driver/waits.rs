//! Waits for states of the running nodes.

use std::time::Duration;

use folkmoot_client::Client;
use folkmoot_client::view::{ClusterView, all_equal, read_all};
use folkmoot_core::clock::Millis;
use folkmoot_terminal::exit::Error;
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::guests::Guest;
use super::nodes::{Driver, NodeInfo, NodeState};
use crate::processes::{POLL, all_connected, sum_of, until, wait_for_voters_with};

/// The metric that counts the message bytes that a node has sent to its peers.
const SENT: &str = "folkmoot_net_out_bytes_total";
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const VIEW_TIMEOUT: Duration = Duration::from_secs(2);

impl Driver {
    /// Waits until the running nodes reach each other, and have chosen all voters.
    pub async fn wait_for_quorum(&self) -> Result<(), Error> {
        let running = self.running();
        if running.is_empty() {
            return Err(Error::Failed(String::from("there is no quorum, because no node runs")));
        }
        // The nodes that are down can be voters, too.
        let eligible = running.iter().filter(|node| self.plan().may_vote(node.index)).count();
        wait_for_voters_with(&self.running_clients(), eligible, |voters, expected| voters >= expected).await?;
        let linked = |views: &[ClusterView]| check_linked(&running, views).is_ok();
        self.wait_until("all nodes are connected", JOIN_TIMEOUT, linked).await.map(drop)
    }

    /// Waits until every running node reports that all members are alive.
    pub async fn wait_joined(&self, limit: Duration) -> Result<(), Error> {
        self.wait_until("all nodes are connected", limit, |views| all_connected(views, views.len())).await.map(drop)
    }

    /// Waits until every running node holds the same history and state.
    pub async fn wait_equal(&self, limit: Duration) -> Result<(Duration, Vec<ClusterView>), Error> {
        self.wait_until("equal digests on all nodes", limit, all_equal).await
    }

    /// Waits until `good` accepts the views of the running nodes. Returns the elapsed time and the accepted views.
    pub async fn wait_until(
        &self,
        what: &str,
        limit: Duration,
        good: impl Fn(&[ClusterView]) -> bool,
    ) -> Result<(Duration, Vec<ClusterView>), Error> {
        let start = Instant::now();
        let clients = self.running_clients();
        let views =
            until(what, limit, async || Ok(Some(read_all(&clients).await?).filter(|views| good(views)))).await?;
        Ok((start.elapsed(), views))
    }

    /// Waits until the running nodes reach each other, are equal, and have checked their rules on that state. The guests
    /// that run must be equal too. Returns the views of all. Fails at once if a node is paused, if a cut lies between
    /// running members, or if no node runs.
    pub async fn settle(&self, within: Duration) -> Result<Vec<ClusterView>, Error> {
        let deadline = Instant::now() + within;
        let mut obstacle = String::from("the nodes have not answered yet");
        loop {
            let guests = Vec::from_iter(self.guests().into_iter().filter(Guest::is_present));
            let running = self.able_to_settle(&guests)?;
            match timeout_at(deadline, settled(&running, &guests)).await {
                Ok(Ok(views)) => return Ok(views),
                Ok(Err(reason)) => obstacle = reason,
                Err(_) => {}
            }
            if Instant::now() >= deadline {
                let within = Millis(within.as_millis() as u64);
                // The nodes write their own metrics, so behind a long delay a write is always on its way.
                let slow = members(&running, &guests).find(|(index, _)| !self.links().delay(*index).is_zero());
                let hint = slow.map(|(_, name)| format!("\n{name} is slow: heal the cluster first"));
                let hint = hint.unwrap_or_default();
                return Err(Error::TimedOut(format!("the nodes did not settle within {within}: {obstacle}{hint}")));
            }
            sleep(POLL).await;
        }
    }

    fn able_to_settle(&self, guests: &[Guest]) -> Result<Vec<NodeInfo>, Error> {
        let refuse = |reason: String| Err(Error::Failed(format!("the nodes cannot settle: {reason}")));
        if let Some(paused) = self.nodes().iter().find(|node| node.state == NodeState::Paused) {
            return refuse(format!("{} is paused. Heal the cluster first", paused.name));
        }
        let running = self.running();
        let links = self.links();
        for (from, sender) in members(&running, guests) {
            if let Some((_, receiver)) = members(&running, guests).find(|(to, _)| links.is_cut(from, *to)) {
                return refuse(format!("{sender} is cut from {receiver}. Heal the cluster first"));
            }
        }
        if running.is_empty() { refuse(String::from("no node runs. Start one first")) } else { Ok(running) }
    }

    /// Each node with its view. A node that does not run, or does not answer within 2 s, has none.
    pub async fn views(&self) -> Vec<(NodeInfo, Option<ClusterView>)> {
        join_all(self.nodes().into_iter().map(with_view)).await
    }

    /// The total number of bytes that the running nodes have sent to their peers, minus `earlier`. Returns `None` if a
    /// node lacks this metric.
    pub async fn bytes_sent(&self, earlier: u64) -> Result<Option<u64>, Error> {
        let clients = self.running_clients();
        let pages = try_join_all(clients.iter().map(|client| client.get("/metrics"))).await?;
        let sent: Option<u64> = pages.iter().map(|page| sum_of(&String::from_utf8_lossy(&page.body), SENT)).sum();
        Ok(sent.map(|sent| sent.saturating_sub(earlier)))
    }

    fn running_clients(&self) -> Vec<Client> {
        self.running().into_iter().map(|node| node.client).collect()
    }
}

async fn with_view(node: NodeInfo) -> (NodeInfo, Option<ClusterView>) {
    let view = match node.state {
        NodeState::Running => timeout(VIEW_TIMEOUT, node.client.cluster_view()).await.ok().and_then(Result::ok),
        _ => None,
    };
    (node, view)
}

/// The index and the name of each.
fn members<'a>(nodes: &'a [NodeInfo], guests: &'a [Guest]) -> impl Iterator<Item = (usize, &'a str)> {
    let nodes = nodes.iter().map(|node| (node.index, node.name.as_str()));
    nodes.chain(guests.iter().map(|guest| (guest.index, guest.name.as_str())))
}

/// The views of settled nodes, or the reason why they have not settled.
async fn settled(nodes: &[NodeInfo], guests: &[Guest]) -> Result<Vec<ClusterView>, String> {
    let before = equal_views(nodes, guests).await?;
    try_join_all(nodes.iter().map(check_rules)).await?;
    // A check can cause writes, and these need another check.
    let after = equal_views(nodes, guests).await?;
    match before.iter().zip(&after).all(|(before, after)| before.equals(after)) {
        true => Ok(after),
        false => Err(String::from("the data still changes. Does a client keep writing?")),
    }
}

async fn equal_views(nodes: &[NodeInfo], guests: &[Guest]) -> Result<Vec<ClusterView>, String> {
    let clients: Vec<Client> = nodes.iter().map(|node| node.client.clone()).collect();
    let (views, of_guests) = tokio::join!(read_all(&clients), join_all(guests.iter().map(Guest::view)));
    let mut views = views.map_err(|error| error.to_string())?;
    for (guest, view) in guests.iter().zip(of_guests) {
        views.push(view.ok_or_else(|| format!("{} does not answer. Is its program paused?", guest.name))?);
    }
    check_linked(nodes, &views)?;
    match views.windows(2).find(|pair| !pair[0].equals(&pair[1])) {
        Some(pair) => Err(format!("{} and {} differ. Does a client keep writing?", pair[0].name, pair[1].name)),
        None => Ok(views),
    }
}

fn check_linked(nodes: &[NodeInfo], views: &[ClusterView]) -> Result<(), String> {
    for view in views {
        let state_of = |node: &NodeInfo| view.members.iter().find(|it| it.node == node.ready.node).map(|it| &*it.state);
        // In a large cluster, not all nodes have links to each other.
        if let Some(node) = nodes.iter().find(|node| !matches!(state_of(node), Some("alive" | "unlinked"))) {
            return Err(format!("{} does not reach {}", view.name, node.name));
        }
    }
    Ok(())
}

async fn check_rules(node: &NodeInfo) -> Result<(), String> {
    match node.client.conflicts().check().await {
        Ok(checked) if checked.behind => Err(format!("{} has not checked all its writes", node.name)),
        Ok(_) => Ok(()),
        Err(error) => Err(format!("{} cannot check its rules: {error}", node.name)),
    }
}

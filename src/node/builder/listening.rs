//! Starts the network of a node. If the node joins a cluster and its program names no address to listen on, this file
//! chooses one: two members that do not listen could only sync through a third.

use folkmoot_core::clock::NodeId;

use super::Builder;
use crate::runtime::stop::wait_for_closed_ports;
use crate::{LoopbackTrust, net};

/// Linux gives these ports to no outgoing connection, and no service is registered for them.
const OWN_PORTS: std::ops::Range<u64> = 61_000..65_536;

impl Builder {
    /// Returns `None` for a node that neither listens nor joins.
    pub(super) async fn start_network(
        &mut self,
        mut config: net::Config,
        node: NodeId,
    ) -> Result<Option<(net::TransportHandle, net::EventReceiver)>, net::Error> {
        if config.listen.is_empty() && config.seeds.is_empty() {
            return Ok(None);
        }
        let default_ip = self.default_ip(&config).filter(|_| config.listen.is_empty());
        if let Some(ip) = default_ip {
            // A node that returns must be where its peers saw it last, because they may all have restarted too.
            let port = if self.data_dir.is_some() { own_port(node) } else { 0 };
            config.listen = vec![tcp_address(ip, port)];
            config.mdns = self.mdns.unwrap_or(true);
            self.network.listen.clone_from(&config.listen);
        }
        if config.listen.iter().any(|address| net::has_fixed_port(address)) {
            wait_for_closed_ports().await;
        }
        match (net::start(config.clone()), default_ip) {
            // Another program has the port. The peers learn the new one when this node dials them.
            (Err(net::Error::Listen { .. }), Some(ip)) => {
                net::start(net::Config { listen: vec![tcp_address(ip, 0)], ..config }).map(Some)
            }
            (started, _) => started.map(Some),
        }
    }

    /// Opens the node to other hosts only if its cluster has some, and a key or a list keeps strangers out.
    fn default_ip(&self, config: &net::Config) -> Option<&'static str> {
        let is_guarded = config.keys.is_some() || config.allow.is_some();
        if is_guarded && config.seeds.iter().any(|address| net::is_exposed(address)) {
            return Some("0.0.0.0");
        }
        (is_guarded || self.trust_loopback != LoopbackTrust::Off).then_some("127.0.0.1")
    }
}

fn own_port(node: NodeId) -> u64 {
    OWN_PORTS.start + node.key() % (OWN_PORTS.end - OWN_PORTS.start)
}

fn tcp_address(ip: &str, port: u64) -> String {
    format!("/ip4/{ip}/tcp/{port}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::*;
    use crate::Node;
    use crate::secret::Secret;

    async fn sync(from: &Node, to: &Node, id: &str) {
        let written = from.collection::<Value>("notes").unwrap().put(id, &json!({ "text": id })).await.unwrap();
        to.wait_for(&written.token, Duration::from_secs(60)).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn two_nodes_that_only_join_sync_while_their_coordinator_is_away() {
        let coordinator = Node::builder().name("coordinator").listen("127.0.0.1:0").start().await.unwrap();
        let address = coordinator.listen_addresses()[0].clone();
        let dir = tempfile::tempdir().unwrap();
        let start = async |name: &str| {
            let builder = Node::builder().name(name).data_dir(dir.path().join(name)).vote(false).join(&address);
            Box::pin(builder.start()).await.unwrap()
        };
        let (ada, bob) = (start("ada").await, start("bob").await);
        sync(&ada, &bob, "first").await;
        sync(&bob, &ada, "second").await;
        coordinator.shutdown().await.unwrap();
        sync(&ada, &bob, "without the coordinator").await;

        ada.shutdown().await.unwrap();
        bob.shutdown().await.unwrap();
        let (ada, bob) = (start("ada").await, start("bob").await);
        sync(&bob, &ada, "after a restart of both").await;

        bob.shutdown().await.unwrap();
        wait_for_closed_ports().await;
        let _taken = TcpListener::bind(format!("127.0.0.1:{}", own_port(bob.id())));
        sync(&ada, &start("bob").await, "from another port").await;
    }

    #[test]
    fn only_a_node_that_keeps_strangers_out_is_opened_to_other_hosts() {
        let ip = |builder: Builder, seed: &str, allow: Option<BTreeSet<NodeId>>| {
            let seeds = vec![tcp_address(seed, 7118)];
            builder.default_ip(&net::Config { seeds, allow, ..net::Config::loopback(Secret::default()) })
        };
        let list = || Some(BTreeSet::new());
        assert_eq!(ip(Node::builder(), "10.0.0.1", list()), Some("0.0.0.0"));
        assert_eq!(ip(Node::builder(), "127.0.0.1", list()), Some("127.0.0.1"));
        assert_eq!(ip(Node::builder().insecure(true), "10.0.0.1", None), Some("127.0.0.1"));
        assert_eq!(ip(Node::builder().trust_loopback(false), "127.0.0.1", None), None);
    }
}

//! Starts etcd with its default settings.

use std::path::Path;
use std::process::Stdio;

use folkmoot_client::Client;
use folkmoot_lab::processes::{spawn, until};
use folkmoot_terminal::exit::Error;
use futures::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::relay::Relays;
use super::servers::{READY_TIMEOUT, addresses, free_ports};
use crate::client::{ETCD_LEASE, LEASE_S};

pub const PROGRAM: &str = "etcd";

/// Also creates the lease that all locks use.
pub async fn start(nodes: usize, dir: &Path, relays: &mut Relays) -> Result<(Vec<Child>, Vec<String>), Error> {
    let ports = free_ports(2 * nodes)?;
    let url = |port: &u16| format!("http://127.0.0.1:{port}");
    let urls: Vec<String> = ports.iter().map(url).collect();
    let (api, peers) = urls.split_at(nodes);
    let mut advertised = Vec::new();
    for port in &ports[nodes..] {
        advertised.push(url(&relays.in_front_of(*port).await?));
    }
    let members: Vec<String> = advertised.iter().enumerate().map(|(n, url)| format!("e{n}={url}")).collect();
    let mut children = Vec::new();
    for (n, (api, peer)) in api.iter().zip(peers).enumerate() {
        let name = format!("e{n}");
        let mut command = Command::new(PROGRAM);
        command.args(["--logger", "zap", "--log-level", "error", "--name", &name]);
        command.arg("--data-dir").arg(dir.join(&name));
        command.args(["--listen-client-urls", api, "--advertise-client-urls", api]);
        command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", &advertised[n]]);
        command.args(["--initial-cluster", &members.join(",")]).stdout(Stdio::null());
        children.push(spawn(command, "ETCD_", &dir.join(format!("{name}.log")))?);
    }
    let clients = api.iter().map(|url| Client::new(url)).collect::<Result<Vec<_>, _>>()?;
    let leader = leader(&clients).await?;
    let lease = json!({ "ID": ETCD_LEASE, "TTL": LEASE_S.to_string() });
    clients[leader].call::<Value>(Method::POST, "/v3/lease/grant", &lease).await?;
    children.swap(0, leader);
    Ok((children, addresses(&ports[..nodes], leader)))
}

/// Waits until every member knows the leader. Returns the leader's index.
async fn leader(clients: &[Client]) -> Result<usize, Error> {
    until("a leader of etcd", READY_TIMEOUT, async || {
        let ask = async |client: &Client| client.call(Method::POST, "/v3/maintenance/status", &json!({})).await.ok();
        let known: Vec<Option<Value>> = join_all(clients.iter().map(ask)).await;
        // A member that knows no leader omits the field `leader`.
        let Some(known) = known.into_iter().collect::<Option<Vec<_>>>() else { return Ok(None) };
        if !known.iter().all(|status| status["leader"].is_string()) {
            return Ok(None);
        }
        Ok(known.iter().position(|status| status["header"]["member_id"] == known[0]["leader"]))
    })
    .await
}

//! Starts etcd on the loopback interface, for comparisons with Folkmoot.

use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::client::Client;
use crate::lab::processes::{spawn, stop, until};
use crate::terminal::exit::Error;

const ETCD: &str = "etcd";
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster of etcd processes. The processes end when this value is dropped.
pub struct Etcd {
    children: Vec<Child>,
    /// The URL of the leader. Other members forward requests, which takes longer.
    pub leader: String,
}

impl Etcd {
    /// Returns the version of etcd, or `None` if etcd is not installed.
    pub async fn version() -> Option<String> {
        let output = Command::new(ETCD).arg("--version").output().await.ok()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.lines().next().map(|line| line.trim_start_matches("etcd Version: ").to_owned())
    }

    pub async fn start(nodes: usize, dir: &Path) -> Result<Self, Error> {
        let failed = |what: &str, error: std::io::Error| Error::Failed(format!("etcd: {what}: {error}"));
        std::fs::create_dir_all(dir).map_err(|error| failed("cannot create its directory", error))?;
        let urls = free_urls(2 * nodes).map_err(|error| failed("no free ports", error))?;
        let (api, peers) = urls.split_at(nodes);
        let members: Vec<String> = peers.iter().enumerate().map(|(n, url)| format!("e{n}={url}")).collect();
        let mut children = Vec::new();
        for (n, (api, peer)) in api.iter().zip(peers).enumerate() {
            let name = format!("e{n}");
            let mut command = Command::new(ETCD);
            command.args(["--logger", "zap", "--log-level", "error", "--name", &name]);
            command.arg("--data-dir").arg(dir.join(&name));
            command.args(["--listen-client-urls", api, "--advertise-client-urls", api]);
            command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            command.args(["--initial-cluster", &members.join(",")]).stdout(Stdio::null());
            children.push(spawn(command, "ETCD_", &dir.join(format!("{name}.log")))?);
        }
        let clients = api.iter().map(|url| Client::new(url)).collect::<Result<Vec<_>, _>>()?;
        let leader = api[leader(&clients).await?].clone();
        Ok(Self { children, leader })
    }

    pub async fn stop(mut self) {
        stop(self.children.iter_mut().collect()).await;
    }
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

/// Finds URLs with free ports. All ports stay bound until the last one is found, so they are all different.
fn free_urls(count: usize) -> std::io::Result<Vec<String>> {
    let held = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>()?;
    held.iter().map(|listener| Ok(format!("http://{}", listener.local_addr()?))).collect()
}

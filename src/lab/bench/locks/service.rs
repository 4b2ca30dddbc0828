//! The lock services: Folkmoot, and two kinds of locks in etcd. All services use the same HTTP client.
//!
//! If etcd is installed, it runs on the loopback interface. It has the same number of nodes as Folkmoot, and uses the
//! same disk.

use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::client::{Body, Client, Terms};
use crate::lab::processes::{spawn, stop, until};
use crate::terminal::exit::Error;

#[derive(Debug, Clone)]
pub struct Service {
    pub kind: Kind,
    pub client: Client,
    /// The lease of etcd's keys.
    lease: Value,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Folkmoot,
    /// The built-in lock of etcd. It is a key with a revision, and is attached to an existing lease.
    EtcdLock,
    /// A key that is created only if it does not exist. This kind is the most similar to a Folkmoot lock.
    EtcdTxn,
}

/// A lock that was acquired.
#[derive(Debug, Clone)]
pub struct AcquiredLock {
    path: String,
    /// The token (Folkmoot) or the key (etcd) that releases the lock.
    mark: Value,
}

/// The lease is longer than a whole run, so that it never expires during a measurement.
const LEASE_S: u64 = 3_600;

impl Service {
    pub fn folkmoot(client: Client) -> Self {
        Self { kind: Kind::Folkmoot, client, lease: Value::Null }
    }

    pub fn name(&self) -> &'static str {
        match self.kind {
            Kind::Folkmoot => "folkmoot",
            Kind::EtcdLock => "etcd lock",
            Kind::EtcdTxn => "etcd txn",
        }
    }

    pub async fn acquire(&self, name: &str) -> Result<AcquiredLock, Error> {
        let (path, key) = (format!("/v1/locks/{name}"), STANDARD.encode(name));
        let ask = async |path: &str, body: Value| self.client.call::<Value>(Method::POST, path, &body).await;
        let mark = match self.kind {
            Kind::Folkmoot => {
                ask(&path, json!({ "holder": "bench", "lease_ms": LEASE_S * 1_000 })).await?["token"].take()
            }
            Kind::EtcdLock => ask("/v3/lock/lock", json!({ "name": key, "lease": self.lease })).await?["key"].take(),
            Kind::EtcdTxn => {
                let absent = json!({ "key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0" });
                let put = json!({ "request_put": { "key": key, "value": key, "lease": self.lease } });
                let answer = ask("/v3/kv/txn", json!({ "compare": [absent], "success": [put] })).await?;
                if answer["succeeded"] == true { Value::String(key) } else { Value::Null }
            }
        };
        match mark {
            Value::Null => Err(Error::Failed(format!(
                "{}: {name} was not granted, although no other client asked for it",
                self.name()
            ))),
            mark => Ok(AcquiredLock { path, mark }),
        }
    }

    pub async fn renew(&self, held: &AcquiredLock) -> Result<(), Error> {
        match self.kind {
            Kind::Folkmoot => self.send(Method::PUT, &held.path, json!({ "token": held.mark })).await,
            _ => self.send(Method::POST, "/v3/lease/keepalive", json!({ "ID": self.lease })).await,
        }
    }

    pub async fn release(&self, held: &AcquiredLock) -> Result<(), Error> {
        match self.kind {
            Kind::Folkmoot => self.send(Method::DELETE, &held.path, json!({ "token": held.mark })).await,
            Kind::EtcdLock => self.send(Method::POST, "/v3/lock/unlock", json!({ "key": held.mark })).await,
            Kind::EtcdTxn => self.send(Method::POST, "/v3/kv/deleterange", json!({ "key": held.mark })).await,
        }
    }

    async fn send(&self, method: Method, path: &str, body: Value) -> Result<(), Error> {
        self.client.send(method, path, Some(Body::json(body)), &Terms::default()).await?;
        Ok(())
    }
}

const ETCD: &str = "etcd";
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster of etcd processes. The processes end when this value is dropped.
pub struct Etcd {
    children: Vec<Child>,
    /// Both services send their requests to the leader. Other members forward requests, which takes longer.
    pub services: [Service; 2],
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
        let client = leader(&clients).await?;
        let ttl = json!({ "TTL": LEASE_S.to_string() });
        let granted: Value = client.call(Method::POST, "/v3/lease/grant", &ttl).await?;
        let lease = granted["ID"].clone();
        if !lease.is_string() {
            return Err(Error::Failed(format!("etcd did not grant a lease: {granted}")));
        }
        let service = |kind| Service { kind, client: client.clone(), lease: lease.clone() };
        Ok(Self { children, services: [Kind::EtcdLock, Kind::EtcdTxn].map(service) })
    }

    pub async fn stop(mut self) {
        stop(self.children.iter_mut().collect()).await;
    }
}

/// Waits until every member knows the leader. Returns the leader's client.
async fn leader(clients: &[Client]) -> Result<Client, Error> {
    until("a leader of etcd", READY_TIMEOUT, async || {
        let ask = async |client: &Client| client.call(Method::POST, "/v3/maintenance/status", &json!({})).await.ok();
        let known: Vec<Option<Value>> = join_all(clients.iter().map(ask)).await;
        // A member that knows no leader omits the field `leader`.
        let Some(known) = known.into_iter().collect::<Option<Vec<_>>>() else { return Ok(None) };
        if !known.iter().all(|status| status["leader"].is_string()) {
            return Ok(None);
        }
        let place = known.iter().position(|status| status["header"]["member_id"] == known[0]["leader"]);
        Ok(place.map(|place| clients[place].clone()))
    })
    .await
}

/// Finds URLs with free ports. All ports stay bound until the last one is found, so they are all different.
fn free_urls(count: usize) -> std::io::Result<Vec<String>> {
    let held = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>()?;
    held.iter().map(|listener| Ok(format!("http://{}", listener.local_addr()?))).collect()
}

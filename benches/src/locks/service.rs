//! The lock services: Folkmoot, and two kinds of locks in etcd. All services use the same HTTP client.
//!
//! If etcd is installed, it runs on the loopback interface. It has the same number of nodes as Folkmoot, and uses the
//! same disk.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use folkmoot_client::{Body, Client, Terms};
use folkmoot_terminal::exit::Error;
use reqwest::Method;
use serde_json::{Value, json};

use crate::systems::Servers;
use crate::writes::{ETCD_LEASE, LEASE_S};

#[derive(Debug, Clone)]
pub struct Service {
    pub kind: Kind,
    pub client: Client,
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

impl Service {
    pub fn folkmoot(client: Client) -> Self {
        Self { kind: Kind::Folkmoot, client }
    }

    /// Both kinds of etcd locks. They share one lease, and send their requests to the leader.
    pub fn etcd(etcd: &Servers) -> Result<[Self; 2], Error> {
        let client = Client::new(&format!("http://{}", etcd.addresses[0]))?;
        Ok([Kind::EtcdLock, Kind::EtcdTxn].map(|kind| Self { kind, client: client.clone() }))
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
            Kind::EtcdLock => ask("/v3/lock/lock", json!({ "name": key, "lease": ETCD_LEASE })).await?["key"].take(),
            Kind::EtcdTxn => {
                let absent = json!({ "key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0" });
                let put = json!({ "request_put": { "key": key, "value": key, "lease": ETCD_LEASE } });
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
            _ => self.send(Method::POST, "/v3/lease/keepalive", json!({ "ID": ETCD_LEASE })).await,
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

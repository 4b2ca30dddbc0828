//! Acquires the locks under which a measurement writes.

use folkmoot_client::Client;
use folkmoot_contract::LockRequest;
use folkmoot_terminal::exit::Error;
use reqwest::Method;
use serde_json::{Value, json};

use super::load::{Protocol, Server};
use super::requests::{ETCD_LEASE, LEASE_S, Request, base64};

/// What a write must name to prove that its lock is still held.
#[derive(Debug, Clone)]
pub(super) enum HeldLock {
    Folkmoot { mark: String },
    Etcd { key: String, create_revision: i64 },
}

impl Server {
    /// Does nothing unless the request is a write under a lock. The locks outlast the run.
    pub async fn acquire_locks(&mut self) -> Result<(), Error> {
        let Request::WriteUnderLock(count) = self.request else { return Ok(()) };
        let client = Client::new(&format!("http://{}", self.address))?;
        for number in 0..count {
            let name = format!("held-{number}-of-{count}");
            let lock = match self.protocol {
                Protocol::Etcd => acquire_in_etcd(&client, name).await?,
                _ => acquire(&client, &name).await?,
            };
            self.locks.push(lock);
        }
        Ok(())
    }
}

async fn acquire(client: &Client, name: &str) -> Result<HeldLock, Error> {
    let request = LockRequest { holder: "bench".to_owned(), lease_ms: LEASE_S * 1_000, wait_ms: 0, request: None };
    let mark = client.locks().acquire(name, &request).await?.mark;
    let mark = mark.ok_or_else(|| Error::Failed("the lock does not protect its writes".to_owned()))?;
    Ok(HeldLock::Folkmoot { mark })
}

/// As in etcd's own mutex, the holder is known by the revision at which its key was created.
async fn acquire_in_etcd(client: &Client, key: String) -> Result<HeldLock, Error> {
    let put = json!({ "key": base64(&key).to_string(), "lease": ETCD_LEASE });
    let answer: Value = client.call(Method::POST, "/v3/kv/put", &put).await?;
    let revision = answer["header"]["revision"].as_str().and_then(|revision| revision.parse().ok());
    let create_revision = revision.ok_or_else(|| Error::Failed(format!("etcd has named no revision: {answer}")))?;
    Ok(HeldLock::Etcd { key, create_revision })
}

//! Sends requests about leases. It moves to the next node if a node hangs or reaches no quorum.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use folkmoot_contract::boot_clock::boot_time;

use super::{Client, Error};

/// The time limit of one decision. A node waits 5 s for the voters, and then answers with an error.
pub const DECISION_TIME: Duration = Duration::from_secs(6);
/// The longest pause after all nodes have failed. It is short, because a lease may be running out.
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// The nodes of a client. Use it only for requests that are safe to repeat at another node.
#[derive(Debug, Clone)]
pub struct Failover {
    /// One client for each node. There is at least one.
    clients: Arc<[Client]>,
    current: Arc<AtomicUsize>,
}

impl Client {
    /// The nodes of this client, for requests about leases.
    pub fn failover(&self) -> Failover {
        Failover { clients: self.for_each_node().into(), current: Arc::default() }
    }
}

impl Failover {
    /// True if a request can move to another node.
    pub fn has_several_nodes(&self) -> bool {
        self.clients.len() > 1
    }

    /// Makes one attempt, which may take the time `limit`. After a temporary error, it moves to the next node.
    pub async fn once<T, F>(&self, limit: Duration, ask: impl FnOnce(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let node = self.current.load(Ordering::Relaxed);
        let client = &self.clients[node];
        let answer = tokio::time::timeout(limit, ask(client.clone())).await.unwrap_or_else(|_| {
            let cause = format!("nothing came within {} ms", limit.as_millis());
            Err(Error::NoAnswer { api: client.api().to_owned(), cause, is_write: true })
        });
        if answer.as_ref().is_err_and(Error::is_temporary) {
            let next = (node + 1) % self.clients.len();
            let _ = self.current.compare_exchange(node, next, Ordering::Relaxed, Ordering::Relaxed);
        }
        answer
    }

    /// Tries each node once.
    pub async fn each<T, F>(&self, limit: Duration, ask: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        for _ in 1..self.clients.len() {
            match self.once(limit, &ask).await {
                Err(error) if error.is_temporary() => {}
                answer => return answer,
            }
        }
        self.once(limit, ask).await
    }

    /// Repeats [`Failover::each`] after temporary errors, until [`boot_time`] reaches `end`.
    pub async fn until<T, F>(&self, end: Duration, limit: Duration, ask: impl Fn(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            match self.each(limit, &ask).await {
                Err(error) if error.is_temporary() && boot_time() < end => self.pause().await,
                answer => return answer,
            }
        }
    }

    /// Waits before the next attempt. The jitter keeps clients from returning to a restarted node all at once.
    pub async fn pause(&self) {
        let pause = PAUSE_MAX.mul_f64(rand::random_range(0.5..=1.0));
        tokio::time::sleep(pause).await;
    }
}

//! A worker process that takes part in a contest. It gets a lock or a VM over HTTP, renews the lease, and writes to the
//! fence until it must stop. Only the lab starts it.
//!
//! The worker checks its lease, sleeps, and then writes. The lab can pause the process during this sleep. When the
//! worker resumes, it writes without knowing that its lease has ended.

use std::time::Duration;

use clap::Args;
use folkmoot_client::Client;
use folkmoot_fleet::leases::{Grant, LeaseKeeper, NotRenewed, Renewer};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use reqwest::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, sleep_until};

use crate::chaos::fence::Message;

/// The lab records what the worker prints.
const OUTPUT: Output = Output { json: false };
/// The pause between the check and the write.
pub const WRITE_PAUSE: Duration = Duration::from_millis(200);
/// The pause before a failed request is repeated.
const AGAIN: Duration = Duration::from_millis(100);
/// The maximum time that one request waits for the grant. After a timeout, the worker sends the request again.
const WAIT_MS: u64 = 20_000;
/// The number of times that the worker reads the lab's clock. It uses the answer with the least delay.
const CLOCK_QUESTIONS: usize = 8;

/// Run a worker of a contest (started by `folkmoot chaos`)
#[derive(Debug, Clone, Args)]
pub struct WorkerArgs {
    /// The worker's number
    #[arg(long)]
    worker: usize,
    /// The API address of the worker's node
    #[arg(long)]
    api: String,
    /// The lock or VM that the worker wants: locks/NAME or vms/ID/run, as in the API
    #[arg(long)]
    thing: String,
    #[arg(long)]
    lease_ms: u64,
    /// Where the fence listens
    #[arg(long)]
    fence: String,
}

pub async fn worker(args: WorkerArgs) -> Result<(), Error> {
    // The kernel closes stdin when the lab ends.
    let lab = async { while tokio::io::stdin().read(&mut [0; 64]).await.is_ok_and(|read| read > 0) {} };
    tokio::select! {
        done = work(args) => Ok(done?),
        () = lab => Ok(()),
    }
}

async fn work(args: WorkerArgs) -> Result<(), folkmoot_client::Error> {
    let node = Client::new(&args.api)?;
    let fence = Client::new(&args.fence)?;
    let mut begin = Instant::now();
    for _ in 0..CLOCK_QUESTIONS {
        let lab_us = fence.read("/clock").await?;
        begin = begin.min(Instant::now() - Duration::from_micros(lab_us));
    }
    let claim = Claim { args, node, fence, begin };
    claim.say(Message::Asks).await?;
    let (token, asked) = claim.get().await?;
    let keeper = tokio::spawn(claim.clone().keep(token, asked));
    while !keeper.is_finished() {
        sleep(WRITE_PAUSE).await;
        if !claim.say(Message::Write { token }).await? {
            // A worker that was paused learns here that it has lost the lease.
            claim.tell(token).await?;
            break;
        }
    }
    keeper.abort();
    claim.stop(token).await;
    std::future::pending().await
}

/// The common part of a lock grant and a VM grant.
#[derive(Deserialize)]
struct LockToken {
    token: u64,
}

/// The lock or VM that a worker wants.
#[derive(Clone)]
struct Claim {
    args: WorkerArgs,
    node: Client,
    fence: Client,
    /// The time when the lab's clock was 0.
    begin: Instant,
}

impl Claim {
    fn lease(&self) -> Duration {
        Duration::from_millis(self.args.lease_ms)
    }

    fn is_vm(&self) -> bool {
        self.args.thing.starts_with("vms/")
    }

    async fn ask<T: DeserializeOwned>(&self, method: Method, body: Value) -> Result<T, folkmoot_client::Error> {
        self.node.call(method, &format!("/v1/{}", self.args.thing), &body).await
    }

    /// Waits for the grant. Returns the token and the time that this worker treats as the start of the lease.
    async fn get(&self) -> Result<(u64, Instant), folkmoot_client::Error> {
        let mut body = json!({ "lease_ms": self.args.lease_ms, "wait_ms": WAIT_MS });
        body[if self.is_vm() { "worker" } else { "holder" }] = format!("w{}", self.args.worker).into();
        if !self.is_vm() {
            // All attempts have the same request id, so a lost answer never leads to a second grant.
            body["request"] = format!("{:016x}{:016x}", std::process::id(), self.args.worker).into();
        }
        // A repeated request can get the first grant, whose lease began with the first request.
        let asked = Instant::now();
        loop {
            match self.ask(Method::POST, body.clone()).await {
                Ok(LockToken { token }) => {
                    let at_us = self.us(Instant::now());
                    let until_us = self.us(asked + self.lease());
                    self.say(Message::Granted { token, at_us, until_us }).await?;
                    return Ok((token, asked));
                }
                Err(error) => {
                    OUTPUT.say(error.to_string());
                    sleep(AGAIN).await;
                }
            }
        }
    }

    /// Renews the lease until it is lost or about to end. Then tells the fence that the worker stops.
    async fn keep(self, token: u64, mut asked: Instant) -> Result<(), folkmoot_client::Error> {
        // After a long wait, the worker does not know when its lease began. So it renews at once, and measures the
        // lease from this renewal.
        if asked.elapsed() > self.lease() / 2 {
            asked = Instant::now();
            self.renew_from(token, asked).await?;
        }
        let grant = Grant::new("", "", token, asked + self.lease());
        let mut keeper = LeaseKeeper::of(self.clone(), &grant, self.lease());
        while keeper.renewed().await.is_ok() {}
        self.tell(token).await
    }

    /// Renews the lease. The new lease starts at `asked`, the time just before the request.
    async fn renew_from(&self, token: u64, asked: Instant) -> Result<(), folkmoot_client::Error> {
        self.say(Message::Renews { token, at_us: self.us(asked) }).await?;
        let _: LockToken = self.ask(Method::PUT, json!({ "token": token })).await?;
        self.say(Message::Renewed { token, until_us: self.us(asked + self.lease()) }).await.map(drop)
    }

    async fn tell(&self, token: u64) -> Result<(), folkmoot_client::Error> {
        self.say(Message::Warned { token, at_us: self.us(Instant::now()) }).await.map(drop)
    }

    /// Tells the node that this worker has stopped its VM.
    async fn stop(&self, token: u64) {
        let body = json!({ "worker": format!("w{}", self.args.worker), "token": token });
        if self.is_vm()
            && let Err(error) = self.ask::<Value>(Method::DELETE, body).await
        {
            OUTPUT.say(error.to_string());
        }
    }

    /// Converts a time of this process to the lab's time. Both clocks run at the same speed.
    fn us(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.begin).as_micros() as u64
    }

    /// Sends a message to the fence. Returns `false` if the fence refuses a write.
    async fn say(&self, message: Message) -> Result<bool, folkmoot_client::Error> {
        self.fence.call(Method::POST, &format!("/workers/{}", self.args.worker), &message).await
    }
}

impl Renewer for Claim {
    type Time = Instant;

    fn time(&self) -> Instant {
        Instant::now()
    }

    fn wait_until(&self, at: Instant) -> impl Future<Output = ()> + Send {
        sleep_until(at)
    }

    async fn renew(&self, _name: &str, token: u64) -> Result<Instant, NotRenewed> {
        let asked = Instant::now();
        self.renew_from(token, asked).await.inspect_err(|error| OUTPUT.say(error.to_string()))?;
        Ok(asked + self.lease())
    }
}

//! Starts a Redis server that syncs each write before it replies.

use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::lab::processes::{spawn, until};
use crate::terminal::exit::Error;

const REDIS: &str = "redis-server";
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the version of Redis, or `None` if Redis is not installed.
pub async fn version() -> Option<String> {
    let output = Command::new(REDIS).arg("--version").output().await.ok()?;
    String::from_utf8_lossy(&output.stdout).split(' ').find_map(|word| word.strip_prefix("v=")).map(str::to_owned)
}

/// Returns the process and its address. The process is killed when it is dropped.
pub async fn start(dir: &Path) -> Result<(Child, String), Error> {
    let address = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let address = address.map_err(|error| Error::Failed(format!("Redis: no free port: {error}")))?;
    let mut command = Command::new(REDIS);
    command.args(["--bind", "127.0.0.1", "--port", &address.port().to_string(), "--dir"]).arg(dir);
    command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]).stdout(Stdio::null());
    let child = spawn(command, "REDIS_", &dir.join("redis.log"))?;
    until("Redis accepts connections", READY_TIMEOUT, async || Ok(TcpStream::connect(address).await.ok())).await?;
    Ok((child, address.to_string()))
}

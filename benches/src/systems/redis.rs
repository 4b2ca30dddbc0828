//! Starts a Redis primary and its replicas. Each syncs its log before it replies.

use std::io;
use std::path::Path;
use std::process::Stdio;

use folkmoot_lab::cluster::directory;
use folkmoot_lab::processes::{spawn, until};
use folkmoot_terminal::exit::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use super::servers::{READY_TIMEOUT, addresses, free_ports};

pub const PROGRAM: &str = "redis-server";

pub async fn start(nodes: usize, dir: &Path) -> Result<(Vec<Child>, Vec<String>), Error> {
    let ports = free_ports(nodes)?;
    let mut children = Vec::new();
    for (n, port) in ports.iter().enumerate() {
        let (dir, _) = directory(Some(dir.join(format!("r{n}"))))?;
        let mut command = Command::new(PROGRAM);
        command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--dir"]).arg(&dir);
        command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
        command.args(["--repl-diskless-sync-delay", "0"]).stdout(Stdio::null());
        if n > 0 {
            command.args(["--replicaof", "127.0.0.1", &ports[0].to_string(), "--notify-keyspace-events", "K$"]);
        }
        children.push(spawn(command, "REDIS_", &dir.join("redis.log"))?);
        // A replica that cannot reach its primary waits a second before it tries again.
        let connects = async || Ok(TcpStream::connect(("127.0.0.1", *port)).await.ok());
        until("Redis accepts connections", READY_TIMEOUT, connects).await?;
    }
    let is_ready = async || Ok(replicated(ports[0], nodes - 1).await.unwrap_or(false).then_some(()));
    until("all replicas of Redis follow their primary", READY_TIMEOUT, is_ready).await?;
    Ok((children, addresses(&ports, 0)))
}

/// True if a write reaches this many replicas.
async fn replicated(port: u16, replicas: usize) -> io::Result<bool> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(format!("SET ready 1\r\nWAIT {replicas} 100\r\nQUIT\r\n").as_bytes()).await?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await?;
    Ok(reply.starts_with(&format!("+OK\r\n:{replicas}\r\n")))
}

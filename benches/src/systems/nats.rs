//! Starts NATS with JetStream and its default settings, and creates the key-value bucket `bench`.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use folkmoot_lab::processes::{spawn, until};
use folkmoot_terminal::exit::Error;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::servers::{READY_TIMEOUT, addresses, free_ports};
use crate::client::{Protocol, nats_message, nats_request};

pub const PROGRAM: &str = "nats-server";
/// A cluster that has no leader yet does not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

pub async fn start(nodes: usize, dir: &Path) -> Result<(Vec<Child>, Vec<String>), Error> {
    let ports = free_ports(2 * nodes)?;
    let (ports, routes) = ports.split_at(nodes);
    let routes: Vec<String> = routes.iter().map(|port| format!("nats://127.0.0.1:{port}")).collect();
    let mut children = Vec::new();
    for (n, port) in ports.iter().enumerate() {
        let name = n.to_string();
        let mut command = Command::new(PROGRAM);
        command.args(["--jetstream", "--addr", "127.0.0.1", "--port", &port.to_string(), "--name", &name]);
        command.arg("--store_dir").arg(dir.join(&name)).stdout(Stdio::null());
        if nodes > 1 {
            command.args(["--cluster_name", "bench", "--cluster", &routes[n], "--routes", &routes.join(",")]);
        }
        children.push(spawn(command, "NATS_", &dir.join(format!("{name}.log")))?);
    }
    let create = async || Ok(timeout(ANSWER_TIMEOUT, create_bucket(ports[0], nodes)).await.ok().and_then(Result::ok));
    let leader = until("NATS creates a bucket", READY_TIMEOUT, create).await?;
    Ok((children, addresses(ports, leader)))
}

/// Creates the stream of a bucket as the clients of NATS do. Returns the index of its leader.
async fn create_bucket(port: u16, nodes: usize) -> io::Result<usize> {
    let bucket = json!({
        "name": "KV_bench", "subjects": ["$KV.bench.>"], "storage": "file", "num_replicas": nodes,
        "max_msgs_per_subject": 1, "discard": "new", "allow_direct": true, "allow_rollup_hdrs": true,
        "deny_delete": true,
    });
    let answer = ask(port, "$JS.API.STREAM.CREATE.KV_bench", &bucket.to_string()).await?;
    let leader = match nodes {
        1 => answer["created"].is_string().then_some(0),
        _ => answer["cluster"]["leader"].as_str().and_then(|name| name.parse().ok()),
    };
    leader.filter(|leader| *leader < nodes).ok_or_else(|| io::Error::other(answer.to_string()))
}

async fn ask(port: u16, subject: &str, body: &str) -> io::Result<Value> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let inbox = stream.local_addr()?.port();
    let mut request = Protocol::Nats.greeting(inbox);
    let mut reply = Vec::new();
    nats_request(&mut request, subject, inbox, body)?;
    stream.write_all(&request).await?;
    while stream.read_buf(&mut reply).await? > 0 {
        if let Some(message) = nats_message(&reply) {
            return Ok(serde_json::from_slice(message)?);
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

//! Measures the time from a write request until watchers at other nodes have its event.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use folkmoot_terminal::exit::Error;
use serde_json::json;

use super::load::{Protocol, Server};
use super::requests::{base64, contains, nats_request};

const EVENT_TIMEOUT: Duration = Duration::from_secs(10);
/// No event and no reply is longer than this.
const RECEIVED_BYTES_MAX: usize = 64 << 10;

impl Server {
    /// Opens a watch at each of the addresses `others`. Then makes one write after the other, for the time `length`.
    /// Returns the delay of each write, and the total time.
    pub async fn watched(&mut self, others: &[String], length: Duration) -> Result<(Vec<Duration>, Duration), Error> {
        let server = self.clone();
        let others = others.to_vec();
        let thread = tokio::task::spawn_blocking(move || server.write_and_watch(&others, length));
        let result = thread.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        let (times, took) =
            result.map_err(|error| Error::Failed(format!("cannot watch {}: {error}", self.protocol.name())))?;
        self.written += times.len() as u64;
        Ok((times, took))
    }

    fn write_and_watch(&self, others: &[String], length: Duration) -> io::Result<(Vec<Duration>, Duration)> {
        let mut watches = others.iter().map(|other| watch(self.protocol, other)).collect::<io::Result<Vec<_>>>()?;
        let (mut writer, inbox) = connect(self.protocol, &self.address)?;
        let mut times = Vec::new();
        let mut body = Vec::new();
        let mut request = Vec::new();
        let start = Instant::now();
        while times.is_empty() || start.elapsed() < length {
            let n = self.written + times.len() as u64;
            let key = self.key(n);
            let key = if self.protocol == Protocol::Etcd { base64(&key).to_string() } else { key };
            self.format_request(n, inbox, &mut body, &mut request)?;
            let before = Instant::now();
            writer.write_all(&request)?;
            for watch in &mut watches {
                read_until(watch, |events| Ok(contains(events, &key)))?;
            }
            times.push(before.elapsed());
            read_until(&mut writer, |reply| self.protocol.is_acknowledged(self.request, reply))?;
        }
        Ok((times, start.elapsed()))
    }
}

fn connect(protocol: Protocol, address: &str) -> io::Result<(TcpStream, u16)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(EVENT_TIMEOUT))?;
    let inbox = stream.local_addr()?.port();
    stream.write_all(&protocol.greeting(inbox))?;
    Ok((stream, inbox))
}

/// Watches all keys, and waits until the server confirms the watch.
fn watch(protocol: Protocol, address: &str) -> io::Result<TcpStream> {
    let (mut stream, inbox) = connect(protocol, address)?;
    let mut out = Vec::new();
    let confirmation = match protocol {
        Protocol::Folkmoot => {
            write!(out, "GET /v1/watch?prefix=bench/ HTTP/1.1\r\nhost: {address}\r\n\r\n")?;
            "ready"
        }
        Protocol::Etcd => {
            let range = json!({ "key": base64("k").to_string(), "range_end": base64("l").to_string() });
            let body = json!({ "create_request": range }).to_string();
            write!(out, "POST /v3/watch HTTP/1.1\r\nhost: {address}\r\ncontent-length: {}\r\n\r\n{body}", body.len())?;
            r#""created":true"#
        }
        Protocol::Redis => {
            write!(out, "PSUBSCRIBE __keyspace@0__:k*\r\n")?;
            "psubscribe"
        }
        Protocol::Nats => {
            let config = json!({
                "deliver_subject": format!("watch.{inbox}"), "deliver_policy": "new", "ack_policy": "none",
                "num_replicas": 1, "mem_storage": true,
            });
            let body = json!({ "stream_name": "KV_bench", "config": config }).to_string();
            write!(out, "SUB watch.{inbox} 2\r\n")?;
            nats_request(&mut out, "$JS.API.CONSUMER.CREATE.KV_bench", inbox, &body)?;
            r#""created""#
        }
    };
    stream.write_all(&out)?;
    read_until(&mut stream, |reply| Ok(contains(reply, confirmation)))?;
    Ok(stream)
}

fn read_until(stream: &mut TcpStream, is_complete: impl Fn(&[u8]) -> io::Result<bool>) -> io::Result<()> {
    let mut received = Vec::new();
    let mut chunk = [0; 4 << 10];
    while !is_complete(&received)? {
        match stream.read(&mut chunk) {
            Ok(len @ 1..) if received.len() < RECEIVED_BYTES_MAX => received.extend_from_slice(&chunk[..len]),
            _ => {
                let start = String::from_utf8_lossy(&received[..received.len().min(300)]);
                return Err(io::Error::other(format!("the expected message did not come. Received: {start:?}")));
            }
        }
    }
    Ok(())
}

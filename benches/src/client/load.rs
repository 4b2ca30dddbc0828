//! The client for all servers. It shares the processors with the server, so it does as little work as possible.

use std::cell::Cell;
use std::io::{self, Write};
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use folkmoot_client::{Address, Client, WriteOptions};
use folkmoot_contract::LOCK_HEADER;
use folkmoot_terminal::exit::Error;
use futures::future::try_join_all;
use serde_json::{Map, Value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::grpc::Etcd;
use super::locks::HeldLock;
use super::requests::{BATCH_CLIENTS, BATCH_LEN, Ids, Item, Request};

pub const KEYS: u64 = 10_000;
/// Each value is this text, with the number of the write at its start. The text does not compress.
const VALUE: &str =
    "Pu9NbFr5ZATWeT4UPjNa2VJvRIz3y6JGddCWViZk88shV0VEUOAKZ6lD3Zamv3Ccpf6jVYMzjExIhApocCj2VkA7F0pXbC7FhNB0";
/// The last reply must arrive within this time after the end of a measurement.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for 100,000 keys. The slowest server writes several thousand keys per second.
const FILL_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Clone)]
pub struct Server {
    pub protocol: Protocol,
    /// The number of writes so far. It selects the next key, and makes each value new.
    pub written: u64,
    pub request: Request,
    /// The requests use this many keys in turn.
    pub keys: u64,
    pub ids: Ids,
    /// If true, all clients call `put` on one [`Client`], as the tasks of a program do. Only for writes to Folkmoot.
    pub shares_client: bool,
    /// With a rate per second, requests are due at even intervals. A request that finds no free client waits, and this
    /// time counts as latency. Without a rate, each client sends its next request when it gets a reply.
    pub rate: Option<f64>,
    /// The clients stop at this value of `written`.
    written_max: u64,
    pub(super) address: String,
    pub(super) locks: Vec<HeldLock>,
}

impl Server {
    pub fn new(protocol: Protocol, url: &str) -> Self {
        let address = url.trim_start_matches("http://").trim_end_matches('/').to_owned();
        let request = Request::Write;
        let ids = Ids::Random;
        Self {
            protocol,
            written: 0,
            request,
            keys: KEYS,
            ids,
            shares_client: false,
            rate: None,
            written_max: u64::MAX,
            address,
            locks: Vec::new(),
        }
    }

    /// Writes each of `keys` keys once.
    pub async fn fill(&mut self, keys: u64) -> Result<(), Error> {
        Self { keys, ..self.clone() }.write(keys).await.map(|()| self.written += keys)
    }

    /// The key with this number. A batch takes [`BATCH_LEN`] numbers for each request.
    pub fn key(&self, number: u64) -> String {
        self.ids.of(number % self.keys)
    }

    /// Writes the next `keys` keys, or as many batches.
    pub async fn write(&mut self, keys: u64) -> Result<(), Error> {
        let mut filler = Self { written_max: self.written + keys, ..self.clone() };
        let (clients, each) = if self.request == Request::Batch { (BATCH_CLIENTS, BATCH_LEN) } else { (64, 1) };
        let limit = FILL_TIMEOUT * (keys * each).div_ceil(100_000).max(1) as u32;
        let written = filler.load(clients.min(keys as usize), limit).await?.0.len();
        self.written = filler.written;
        match written as u64 == keys {
            true => Ok(()),
            false => {
                Err(Error::Failed(format!("{} wrote only {written} of {keys} keys in time", self.protocol.name())))
            }
        }
    }

    /// Writes for the time `length`. Returns the latency of each write, and the total time.
    pub async fn load(&mut self, clients: usize, length: Duration) -> Result<(Vec<Duration>, Duration), Error> {
        let server = self.clone();
        // The clients get their own runtime, so that no reply passes from one thread to another.
        let thread = tokio::task::spawn_blocking(move || -> io::Result<_> {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(server.run_clients(clients, length))
        });
        let result = thread.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        let (times, took) =
            result.map_err(|error| Error::Failed(format!("a request to {} failed: {error}", self.protocol.name())))?;
        self.written += times.len() as u64;
        Ok((times, took))
    }

    async fn run_clients(&self, clients: usize, length: Duration) -> io::Result<(Vec<Duration>, Duration)> {
        let connections = match self.protocol {
            Protocol::Etcd => {
                let etcd = Etcd::connect(self.connect().await?).await?;
                (0..clients).map(|_| Connection::Grpc(etcd.clone())).collect()
            }
            Protocol::Folkmoot if self.shares_client => {
                let client = Rc::new(Client::new(&format!("http://{}", self.address)).map_err(failed)?);
                (0..clients).map(|_| Connection::Shared(client.clone())).collect()
            }
            _ => try_join_all((0..clients).map(|_| self.greet())).await?,
        };
        let next = Cell::new(self.written);
        let start = Instant::now();
        let all = try_join_all(connections.into_iter().map(|it| self.run_client(it, &next, start..start + length)));
        let times = tokio::time::timeout(length + REPLY_TIMEOUT, all).await??;
        let took = start.elapsed();
        Ok((times.concat(), took))
    }

    async fn connect(&self) -> io::Result<TcpStream> {
        let stream = TcpStream::connect(self.address.as_str()).await?;
        stream.set_nodelay(true).map(|()| stream)
    }

    async fn greet(&self) -> io::Result<Connection> {
        let mut stream = self.connect().await?;
        let inbox = stream.local_addr()?.port();
        stream.write_all(&self.protocol.greeting(inbox)).await?;
        Ok(Connection::Plain { stream, inbox, body: Vec::new(), buffer: Vec::with_capacity(4 << 10) })
    }

    async fn run_client(
        &self,
        mut connection: Connection,
        next: &Cell<u64>,
        turn: Range<Instant>,
    ) -> io::Result<Vec<Duration>> {
        let mut times = Vec::new();
        // Without a request, the turn would have a latency of zero.
        while (times.is_empty() || Instant::now() < turn.end) && next.get() < self.written_max {
            let n = next.replace(next.get() + 1);
            let now = Instant::now();
            let due = |rate| turn.start + Duration::from_secs(n - self.written).div_f64(rate);
            let mut before = self.rate.map_or(now, due);
            if before > now {
                // The timer fires up to a millisecond late. That is not the server's latency.
                tokio::time::sleep_until(before.into()).await;
                before = Instant::now();
            }
            self.send(&mut connection, n).await?;
            times.push(before.elapsed());
        }
        Ok(times)
    }

    /// Sends request number `n`, and waits for its success.
    async fn send(&self, connection: &mut Connection, n: u64) -> io::Result<()> {
        match connection {
            Connection::Grpc(etcd) => {
                let (key, value) = self.key_and_value(n);
                etcd.send(self.request, self.item(n, &key, &value, 0)).await
            }
            Connection::Shared(client) => {
                let (key, value) = self.key_and_value(n);
                let address = Address::new("bench", &key).map_err(failed)?;
                let fields = Map::from_iter([("v".to_owned(), Value::String(value))]);
                client.documents().put(&address, fields, &WriteOptions::default()).await.map(drop).map_err(failed)
            }
            Connection::Plain { stream, inbox, body, buffer } => {
                self.format_request(n, *inbox, body, buffer)?;
                stream.write_all(buffer).await?;
                buffer.clear();
                while !self.protocol.is_acknowledged(self.request, buffer)? {
                    if stream.read_buf(buffer).await? == 0 {
                        return Err(io::Error::other("the server closed the connection"));
                    }
                }
                Ok(())
            }
        }
    }

    fn item<'a>(&'a self, n: u64, key: &'a str, value: &'a str, inbox: u16) -> Item<'a> {
        let lock = (n as usize).checked_rem(self.locks.len()).map(|index| &self.locks[index]);
        Item { n, key, value, inbox, keys: (self.keys, self.ids), lock }
    }

    fn key_and_value(&self, n: u64) -> (String, String) {
        let mut value = format!("{n}-");
        value.push_str(&VALUE[value.len()..]);
        (self.key(n), value)
    }

    /// Replaces `out` with the request for write number `n`. `body` is scratch space.
    pub(super) fn format_request(&self, n: u64, inbox: u16, body: &mut Vec<u8>, out: &mut Vec<u8>) -> io::Result<()> {
        let (key, value) = self.key_and_value(n);
        body.clear();
        out.clear();
        let item = self.item(n, &key, &value, inbox);
        self.request.format(self.protocol, item, body, out)?;
        if matches!(self.protocol, Protocol::Redis | Protocol::Nats) {
            return Ok(());
        }
        write!(out, " HTTP/1.1\r\nhost: {}\r\n", self.address)?;
        if let Some(HeldLock::Folkmoot { mark }) = item.lock {
            write!(out, "{LOCK_HEADER}: {mark}\r\n")?;
        }
        write!(out, "content-type: application/json\r\ncontent-length: {}\r\n\r\n", body.len())?;
        out.extend_from_slice(body);
        Ok(())
    }
}

/// The connection of one client.
enum Connection {
    Plain { stream: TcpStream, inbox: u16, body: Vec<u8>, buffer: Vec<u8> },
    Grpc(Etcd),
    Shared(Rc<Client>),
}

fn failed(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Folkmoot,
    Etcd,
    Redis,
    Nats,
}

impl Protocol {
    /// Returns false if the reply is incomplete. Fails if the reply is complete, but reports no success.
    pub(super) fn is_acknowledged(self, request: Request, reply: &[u8]) -> io::Result<bool> {
        let success = match self {
            Self::Redis => request.redis_success(reply),
            Self::Nats => request.nats_success(reply),
            Self::Folkmoot | Self::Etcd => http_success(reply),
        };
        match success {
            Some(false) => Err(io::Error::other(format!("unexpected reply: {}", String::from_utf8_lossy(reply)))),
            _ => Ok(success.is_some()),
        }
    }
}

/// Returns `None` if the reply is incomplete. A reply without `content-length` is a failure.
fn http_success(reply: &[u8]) -> Option<bool> {
    let head_len = reply.windows(4).position(|bytes| bytes == b"\r\n\r\n")? + 4;
    let head = std::str::from_utf8(&reply[..head_len]).unwrap_or_default();
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let header = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let Some(body_len) = header.and_then(|(_, len)| len.trim().parse::<usize>().ok()) else { return Some(false) };
    (reply.len() - head_len >= body_len).then_some(head.starts_with("HTTP/1.1 2"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_and_successful_reply_acknowledges_a_write() {
        for (protocol, reply, expected) in [
            (Protocol::Folkmoot, "HTTP/1.1 201 Created\r\ncontent-length: 2\r\n\r\n{}", Some(true)),
            (Protocol::Folkmoot, "HTTP/1.1 507 Insufficient Storage\r\ncontent-length: 2\r\n\r\n{}", None),
            (Protocol::Etcd, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nDate: today\r\n\r\n{}", Some(true)),
            (Protocol::Etcd, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", None),
            (Protocol::Redis, "+OK\r\n", Some(true)),
            (Protocol::Redis, "-ERR no space\r\n", None),
        ] {
            let parse = |len: usize| protocol.is_acknowledged(Request::Write, &reply.as_bytes()[..len]).ok();
            assert!((0..reply.len()).all(|len| parse(len) == Some(false)), "{reply}");
            assert_eq!(parse(reply.len()), expected, "{reply}");
        }
    }
}

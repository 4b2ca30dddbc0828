//! The same requests in the protocol of each system, and the replies that prove their success.

use std::fmt::Display;
use std::io::{self, Write};

use base64::display::Base64Display;
use base64::engine::general_purpose::{GeneralPurpose, STANDARD};

use super::load::Protocol;
use super::locks::HeldLock;

/// The lease of a lock is longer than a whole run, so that it never expires during a measurement.
pub const LEASE_S: u64 = 3_600;
/// The id of the lease that all locks in etcd share.
pub const ETCD_LEASE: i64 = 1;
/// The number of documents in a [`Request::Batch`].
pub const BATCH_LEN: u64 = 100;
/// This many clients send batches at the same time.
pub const BATCH_CLIENTS: usize = 8;

/// The order of the ids. Ascending ones flatter a store, because all new rows go to the same pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ids {
    /// As long as a UUID, and in no order.
    Random,
    Ascending,
}

impl Ids {
    /// Different numbers give different ids.
    pub fn of(self, number: u64) -> String {
        // The last step of SplitMix64, which maps no two numbers to the same one.
        let mix = |x: u64| {
            let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            x ^ (x >> 31)
        };
        match self {
            Self::Random => format!("k{:016x}{:016x}", mix(number), mix(!number)),
            Self::Ascending => format!("k{number:05}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// A write with the default durability of the system.
    Write,
    /// A write that at least two nodes have before the answer.
    ReplicatedWrite,
    /// A read with the default consistency of the system.
    Read,
    /// A read that asks no other node.
    LocalRead,
    /// Acquires a lock that was never used.
    Lock,
    /// A write that succeeds only while its lock is held. The requests use this many locks in turn. Only Folkmoot and
    /// etcd have it.
    WriteUnderLock(usize),
    /// Writes [`BATCH_LEN`] documents at once. Only Folkmoot has it.
    Batch,
}

/// The parts of one request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Item<'a> {
    /// The number of the request. It names the lock.
    pub n: u64,
    pub key: &'a str,
    pub value: &'a str,
    /// The local port of the connection. It names the subject to which NATS sends the reply.
    pub inbox: u16,
    /// A batch makes its own keys. There are this many, and they have these ids.
    pub keys: (u64, Ids),
    /// Only a write under a lock has one.
    pub lock: Option<&'a HeldLock>,
}

impl Request {
    /// Writes the request to `out`. For HTTP, writes only the method and the path to `out`, and the JSON to `body`.
    pub(super) fn format(self, to: Protocol, item: Item, body: &mut Vec<u8>, out: &mut Vec<u8>) -> io::Result<()> {
        match to {
            Protocol::Folkmoot => self.folkmoot(item, body, out),
            Protocol::Etcd => Self::etcd_gateway(item, body, out),
            Protocol::Redis => self.redis(item, out),
            Protocol::Nats => self.nats(item, out),
        }
    }

    fn folkmoot(
        self,
        Item { n, key, value, keys: (keys, ids), .. }: Item,
        body: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        match self {
            Self::Write | Self::ReplicatedWrite | Self::WriteUnderLock(_) => {
                let query = if self == Self::ReplicatedWrite { "?durability=replicas:2" } else { "" };
                write!(out, "PUT /v1/docs/bench/{key}{query}")?;
                write!(body, r#"{{"v":"{value}"}}"#)
            }
            Self::Read | Self::LocalRead => write!(out, "GET /v1/docs/bench/{key}"),
            Self::Lock => {
                write!(out, "POST /v1/locks/l{n}")?;
                write!(body, r#"{{"holder":"bench","lease_ms":{}}}"#, LEASE_S * 1_000)
            }
            Self::Batch => {
                write!(out, "POST /v1/batch")?;
                let first = n * BATCH_LEN;
                for n in 0..BATCH_LEN {
                    let key = ids.of((first + n) % keys);
                    let before = if n == 0 { r#"{"writes":["# } else { "," };
                    let value = &value[2..];
                    write!(body, r#"{before}{{"op":"put","collection":"bench","id":"{key}","#)?;
                    write!(body, r#""fields":{{"v":"{value}{n:02}"}}}}"#)?;
                }
                write!(body, "]}}")
            }
        }
    }

    /// Only the writes for watches use the gateway. All other requests use [gRPC](super::grpc).
    fn etcd_gateway(Item { key, value, .. }: Item, body: &mut Vec<u8>, out: &mut Vec<u8>) -> io::Result<()> {
        write!(out, "POST /v3/kv/put")?;
        write!(body, r#"{{"key":"{}","value":"{}"}}"#, base64(key), base64(value))
    }

    fn redis(self, Item { n, key, value, .. }: Item, out: &mut Vec<u8>) -> io::Result<()> {
        match self {
            Self::Write | Self::ReplicatedWrite => {
                write!(out, "*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n$100\r\n{value}\r\n", key.len())?;
            }
            Self::Read | Self::LocalRead => write!(out, "*2\r\n$3\r\nGET\r\n${}\r\n{key}\r\n", key.len())?,
            Self::Lock => write!(out, "SET l{n} bench NX EX {LEASE_S}\r\n")?,
            Self::Batch | Self::WriteUnderLock(_) => return Err(io::ErrorKind::Unsupported.into()),
        }
        if matches!(self, Self::ReplicatedWrite | Self::Lock) { write!(out, "WAIT 1 0\r\n") } else { Ok(()) }
    }

    fn nats(self, Item { n, key, value, inbox, .. }: Item, out: &mut Vec<u8>) -> io::Result<()> {
        const IF_ABSENT: &str = "NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: 0\r\n\r\n";
        match self {
            Self::Write | Self::ReplicatedWrite => nats_request(out, format_args!("$KV.bench.{key}"), inbox, value),
            Self::Read | Self::LocalRead => {
                nats_request(out, format_args!("$JS.API.DIRECT.GET.KV_bench.$KV.bench.{key}"), inbox, "")
            }
            Self::Lock => {
                let len = IF_ABSENT.len();
                write!(out, "HPUB $KV.bench.l{n} in.{inbox} {len} {}\r\n{IF_ABSENT}bench\r\n", len + "bench".len())
            }
            Self::Batch | Self::WriteUnderLock(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Returns `None` if the reply is incomplete.
    pub(super) fn redis_success(self, reply: &[u8]) -> Option<bool> {
        let mut lines = reply.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\r\n"));
        match (self, lines.next()?) {
            (Self::Write, b"+OK\r\n") => Some(true),
            (Self::ReplicatedWrite | Self::Lock, b"+OK\r\n") => Some(matches!(lines.next()?, b":1\r\n" | b":2\r\n")),
            (Self::Read | Self::LocalRead, b"$100\r\n") => lines.next().map(|_| true),
            _ => Some(false),
        }
    }

    /// Returns `None` if the reply is incomplete.
    pub(super) fn nats_success(self, reply: &[u8]) -> Option<bool> {
        nats_message(reply).map(|message| match self {
            Self::Read | Self::LocalRead => contains(message, "Nats-Sequence:"),
            _ => contains(message, r#""seq""#) && !contains(message, r#""error""#),
        })
    }
}

impl Protocol {
    pub const ALL: [Self; 4] = [Self::Folkmoot, Self::Etcd, Self::Redis, Self::Nats];

    pub fn name(self) -> &'static str {
        match self {
            Self::Folkmoot => "Folkmoot",
            Self::Etcd => "etcd",
            Self::Redis => "Redis",
            Self::Nats => "NATS",
        }
    }

    /// The bytes that a client sends before its first request.
    pub fn greeting(self, inbox: u16) -> Vec<u8> {
        let options = r#"{"verbose":false,"pedantic":false,"headers":true,"no_responders":true}"#;
        match self {
            Self::Nats => format!("CONNECT {options}\r\nSUB in.{inbox} 1\r\n").into_bytes(),
            _ => Vec::new(),
        }
    }
}

pub fn nats_request(out: &mut Vec<u8>, subject: impl Display, inbox: u16, body: &str) -> io::Result<()> {
    write!(out, "PUB {subject} in.{inbox} {}\r\n{body}\r\n", body.len())
}

/// The headers and the body of the first message, or the first error. `None` if the reply is incomplete. Skips other
/// lines, such as `INFO` and `PING`. NATS closes a connection only after minutes without a `PONG`.
pub fn nats_message(mut reply: &[u8]) -> Option<&[u8]> {
    loop {
        let (line, rest) = reply.split_at(reply.iter().position(|byte| *byte == b'\n')? + 1);
        if line.starts_with(b"-ERR") {
            return Some(line);
        }
        if line.starts_with(b"MSG ") || line.starts_with(b"HMSG ") {
            let len = std::str::from_utf8(line).ok().and_then(|line| line.split_whitespace().last()?.parse().ok());
            let Some(len): Option<usize> = len else { return Some(line) };
            return rest.get(..len).filter(|_| rest.len() - len >= 2);
        }
        reply = rest;
    }
}

pub(super) fn base64(text: &str) -> Base64Display<'_, 'static, GeneralPurpose> {
    Base64Display::new(text.as_bytes(), &STANDARD)
}

pub(super) fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_random_ids_of_a_batch_are_different_and_far_apart() {
        let item = Item { n: 7, key: "", value: "value", inbox: 0, keys: (u64::MAX, Ids::Random), lock: None };
        let mut body = Vec::new();
        Request::Batch.format(Protocol::Folkmoot, item, &mut body, &mut Vec::new()).unwrap();
        let batch: serde_json::Value = serde_json::from_slice(&body).unwrap();
        let ids = Vec::from_iter(batch["writes"].as_array().unwrap().iter().map(|write| write["id"].as_str().unwrap()));
        assert_eq!(ids, Vec::from_iter((700..800).map(|number| Ids::Random.of(number))));
        let beginnings = std::collections::BTreeSet::from_iter(ids.iter().map(|id| &id[..8]));
        assert!(beginnings.len() == ids.len() && !ids.is_sorted());
    }

    #[test]
    fn a_missing_key_or_a_refused_lock_is_no_success() {
        for (request, reply, expected) in [
            (Request::Lock, "+OK\r\n:1\r\n", true),
            (Request::Lock, "+OK\r\n:0\r\n", false),
            (Request::Lock, "$-1\r\n", false),
            (Request::Read, "$-1\r\n", false),
        ] {
            assert!((0..reply.len()).all(|len| request.redis_success(&reply.as_bytes()[..len]).is_none()), "{reply}");
            assert_eq!(request.redis_success(reply.as_bytes()), Some(expected), "{reply}");
        }
        for (request, reply, expected) in [
            (Request::Write, "INFO {}\r\nPING\r\nMSG in.1 1 9\r\n{\"seq\":7}\r\n", true),
            (Request::Lock, "MSG in.1 1 20\r\n{\"error\":{},\"seq\":0}\r\n", false),
            (Request::Read, "HMSG in.1 1  16 16\r\nNATS/1.0 404\r\n\r\n\r\n", false),
            (Request::Read, "-ERR 'Unknown Protocol Operation'\r\n", false),
        ] {
            assert!((0..reply.len()).all(|len| request.nats_success(&reply.as_bytes()[..len]).is_none()), "{reply}");
            assert_eq!(request.nats_success(reply.as_bytes()), Some(expected), "{reply}");
        }
    }
}

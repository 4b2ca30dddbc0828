//! Talks to etcd through gRPC, as its own clients do. All requests share one HTTP/2 connection.
//!
//! The messages are the parts of etcd's `rpc.proto` that the benchmarks use.

use std::io;

use h2::client::SendRequest;
use prost::Message;
use prost::bytes::Bytes;
use tokio::net::TcpStream;

use super::locks::HeldLock;
use super::requests::{ETCD_LEASE, Item, Request};

/// Each message follows a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;
/// The value of `Compare.target` that means the revision at which the key was created.
const CREATE: i32 = 1;

#[derive(Clone)]
pub(super) struct Etcd(SendRequest<Bytes>);

impl Etcd {
    pub async fn connect(stream: TcpStream) -> io::Result<Self> {
        let (sender, connection) = h2::client::handshake(stream).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    /// Fails unless the reply proves the success of the request.
    pub async fn send(&self, request: Request, Item { n, key, value, lock, .. }: Item<'_>) -> io::Result<()> {
        let succeeded = match request {
            Request::Write | Request::ReplicatedWrite => {
                let put = Put { key: key.into(), value: value.into(), lease: 0 };
                self.call("http://etcd/etcdserverpb.KV/Put", put).await.map(|()| true)?
            }
            Request::Read | Request::LocalRead => {
                let range = Range { key: key.into(), serializable: request == Request::LocalRead };
                self.call::<Found>("http://etcd/etcdserverpb.KV/Range", range).await?.count == 1
            }
            Request::Batch => return Err(io::ErrorKind::Unsupported.into()),
            Request::WriteUnderLock(_) => {
                let Some(HeldLock::Etcd { key: lock, create_revision }) = lock else {
                    return Err(io::ErrorKind::InvalidInput.into());
                };
                let compare = Compare { target: CREATE, key: lock.clone(), create_revision: *create_revision };
                let put = Put { key: key.into(), value: value.into(), lease: 0 };
                let txn = Txn { compare, success: Operation { put } };
                self.call::<Compared>("http://etcd/etcdserverpb.KV/Txn", txn).await?.succeeded
            }
            Request::Lock => {
                let compare = Compare { target: CREATE, key: format!("l{n}"), create_revision: 0 };
                let put = Put { key: compare.key.clone(), value: "bench".into(), lease: ETCD_LEASE };
                let txn = Txn { compare, success: Operation { put } };
                self.call::<Compared>("http://etcd/etcdserverpb.KV/Txn", txn).await?.succeeded
            }
        };
        if succeeded { Ok(()) } else { Err(io::Error::other("a key is missing, or a lock is taken")) }
    }

    async fn call<R: Message + Default>(&self, url: &'static str, message: impl Message) -> io::Result<R> {
        let mut body = vec![0];
        body.extend((message.encoded_len() as u32).to_be_bytes());
        message.encode(&mut body)?;
        let head = http::Request::post(url).header("content-type", "application/grpc").header("te", "trailers");
        let head = head.body(()).map_err(io::Error::other)?;
        let (reply, status) = self.exchange(head, body.into()).await.map_err(io::Error::other)?;
        match reply.get(PREFIX_BYTES..) {
            Some(reply) if status.get("grpc-status").is_some_and(|code| code == "0") => Ok(R::decode(reply)?),
            _ => Err(io::Error::other(format!("unexpected reply: {status:?}"))),
        }
    }

    /// Returns the body of the reply, and the headers with its status.
    async fn exchange(&self, head: http::Request<()>, body: Bytes) -> Result<(Vec<u8>, http::HeaderMap), h2::Error> {
        let (response, mut stream) = self.0.clone().ready().await?.send_request(head, false)?;
        stream.send_data(body, true)?;
        let (head, mut body) = response.await?.into_parts();
        let mut reply = Vec::new();
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            reply.extend_from_slice(&data);
        }
        Ok((reply, body.trailers().await?.unwrap_or(head.headers)))
    }
}

#[derive(Message)]
struct Put {
    #[prost(string, tag = 1)]
    key: String,
    #[prost(string, tag = 2)]
    value: String,
    #[prost(int64, tag = 3)]
    lease: i64,
}

#[derive(Message)]
struct Range {
    #[prost(string, tag = 1)]
    key: String,
    #[prost(bool, tag = 7)]
    serializable: bool,
}

#[derive(Message)]
struct Found {
    #[prost(int64, tag = 4)]
    count: i64,
}

#[derive(Message)]
struct Txn {
    #[prost(message, required, tag = 1)]
    compare: Compare,
    #[prost(message, required, tag = 2)]
    success: Operation,
}

#[derive(Message)]
struct Compare {
    #[prost(int32, tag = 2)]
    target: i32,
    #[prost(string, tag = 3)]
    key: String,
    #[prost(int64, required, tag = 5)]
    create_revision: i64,
}

#[derive(Message)]
struct Operation {
    #[prost(message, required, tag = 2)]
    put: Put,
}

#[derive(Message)]
struct Compared {
    #[prost(bool, tag = 2)]
    succeeded: bool,
}

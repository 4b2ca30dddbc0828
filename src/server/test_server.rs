//! Test helpers that serve the API on a real socket. The test client sends exactly the given bytes.

use std::net::SocketAddr;
use std::time::Duration;

use folkmoot_node::Node;
use folkmoot_node::store::StoreKind;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::http::permits::RequestLimits;
use super::http::serve::{Options, serve_within};

pub(super) struct Server {
    pub node: Node,
    pub address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<std::io::Result<()>>,
}

/// This timeout turns a hang into a test failure. It is longer than any expected wait.
const PATIENCE: Duration = Duration::from_secs(20);

/// A clock that contains write 7 of an unknown replica.
pub(super) const FOREIGN_CLOCK: &str = "AQkJCQkJBw";

/// Starts a node that keeps everything in memory.
pub(super) async fn node(chaos: bool) -> Node {
    Node::builder().name("api").store(StoreKind::Memory).chaos(chaos).start().await.unwrap()
}

impl Server {
    pub async fn start() -> Self {
        Self::within(RequestLimits::of_this_process()).await
    }

    pub async fn within(pools: RequestLimits) -> Self {
        Self::of(node(false).await, Options::default(), pools).await
    }

    /// A server that needs a token for every request. It allows six watches.
    pub async fn with_tokens() -> Self {
        let options = Options { loopback_needs_token: true, ..Options::default() };
        Self::of(node(false).await, options, RequestLimits::of(32)).await
    }

    pub async fn with_options(options: Options) -> Self {
        Self::of(node(false).await, options, RequestLimits::of_this_process()).await
    }

    pub async fn with_chaos() -> Self {
        Self::of(node(true).await, Options::default(), RequestLimits::of_this_process()).await
    }

    /// A server whose node cannot reach its cluster, because nothing listens at the address.
    pub async fn without_data() -> Self {
        let builder = Node::builder().name("api").join("/ip4/127.0.0.1/tcp/1").join_wait(Duration::ZERO);
        Self::of(builder.start().await.unwrap(), Options::default(), RequestLimits::of_this_process()).await
    }

    async fn of(node: Node, options: Options, pools: RequestLimits) -> Self {
        // Where the user of a connection cannot be found, each request would need the secret of the port.
        let options = Options { trusts_all_users: !folkmoot_system::users::can_be_found(), ..options };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let shutdown = async { drop(stopped.await) };
        let task = tokio::spawn(serve_within(node.clone(), listener.into(), options, pools, shutdown));
        Self { node, address, stop: Some(stop), task }
    }

    /// Stops the API, and waits until it has stopped.
    pub async fn stop(mut self) {
        drop(self.stop.take());
        tokio::time::timeout(PATIENCE, self.task).await.unwrap().unwrap().unwrap();
    }

    /// Sends a request with a JSON body.
    pub async fn json(&self, method: &str, path: &str, body: Value) -> Answer {
        self.ask(method, path, &[("content-type", "application/json")], body.to_string().as_bytes()).await
    }

    pub async fn get(&self, path: &str) -> Answer {
        self.ask("GET", path, &[], b"").await
    }

    pub async fn ask(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
        ask(self.address, method, path, headers, body).await
    }

    pub async fn send(&self, bytes: &[u8]) -> Option<Answer> {
        send(self.address, bytes).await
    }

    /// Connects and sends `head`, which is the request line and the headers. Does not read the answer.
    pub async fn begin(&self, head: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(head.replace("HOST", &self.address.to_string()).as_bytes()).await.unwrap();
        stream
    }

    /// Opens a stream of server-sent events.
    pub async fn events(&self, path: &str, headers: &str) -> Events {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let head = format!("GET {path} HTTP/1.1\r\nhost: {}\r\n{headers}\r\n", self.address);
        stream.write_all(head.as_bytes()).await.unwrap();
        Events { stream, text: String::new() }
    }
}

pub(super) async fn ask(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Answer {
    let mut bytes = format!("{method} {path} HTTP/1.1\r\n").into_bytes();
    if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
        bytes.extend(format!("host: {address}\r\n").bytes());
    }
    for (name, value) in headers {
        bytes.extend(format!("{name}: {value}\r\n").bytes());
    }
    bytes.extend(format!("content-length: {}\r\nconnection: close\r\n\r\n", body.len()).bytes());
    bytes.extend(body);
    send(address, &bytes).await.expect("an answer")
}

/// Sends `bytes`, and reads the whole answer. Returns `None` if the answer is not HTTP.
async fn send(address: SocketAddr, bytes: &[u8]) -> Option<Answer> {
    let mut received = Vec::new();
    let exchange = async {
        let (mut reading, mut writing) = TcpStream::connect(address).await.unwrap().into_split();
        // The server may answer and close the connection before it has read everything. That is not an error.
        let sending = async {
            let _ = writing.write_all(bytes).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = sending => {}
            _ = reading.read_to_end(&mut received) => {}
        }
    };
    tokio::time::timeout(PATIENCE, exchange).await.expect("the server answers and closes");
    Answer::parse(&received)
}

#[derive(Debug)]
pub(super) struct Answer {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Answer {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
        let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
        let mut lines = head.split("\r\n");
        let status = lines.next()?.split(' ').nth(1)?.parse().ok()?;
        let headers =
            lines.filter_map(|line| line.split_once(": ")).map(|(n, v)| (n.to_owned(), v.to_owned())).collect();
        Some(Self { status, headers, body: bytes[end + 4..].to_vec() })
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(n, _)| n == name).map_or("", |(_, value)| value)
    }

    pub fn value(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&self.body)))
    }

    /// Asserts that the answer is a well-formed problem of this kind. Returns its `detail`.
    #[track_caller]
    pub fn problem(&self, kind: &str) -> String {
        assert!(self.headers.iter().any(|(name, _)| name == "folkmoot-clock"), "{:?}", self.headers);
        self.early_problem(kind)
    }

    /// Like [`Self::problem`], for a request that could not be parsed. Its answer has no clock.
    #[track_caller]
    pub fn early_problem(&self, kind: &str) -> String {
        let body = self.value();
        assert_eq!(body["type"], format!("urn:folkmoot:problem:{kind}"), "{body}");
        assert_eq!(body["status"], self.status, "{body}");
        assert_eq!(self.header("content-type"), "application/problem+json");
        assert!(body["title"].is_string() && body["instance"].is_string(), "{body}");
        body["detail"].as_str().unwrap().to_owned()
    }
}

pub(super) struct Events {
    stream: TcpStream,
    text: String,
}

/// `(event, id, data)`.
pub(super) type SentEvent = (String, String, Value);

impl Events {
    /// Returns the next event, or `None` if the stream has ended.
    pub async fn next(&mut self) -> Option<SentEvent> {
        tokio::time::timeout(PATIENCE, self.read()).await.expect("an event, or the end")
    }

    async fn read(&mut self) -> Option<SentEvent> {
        loop {
            if let Some(event) = self.take() {
                return Some(event);
            }
            let mut bytes = [0; 4096];
            let len = self.stream.read(&mut bytes).await.ok().filter(|len| *len > 0)?;
            self.text.push_str(&String::from_utf8_lossy(&bytes[..len]));
        }
    }

    /// Removes the next complete event from the received text. Skips the HTTP chunk headers between events.
    fn take(&mut self) -> Option<SentEvent> {
        let start = self.text.find("event: ")?;
        let end = start + self.text[start..].find("\n\n")?;
        let event = self.text[start..end].to_owned();
        self.text.drain(..end);
        let line = |name: &str| {
            let line = event.lines().find_map(|line| line.strip_prefix(name));
            line.unwrap_or("").to_owned()
        };
        Some((line("event: "), line("id: "), serde_json::from_str(&line("data: ")).unwrap()))
    }
}

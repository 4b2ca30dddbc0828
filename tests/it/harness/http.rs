//! A client of one node's API. It returns the status, the headers and the body.

use std::io::Write;
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use reqwest::header::HeaderMap;
use reqwest::{Method, Response};
use serde_json::{Value, json};

use super::wait::{LIMIT, eventually, until};

/// Longer than the 10 s that a write with `replicas:N` may take.
pub const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone)]
pub struct Http {
    pub base: String,
    client: reqwest::Client,
}

/// An answer with any status.
#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

/// A request whose answer nobody reads.
pub struct Pending(TcpStream);

impl Pending {
    /// Closing the socket would not be enough. While another test starts a process, that child has a copy of it.
    pub fn disconnect(self) {
        self.0.shutdown(Shutdown::Both).unwrap();
    }
}

impl Http {
    pub fn new(base: &str) -> Self {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).timeout(TIMEOUT).build().unwrap();
        Self { base: base.to_owned(), client }
    }

    /// Returns an error if there was no complete answer. Then the outcome of a write is unknown.
    pub async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<reqwest::Body>,
    ) -> Result<Reply, reqwest::Error> {
        let request = self.request(Method::from_bytes(method.as_bytes()).unwrap(), path, headers);
        let response = request.body(body).send().await?;
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        Ok(Reply { status, headers, body: response.bytes().await?.to_vec() })
    }

    /// Like `send`, but an answer must come.
    pub async fn ask(&self, method: &str, path: &str, headers: &[(&str, &str)], body: Value) -> Reply {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let typed = headers.iter().any(|(name, _)| *name == "content-type");
        let mut headers = headers.to_vec();
        if !body.is_empty() && !typed {
            headers.push(("content-type", "application/json"));
        }
        match self.send(method, path, &headers, body).await {
            Ok(reply) => reply,
            Err(error) => panic!("{method} {}{path}: {error:?}", self.base),
        }
    }

    /// Like `ask`, for a request that needs a quorum. Repeats it after a 503, because on a busy host a link can flap.
    pub async fn ask_voters(&self, method: &str, path: &str, body: Value) -> Reply {
        until(path, 3 * LIMIT, async || {
            let reply = self.ask(method, path, &[], body.clone()).await;
            if reply.status == 503 { Err(String::from_utf8_lossy(&reply.body).into_owned()) } else { Ok(reply) }
        })
        .await
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.ask("GET", path, &[], Value::Null).await
    }

    /// Repeats the request until the answer is good. A document that has not arrived yet is no error.
    pub async fn shows(&self, path: &str, good: impl Fn(&Value) -> bool) {
        let found = async || Some(self.get(path).await).filter(|reply| reply.status != 404).map(|reply| reply.ok());
        eventually(path, found, |body| body.as_ref().is_some_and(&good)).await;
    }

    pub async fn post(&self, path: &str, body: Value) -> Reply {
        self.ask("POST", path, &[], body).await
    }

    pub async fn put(&self, document: &str, fields: Value) -> Reply {
        self.ask("PUT", &format!("/v1/docs/{document}"), &[], fields).await
    }

    /// Applies operations to a document. It is created if it is missing.
    pub async fn ops(&self, document: &str, ops: Value) -> Reply {
        let media = [("content-type", "application/vnd.folkmoot.ops+json")];
        self.ask("PATCH", &format!("/v1/docs/{document}?upsert=true"), &media, ops).await
    }

    pub async fn incr(&self, document: &str, field: &str, by: i64) -> Reply {
        self.ops(document, json!([{ "field": field, "incr": by }])).await
    }

    pub async fn delete(&self, document: &str) -> Reply {
        self.ask("DELETE", &format!("/v1/docs/{document}"), &[], Value::Null).await
    }

    /// The fields of a document, which must exist.
    pub async fn fields(&self, document: &str) -> Value {
        self.document(document).await["fields"].take()
    }

    /// Leaves out the authors of siblings, which each node learns from its own history.
    pub async fn document(&self, document: &str) -> Value {
        let mut document = self.get(&format!("/v1/docs/{document}")).await.ok();
        let by_field = document["siblings"].as_object_mut().into_iter().flat_map(|it| it.values_mut());
        for sibling in by_field.filter_map(Value::as_array_mut).flatten() {
            sibling.as_object_mut().unwrap().remove("author");
        }
        document
    }

    /// The id and fields of every document of a collection.
    pub async fn list(&self, collection: &str) -> Vec<(String, Value)> {
        let mut documents = Vec::new();
        let mut after = String::new();
        loop {
            let page = self.get(&format!("/v1/docs/{collection}?limit=1000{after}")).await.ok();
            for item in page["items"].as_array().unwrap() {
                documents.push((item["id"].as_str().unwrap().to_owned(), item["fields"].clone()));
            }
            match page["next"].as_str() {
                Some(next) => after = format!("&after={next}"),
                None => return documents,
            }
        }
    }

    /// Lets a heartbeat count for an hour instead of 15 s, so that no worker becomes silent during a test.
    pub async fn keep_workers_alive(&self) {
        let schema = json!({ "fields": { "heartbeat": { "type": "lww", "ttl_ms": 3_600_000 } } });
        self.ask("PUT", "/v1/schemas/workers", &[], schema).await.ok();
    }

    pub async fn cluster(&self) -> Value {
        self.get("/v1/cluster").await.ok()
    }

    /// The sum of a metric over its labels. `name` as Prometheus shows it, with `_total` for a counter.
    pub async fn metric(&self, name: &str) -> f64 {
        self.metric_where(name, "").await
    }

    /// The sum over the series whose labels contain `label`.
    pub async fn metric_where(&self, name: &str, label: &str) -> f64 {
        let text = String::from_utf8(self.get("/metrics").await.body).unwrap();
        let of_name =
            |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ') || rest.starts_with('{'));
        let series: Vec<&str> = text.lines().filter(of_name).collect();
        assert!(!series.is_empty() || !label.is_empty(), "no metric {name} in\n{text}");
        let values = series.iter().filter(|line| line.contains(label));
        values.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }

    /// Opens an event stream.
    pub async fn open(&self, path: &str, headers: &[(&str, &str)]) -> Response {
        self.request(Method::GET, path, headers).timeout(Duration::from_secs(60)).send().await.unwrap()
    }

    /// Sends a `POST` on a connection of its own.
    pub fn begin(&self, path: &str, body: Value) -> Pending {
        let host = self.base.trim_start_matches("http://");
        let body = body.to_string();
        let mut head = format!("host: {host}\r\naccept: application/json, text/event-stream\r\n");
        head += &format!("content-type: application/json\r\ncontent-length: {}\r\n", body.len());
        if let Some(secret) = folkmoot_system::private::secret_of(&self.base) {
            head += &format!("authorization: Bearer {secret}\r\n");
        }
        let mut stream = TcpStream::connect(host).unwrap();
        stream.write_all(format!("POST {path} HTTP/1.1\r\n{head}\r\n{body}").as_bytes()).unwrap();
        Pending(stream)
    }

    /// On macOS, a request without a token has the secret of the port, as that of any client.
    fn request(&self, method: Method, path: &str, headers: &[(&str, &str)]) -> reqwest::RequestBuilder {
        let mut request = self.client.request(method, self.url(path));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let has_token = headers.iter().any(|(name, _)| ["authorization", "cookie"].contains(name));
        match folkmoot_system::private::secret_of(&self.base) {
            Some(secret) if !has_token => request.bearer_auth(secret),
            _ => request,
        }
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.base)
    }
}

impl Reply {
    pub fn json(&self) -> Value {
        let text = String::from_utf8_lossy(&self.body);
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("no JSON ({error}): {} {text}", self.status))
    }

    /// Checks that the request succeeded. Returns the body.
    pub fn ok(&self) -> Value {
        assert!((200..300).contains(&self.status), "{} {}", self.status, String::from_utf8_lossy(&self.body));
        self.json()
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_else(|| panic!("no {name} header"))
    }

    /// Checks that the request was refused with this status and kind. Returns the detail.
    pub fn refused(&self, status: u16, kind: &str) -> String {
        assert_eq!(self.header("content-type"), "application/problem+json", "{self:?}");
        let problem = self.json();
        assert_eq!(self.status, status, "{problem}");
        assert_eq!(problem["type"], format!("urn:folkmoot:problem:{kind}"), "{problem}");
        assert_eq!(problem["status"], status, "{problem}");
        problem["detail"].as_str().unwrap().to_owned()
    }
}

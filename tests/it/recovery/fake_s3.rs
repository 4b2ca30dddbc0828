//! An S3 bucket in memory, named `backups`, for tests that need a service with flaws. It checks no signature.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::DefaultBodyLimit;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde_json::Value;

use crate::harness::{Launch, run_with_input};

pub const PLACE: &str = "s3://backups";
/// Far fewer than in S3, so that tests see several pages.
const KEYS_PER_PAGE: usize = 10;

/// The variables that lead a node or a command to the service at `url`.
pub fn variables(url: &str) -> [(&'static str, &str); 5] {
    [
        ("AWS_ENDPOINT_URL", url),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "folkmoot"),
        ("AWS_SECRET_ACCESS_KEY", "folkmoot"),
        ("NO_PROXY", "127.0.0.1"),
    ]
}

pub fn with_service(launch: Launch, url: &str) -> Launch {
    Launch { variables: variables(url).map(|(name, value)| (name, value.into())).into(), ..launch }
}

/// The number of documents that a restore would bring back. `None` if it fails.
pub async fn saved_documents(url: &str, limit: Duration) -> Option<u64> {
    let verified = run_with_input(&["checkpoint", "verify", PLACE, "--json"], &variables(url), "", limit).await;
    serde_json::from_str::<Value>(&verified.stdout).ok()?["documents"].as_u64()
}

/// Starts a service. `answer` can refuse or delay a request before it asks [`Bucket::answer`].
pub async fn serve<F>(answer: impl Fn(S3Request) -> F + Send + Sync + 'static) -> SocketAddr
where
    F: Future<Output = Response> + Send + 'static,
{
    let answer = Arc::new(answer);
    let handler = move |method: Method, uri: Uri, headers: HeaderMap, body: Bytes| {
        answer(S3Request::new(method, &uri, headers, body))
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let routes = axum::Router::new().fallback(handler).layer(DefaultBodyLimit::disable());
    tokio::spawn(async move { axum::serve(listener, routes).await });
    address
}

pub struct S3Request {
    pub method: Method,
    pub key: String,
    pub query: BTreeMap<String, String>,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl S3Request {
    fn new(method: Method, uri: &Uri, headers: HeaderMap, body: Bytes) -> Self {
        let url = reqwest::Url::parse(&format!("http://127.0.0.1{uri}")).unwrap();
        let key = url.path().trim_start_matches("/backups").trim_start_matches('/').to_owned();
        Self { method, key, query: url.query_pairs().into_owned().collect(), headers, body }
    }

    /// True for a file or a part, but not for a copy.
    pub fn is_upload(&self) -> bool {
        self.method == Method::PUT && self.header("x-amz-copy-source").is_none()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn parameter(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }
}

pub fn refusal(status: u16, code: &str, message: &str) -> Response {
    let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    (StatusCode::from_u16(status).unwrap(), body).into_response()
}

#[derive(Clone, Default)]
pub struct Bucket(Arc<Mutex<Content>>);

#[derive(Default)]
struct Content {
    files: BTreeMap<String, Bytes>,
    parts: BTreeMap<String, BTreeMap<u32, Bytes>>,
}

impl Bucket {
    pub fn put(&self, key: &str) {
        self.0.lock().unwrap().files.insert(key.to_owned(), Bytes::new());
    }

    pub fn keys(&self) -> Vec<String> {
        self.0.lock().unwrap().files.keys().cloned().collect()
    }

    /// Like Google's service, it has no bulk delete, and reports the deletion of a missing file.
    pub fn answer(&self, request: &S3Request) -> Response {
        let Content { files, parts } = &mut *self.0.lock().unwrap();
        let key = request.key.clone();
        let has = |name: &str| request.query.contains_key(name);
        let missing = refusal(404, "NoSuchKey", "");
        let stored = [("etag", "\"1\"")].into_response();
        match request.method.as_str() {
            "GET" if has("list-type") => list(files, request).into_response(),
            "GET" | "HEAD" => files.get(&key).map_or(missing, |file| read(file, request)),
            "PUT" if has("partNumber") => {
                let number = request.parameter("partNumber").parse().unwrap();
                parts.entry(key).or_default().insert(number, request.body.clone());
                stored
            }
            "PUT" => {
                let content = match request.header("x-amz-copy-source") {
                    Some(source) => files.get(source.trim_start_matches("backups/")).cloned(),
                    None => Some(request.body.clone()),
                };
                let Some(content) = content else { return missing };
                files.insert(key, content);
                stored
            }
            "POST" if has("uploads") => "<Result><UploadId>1</UploadId></Result>".into_response(),
            "POST" if has("uploadId") => {
                let Some(parts) = parts.remove(&key) else { return refusal(404, "NoSuchUpload", "") };
                files.insert(key, Vec::from_iter(parts.into_values()).concat().into());
                "<Result><ETag>1</ETag></Result>".into_response()
            }
            "DELETE" if has("uploadId") => {
                parts.remove(&key);
                StatusCode::NO_CONTENT.into_response()
            }
            "DELETE" => files.remove(&key).map_or(missing, |_| StatusCode::NO_CONTENT.into_response()),
            _ => refusal(501, "NotImplemented", ""),
        }
    }
}

fn read(file: &Bytes, request: &S3Request) -> Response {
    let Some((first, last)) = request.header("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'))
    else {
        return file.clone().into_response();
    };
    let first: usize = first.parse().unwrap();
    let end = file.len().min(last.parse::<usize>().unwrap() + 1);
    if first >= end {
        return refusal(416, "InvalidRange", "");
    }
    let range = format!("bytes {first}-{}/{}", end - 1, file.len());
    let headers = [("content-range", range), ("etag", format!("\"{}\"", file.len()))];
    (StatusCode::PARTIAL_CONTENT, headers, file.slice(first..end)).into_response()
}

fn list(files: &BTreeMap<String, Bytes>, request: &S3Request) -> String {
    let prefix = request.parameter("prefix");
    let after = request.parameter("continuation-token").max(request.parameter("start-after"));
    let is_flat = request.parameter("delimiter").is_empty();
    let is_listed = |key: &str| key > after && key.strip_prefix(prefix).is_some_and(|it| is_flat || !it.contains('/'));
    let page = Vec::from_iter(files.iter().filter(|(key, _)| is_listed(key)).take(KEYS_PER_PAGE));
    let mut text = String::new();
    for (key, file) in &page {
        let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        text += &format!("<Contents><Key>{key}</Key><Size>{}</Size>{time}</Contents>", file.len());
    }
    if let Some((last, _)) = page.get(KEYS_PER_PAGE - 1) {
        text += &format!("<NextContinuationToken>{last}</NextContinuationToken>");
    }
    format!("<ListBucketResult>{text}</ListBucketResult>")
}

//! Connects to one of the addresses of a client, and adds the token to each request.

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use flate2::read::GzDecoder;
use folkmoot_contract::ClientString;
use reqwest::header::{AUTHORIZATION, CONTENT_ENCODING, HeaderValue};
use reqwest::{Method, RequestBuilder, Response};

use super::error::Error;
use super::http::STREAM_SILENCE_MAX;
use super::owners::Foreign;
use super::pools::{PoolSettings, Pools};
use super::target::{Endpoint, Target};
use super::trust::{self, Trust};

/// The time limit for a connection to one address. It includes the TLS handshake.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum size of an answer. A page of 1,000 documents is much smaller.
const ANSWER_BYTES_MAX: usize = 256 << 20;

#[derive(Debug, Clone)]
pub(super) struct Connection {
    pools: Arc<Pools>,
    /// There is at least one endpoint.
    endpoints: Arc<[Endpoint]>,
    /// It is marked as sensitive, so `Debug` does not show it.
    authorization: Option<HeaderValue>,
}

impl Connection {
    pub(super) fn new(target: &Target, owners: Option<Vec<u32>>) -> Result<Self, Error> {
        let endpoints = target.addresses.iter().map(|api| Endpoint::parse(api)).collect::<Result<Arc<[_]>, _>>()?;
        let socket = match &*endpoints {
            [Endpoint { socket: Some(path), .. }] => Some(path.clone()),
            all if !all.is_empty() && all.iter().all(|endpoint| endpoint.socket.is_none()) => None,
            _ => return Err(Error::Address("a client needs one Unix socket, or at least one URL".to_owned())),
        };
        let trust = endpoints.iter().any(Endpoint::uses_tls).then_some(&target.trust);
        let built = Pools::new(PoolSettings { socket, tls: trust::tls_config(trust)?, owners });
        let advice = if matches!(trust, Some(Trust::System)) { ". Use a client string, or --ca-file" } else { "" };
        let pools = Arc::new(built.map_err(|error| Error::Setup(chain(&error) + advice))?);
        let connection = Self { pools, endpoints, authorization: None };
        target.token.iter().try_fold(connection, |connection, token| connection.with_token(token))
    }

    pub(super) fn with_token(self, token: &str) -> Result<Self, Error> {
        if let Some(Endpoint { api, .. }) = self.endpoints.iter().find(|at| !at.uses_tls() && !at.is_local()) {
            return Err(Error::Address(format!(
                "{api} is not encrypted, so others could read the token; use https://"
            )));
        }
        let header = HeaderValue::try_from(format!("Bearer {token}")).ok().filter(|_| ClientString::is_token(token));
        let malformed = "the token is malformed: a token starts with `fmt1_`, and has at most 128 characters";
        let mut header = header.ok_or_else(|| Error::Address(malformed.to_owned()))?;
        header.set_sensitive(true);
        Ok(Self { authorization: Some(header), ..self })
    }

    pub(super) fn api(&self, node: usize) -> &str {
        &self.endpoints[node].api
    }

    /// False if the node is on this host. Compression would then only cost time.
    pub(super) fn is_remote(&self, node: usize) -> bool {
        !self.endpoints[node].is_local()
    }

    /// Starts a request. `path` starts with a slash. Pass the request to [`Connection::send`].
    pub(super) fn request(&self, node: usize, method: Method, path: &str) -> RequestBuilder {
        let request =
            self.pools.request(method, format!("{}{path}", self.endpoints[node].url.as_str().trim_end_matches('/')));
        // Without this header, a node of version 0.5 creates documents that do not belong in their reserved collection.
        let request = request.header("folkmoot-strict", "1");
        self.authorization.iter().fold(request, |request, header| request.header(AUTHORIZATION, header.clone()))
    }

    /// The timeout of the request ends with the head of its answer, because the body may be on a slow link.
    pub(super) async fn send(&self, node: usize, request: RequestBuilder) -> Result<Response, Error> {
        let api = self.api(node);
        let mut request = request.build().map_err(|error| failure(api, &error))?;
        if self.authorization.is_none()
            && let Some(secret) = folkmoot_system::private::secret_of(api)
            && let Ok(mut header) = HeaderValue::try_from(format!("Bearer {secret}"))
        {
            header.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, header);
        }
        let limit = request.timeout_mut().take().unwrap_or(Duration::MAX);
        let pool = self.pools.current().map_err(|error| Error::Setup(chain(&error)))?;
        unless_silent(api, limit, pool.execute(request)).await
    }
}

/// Waits up to `limit` for the next part of an answer from `api`.
pub(super) async fn unless_silent<T>(
    api: &str,
    limit: Duration,
    next: impl Future<Output = reqwest::Result<T>>,
) -> Result<T, Error> {
    let Ok(next) = tokio::time::timeout(limit, next).await else {
        let cause = format!("the node sent nothing for {} s", limit.as_secs());
        return Err(Error::NoAnswer { api: api.to_owned(), cause, is_write: false });
    };
    next.map_err(|error| failure(api, &error))
}

/// Reads the whole body of an answer from `api`.
pub(super) async fn read_body(api: &str, mut response: Response) -> Result<Vec<u8>, Error> {
    let mut body = Vec::new();
    while let Some(chunk) = unless_silent(api, STREAM_SILENCE_MAX, response.chunk()).await? {
        if body.len() + chunk.len() > ANSWER_BYTES_MAX {
            return Err(too_large(api, ANSWER_BYTES_MAX));
        }
        body.extend_from_slice(&chunk);
    }
    let is_packed = !body.is_empty() && response.headers().get(CONTENT_ENCODING).is_some_and(|name| name == "gzip");
    if is_packed { gunzip(api, &body, ANSWER_BYTES_MAX) } else { Ok(body) }
}

pub(super) fn gunzip(api: &str, packed: &[u8], bytes_max: usize) -> Result<Vec<u8>, Error> {
    let mut text = Vec::new();
    let read = GzDecoder::new(packed).take(bytes_max as u64 + 1).read_to_end(&mut text);
    read.map_err(|error| Error::Answer { api: api.to_owned(), cause: error.to_string() })?;
    if text.len() > bytes_max { Err(too_large(api, bytes_max)) } else { Ok(text) }
}

fn too_large(api: &str, bytes_max: usize) -> Error {
    Error::TooLarge(format!("the answer of {api} is over {} MiB", bytes_max >> 20))
}

/// One error for all addresses. Prefers a node's refusal or a bad certificate, which say more than a failed connection.
pub(super) fn summary(failures: Vec<Error>) -> Error {
    let mut apis = Vec::new();
    let mut causes = Vec::new();
    for failure in failures {
        let Error::Unreachable { api, cause } = failure else { return failure };
        apis.push(api);
        causes.push(cause);
    }
    causes.dedup();
    Error::Unreachable { api: apis.join(", "), cause: causes.join("; ") }
}

/// The error for a request to `api` that got no complete answer.
pub(super) fn failure(api: &str, error: &reqwest::Error) -> Error {
    let api = api.to_owned();
    if !error.is_connect() && !error.is_builder() {
        return Error::NoAnswer { api, cause: chain(error), is_write: false };
    }
    if let Some(foreign) = causes(error).find_map(|cause| cause.downcast_ref::<Foreign>()) {
        return Error::Untrusted { api, cause: foreign.to_string() };
    }
    match trust::tls_error(error) {
        Some(rustls::Error::InvalidCertificate(error)) => Error::Untrusted { api, cause: trust::explain(error) },
        Some(rustls::Error::InvalidMessage(_)) => {
            Error::Unreachable { api, cause: "this port does not speak TLS; it may be the port for peers".to_owned() }
        }
        // Show only the innermost cause, from the operating system. The message already says that the connection
        // failed.
        _ => Error::Unreachable { api, cause: causes(error).last().map(ToString::to_string).unwrap_or_default() },
    }
}

/// An error and its causes, the outermost first.
fn causes<'e>(
    error: &'e (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'e (dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error), |error| error.source())
}

/// Formats an error with all its causes, because the outermost error rarely explains the problem.
fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let add = |text: String, cause: String| if text.contains(&cause) { text } else { format!("{text}: {cause}") };
    causes(error).map(ToString::to_string).reduce(add).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Router;
    use axum::extract::Request;
    use axum::http::StatusCode;
    use serde_json::json;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::Client;
    use crate::http::tests::serve;

    const TOKEN: &str = "fmt1_ci_s3cret";
    const CLOSED: &str = "http://127.0.0.1:1";

    fn client(addresses: &[&str]) -> Result<Client, Error> {
        let addresses = addresses.iter().map(|address| address.to_string()).collect();
        Client::new(&ClientString { addresses, token: TOKEN.to_owned(), ca: Some([0; 32]) }.encode())
    }

    /// A server that answers with the URL and the token of the request. Also returns its count of requests.
    async fn echo() -> (String, Arc<AtomicUsize>) {
        let count = Arc::new(AtomicUsize::new(0));
        let counted = count.clone();
        let echo = move |request: Request| async move {
            counted.fetch_add(1, Ordering::Relaxed);
            format!("{} {}", request.uri(), request.headers()[AUTHORIZATION].to_str().unwrap())
        };
        (serve(Router::new().fallback(echo)).await.api().to_owned(), count)
    }

    #[tokio::test]
    async fn requests_and_downloads_go_to_the_first_address_that_connects_and_carry_the_token() {
        let (api, _) = echo().await;
        let client = client(&[CLOSED, &api]).unwrap();
        let answer = client.post("/a%2Fb?c=%25", json!({})).await.unwrap();
        assert_eq!(String::from_utf8(answer.body).unwrap(), format!("/a%2Fb?c=%25 Bearer {TOKEN}"));
        assert_eq!(client.api(), api);
        let mut file = Vec::new();
        let collect = |piece: &[u8]| {
            file.extend_from_slice(piece);
            Ok::<_, Error>(())
        };
        client.download("/w", collect).await.unwrap();
        assert!(file.ends_with(TOKEN.as_bytes()));
        assert!(!format!("{client:?}").contains("s3cret"));
    }

    #[tokio::test]
    async fn each_address_keeps_its_own_path() {
        let (api, _) = echo().await;
        let answer = client(&[&format!("{CLOSED}/ash"), &format!("{api}/fm/oak/")]).unwrap().get("/v1/x").await;
        assert!(answer.unwrap().body.starts_with(b"/fm/oak/v1/x "));
    }

    #[tokio::test]
    async fn a_request_that_was_sent_does_not_go_to_the_next_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let cutting = listener.local_addr().unwrap().to_string();
        let (api, count) = echo().await;
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read_u8().await;
            }
        });
        let error = client(&[&cutting, &api]).unwrap().post("/", json!({})).await.unwrap_err();
        assert!(error.is_unknown() && error.to_string().contains(&cutting), "{error}");
        assert_eq!(count.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn only_a_node_that_is_not_ready_is_skipped_after_it_has_answered() {
        let refusing = async |kind: &str| {
            let problem = json!({ "type": format!("urn:folkmoot:problem:{kind}"), "detail": kind }).to_string();
            let refuse = move || async move { (StatusCode::SERVICE_UNAVAILABLE, problem) };
            serve(Router::new().fallback(refuse)).await.api().to_owned()
        };
        let not_ready = refusing("not-ready").await;
        let behind = refusing("behind").await;
        let (api, count) = echo().await;
        let post = async |addresses: &[&str]| client(addresses).unwrap().post("/", json!({})).await;
        assert_eq!(post(&[&behind, &api]).await.unwrap_err().to_string(), "behind");
        assert_eq!(post(&[CLOSED, &not_ready]).await.unwrap_err().to_string(), "not-ready");
        post(&[&not_ready, &api]).await.unwrap();
        assert_eq!(count.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn the_error_names_every_address_that_failed() {
        let plain = echo().await.0.replace("http:", "https:");
        let error = client(&[CLOSED, &plain]).unwrap().get("/").await.unwrap_err();
        let text = error.to_string();
        assert!(error.may_retry() && text.contains(CLOSED) && text.contains(&plain), "{text}");
        assert!(text.contains("does not speak TLS"), "{text}");
    }

    #[tokio::test]
    async fn a_request_that_acts_on_one_node_needs_one_address() {
        let target = Target { addresses: vec!["127.0.0.1:1".into(), "127.0.0.1:2".into()], ..Target::default() };
        let client = crate::Client::of(&target).unwrap();
        assert!(matches!(client.members().leave().await, Err(Error::Address(_))));
        assert!(matches!(client.members().recover_voters(1).await, Err(Error::Address(_))));
    }

    #[test]
    fn a_token_never_leaves_the_host_unencrypted() {
        for api in ["http://10.0.0.5:7117", "http://db:7117", "http://localhost.example.com", "http://[fd00::1]:1"] {
            assert!(client(&[CLOSED, api]).unwrap_err().to_string().contains("not encrypted"), "{api}");
            assert!(Client::new(api).unwrap().with_token(TOKEN).is_err(), "{api}");
        }
        for api in ["https://10.0.0.5:7117", "http://localhost:7117", "http://[::1]:7117", "unix:/a.sock"] {
            assert!(client(&[api]).is_ok(), "{api}");
        }
        let error = Client::new(CLOSED).unwrap().with_token("s3cret\n").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("s3cret"));
    }
}

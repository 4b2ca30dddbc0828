//! The client of an OpenAI-compatible embeddings endpoint. It remembers whether the endpoint works, and how long to
//! pause after a failure.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use folkmoot_contract::ParseError;
use folkmoot_fleet::vector::{Embedding, UnitVector};
use reqwest::{Client, Url, redirect};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{Mutex, MutexGuard, OnceCell, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::runtime::retry::{Backoff, Blame, CONNECT_TIMEOUT, Failure, PAUSE_MAX, PAUSE_MIN, REQUEST_TIMEOUT};
use crate::runtime::trust::with_system_cas;

/// Only the start of a text is sent. Small models read 256 to 512 tokens, and some servers refuse longer texts.
const TEXT_BYTES_MAX: usize = 1_500;
/// The maximum number of texts in one request.
pub(crate) const BATCH_LEN: usize = 32;
/// 32 vectors of 8,192 numbers, at 32 bytes for each number.
const ANSWER_BYTES_MAX: usize = 8 << 20;
/// A request that can do without a vector waits this long for it.
const SHORT_WAIT: Duration = Duration::from_secs(2);
/// A text that every working endpoint accepts.
const PROBE: [&str; 1] = ["test"];

/// The service that turns texts into embedding vectors. It is written as the URL of an OpenAI-compatible API, `#`, and
/// the name of a model: `http://127.0.0.1:11434/v1#all-minilm`. A password in the URL is sent as the API key. Neither
/// the password nor the query is ever printed.
#[derive(Clone)]
pub struct EmbeddingsEndpoint {
    url: Url,
    model: String,
    key: Option<String>,
}

/// The reason why no embedding vector could be computed for a text. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EmbedError {
    /// The node has no endpoint.
    #[error("this node cannot turn a text into a vector: start it with --embeddings URL#MODEL, or give a vector")]
    NoEndpoint,
    /// The endpoint gave no valid answer.
    #[error("the embeddings endpoint failed: {0}. Check its server, and the setting `embeddings`")]
    Failed(String),
}

impl FromStr for EmbeddingsEndpoint {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        const FORM: &str =
            "write an HTTP or HTTPS URL, `#` and the name of the model, such as http://127.0.0.1:11434/v1#all-minilm";
        let error = || ParseError::new(FORM);
        let (url, model) =
            text.split_once('#').filter(|(_, model)| (1..=256).contains(&model.len())).ok_or_else(error)?;
        let mut url = Url::parse(url).ok().filter(|url| ["http", "https"].contains(&url.scheme())).ok_or_else(error)?;
        // The parser escapes the padding of a key in Base64.
        let key = url.password().map(|key| key.replace("%3D", "="));
        url.set_password(None).and_then(|()| url.set_username("")).map_err(|()| error())?;
        let path = match url.path().trim_end_matches('/') {
            "" => "/v1/embeddings".to_owned(),
            path => format!("{}/embeddings", path.trim_end_matches("/embeddings")),
        };
        url.set_path(&path);
        Ok(Self { url, model: model.to_owned(), key })
    }
}

impl fmt::Display for EmbeddingsEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Some services take their key in the query.
        let url = self.url.as_str().split('?').next().unwrap_or_default();
        write!(f, "{url}#{}", self.model)
    }
}

impl fmt::Debug for EmbeddingsEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Debug)]
pub(crate) struct Embedder {
    endpoint: EmbeddingsEndpoint,
    client: OnceCell<Client>,
    state: watch::Sender<EndpointState>,
    /// Held for each request in the background. See [`Embedder::next_turn`].
    turn: Mutex<()>,
}

#[derive(Debug, Default)]
struct EndpointState {
    /// Set while the endpoint fails.
    failure: Option<EmbedError>,
    backoff: Backoff,
    /// The time of the next attempt in the background.
    retry_at: Option<Instant>,
    /// The end of the last `Retry-After`. Not even a search sends a request before it.
    limited_until: Option<Instant>,
}

/// A request that gave no vectors.
#[derive(Debug)]
pub(crate) struct BatchError {
    pub error: EmbedError,
    /// True if the endpoint works, but not for one of these texts.
    pub is_about_texts: bool,
}

#[derive(Deserialize)]
struct EmbeddingsResponse {
    data: Vec<EmbeddingsItem>,
}

#[derive(Deserialize)]
struct EmbeddingsItem {
    #[serde(default)]
    index: usize,
    embedding: Vec<f32>,
}

impl Embedder {
    pub fn new(endpoint: EmbeddingsEndpoint) -> Self {
        Self { endpoint, client: OnceCell::new(), state: watch::Sender::default(), turn: Mutex::default() }
    }

    pub fn model(&self) -> &str {
        &self.endpoint.model
    }

    pub fn failure(&self) -> Option<EmbedError> {
        self.state.borrow().failure.clone()
    }

    /// Waits for the end of the pause after a failure. While the caller holds the turn, its own request tests the
    /// endpoint. A probe would hide an outage, because a trivial text passes a limit that real texts do not.
    pub async fn next_turn(&self) -> MutexGuard<'_, ()> {
        let turn = self.turn.lock().await;
        self.until_pause_ends().await;
        turn
    }

    /// Probes the endpoint at the start, and while it fails and nothing else is to be sent. Never returns.
    pub async fn monitor(&self) {
        let mut turn = Some(self.next_turn().await);
        loop {
            match turn {
                Some(_turn) => _ = self.embed_batch(&PROBE).await,
                None => sleep(PAUSE_MIN).await,
            }
            let _ = self.state.subscribe().wait_for(|state| state.failure.is_some()).await;
            self.until_pause_ends().await;
            turn = self.turn.try_lock().ok();
        }
    }

    /// Returns exactly one vector for each text. The caller must hold [the turn](Embedder::next_turn).
    pub async fn embed_batch(&self, texts: &[&str]) -> Result<Vec<Embedding>, BatchError> {
        self.attempt(texts, Instant::now() + REQUEST_TIMEOUT).await
    }

    /// For a search that needs the vector. It waits for a short `Retry-After`, and fails at once during a long one.
    pub async fn embed(&self, text: &str) -> Result<Embedding, EmbedError> {
        let limited_for = self.limited_for();
        if limited_for > PAUSE_MAX {
            return Err(EmbedError::Failed(format!("it wants no request for another {} s", limited_for.as_secs())));
        }
        sleep(limited_for).await;
        let outcome = self.attempt(&[text], Instant::now() + REQUEST_TIMEOUT - limited_for).await;
        Ok(outcome.map_err(|failure| failure.error)?.remove(0))
    }

    /// For callers that can do without the vector. They do not wait for an endpoint that has failed.
    pub async fn try_embed(&self, text: &str) -> Option<Embedding> {
        if text.trim().is_empty() || self.failure().is_some() || !self.limited_for().is_zero() {
            return None;
        }
        self.attempt(&[text], Instant::now() + SHORT_WAIT).await.ok()?.pop()
    }

    fn limited_for(&self) -> Duration {
        let until = self.state.borrow().limited_until;
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    async fn until_pause_ends(&self) {
        // A search can fail in the meantime, and make the pause longer.
        while let Some(end) = self.end_of_pause() {
            sleep_until(end).await;
        }
    }

    fn end_of_pause(&self) -> Option<Instant> {
        let state = self.state.borrow();
        state.retry_at.max(state.limited_until).filter(|end| *end > Instant::now())
    }

    async fn attempt(&self, texts: &[&str], deadline: Instant) -> Result<Vec<Embedding>, BatchError> {
        let failure = match self.request(texts, deadline).await {
            Ok(vectors) => {
                self.on_success();
                return Ok(vectors);
            }
            Err(failure) => failure,
        };
        if !failure.may_be_about_request() || texts == PROBE {
            return Err(self.on_failure(failure));
        }
        // A wrong model gets the same status as a text that is too long. Only another text tells the two apart.
        if let Err(failure) = self.request(&PROBE, deadline).await {
            return Err(self.on_failure(failure));
        }
        self.on_success();
        Err(BatchError { error: EmbedError::Failed(failure.cause), is_about_texts: true })
    }

    fn on_success(&self) {
        self.state.send_modify(|state| {
            if state.failure.is_some() {
                tracing::info!(endpoint = %self.endpoint, "the embeddings endpoint works again");
            }
            *state = EndpointState { limited_until: state.limited_until, ..EndpointState::default() };
        });
    }

    fn on_failure(&self, Failure { cause, retry_after, .. }: Failure) -> BatchError {
        let error = EmbedError::Failed(cause);
        let now = Instant::now();
        self.state.send_modify(|state| {
            if state.failure.replace(error.clone()).is_none() {
                tracing::warn!(endpoint = %self.endpoint, "{error}. Vectors will be added later");
            }
            state.retry_at = Some(now + state.backoff.next_pause(retry_after));
            state.limited_until = state.limited_until.max(retry_after.map(|pause| now + pause));
        });
        BatchError { error, is_about_texts: false }
    }

    async fn request(&self, texts: &[&str], deadline: Instant) -> Result<Vec<Embedding>, Failure> {
        let EmbeddingsEndpoint { url, model, key } = &self.endpoint;
        let client = self.client.get_or_try_init(|| std::future::ready(new_client(url))).await?;
        let input: Vec<&str> = texts.iter().map(|text| &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]).collect();
        let wait = deadline.saturating_duration_since(Instant::now());
        let mut request = client.post(url.clone()).timeout(wait).json(&json!({ "model": model, "input": input }));
        if let Some(key) = key {
            request = request.bearer_auth(key);
        }
        let mut response = request.send().await?;
        let mut body = Vec::new();
        if !response.status().is_success() {
            // The body may quote the key, or the text of another client.
            let cause = format!("it answered {} for the model {model}", response.status());
            return Err(Failure::of_response(&response, cause));
        }
        while let Some(chunk) = response.chunk().await? {
            body.extend_from_slice(&chunk);
            if body.len() > ANSWER_BYTES_MAX {
                return Err(Failure::of_service(format!("its answer has more than {} MiB", ANSWER_BYTES_MAX >> 20)));
            }
        }
        // Some models give no valid vector for some texts.
        parse(&body, texts.len()).map_err(|cause| Failure { blame: Blame::Request, ..Failure::of_service(cause) })
    }
}

fn parse(body: &[u8], texts: usize) -> Result<Vec<Embedding>, String> {
    let EmbeddingsResponse { mut data } =
        serde_json::from_slice(body).map_err(|_| "its answer is not in the format of OpenAI")?;
    if data.len() != texts {
        return Err(format!("it returned {} vectors for {texts} texts", data.len()));
    }
    data.sort_by_key(|row| row.index);
    let checked =
        |vector: Embedding| UnitVector::of(&vector).map(|_| vector).map_err(|error| format!("a vector {error}"));
    data.iter().map(|row| checked(Embedding::pack(&row.embedding))).collect()
}

/// The client follows no redirect, because that could send the texts to another host.
fn new_client(url: &Url) -> reqwest::Result<Client> {
    // This fails if the program has already chosen a provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder =
        Client::builder().connect_timeout(CONNECT_TIMEOUT).redirect(redirect::Policy::none()).user_agent("folkmoot");
    // A server without TLS is local. It needs no proxy, and the host may have no CAs.
    if url.scheme() == "https" { with_system_cas(builder) } else { builder.no_proxy().tls_certs_only([]).build() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_completes_its_path_and_hides_its_key() {
        for url in ["http://h:1", "http://h:1/v1/", "http://:secret@h:1/v1/embeddings", "http://h:1?key=secret"] {
            let endpoint: EmbeddingsEndpoint = format!("{url}#a/b:c").parse().unwrap();
            assert_eq!(format!("{endpoint:?}"), "http://h:1/v1/embeddings#a/b:c");
        }
        assert!(["http://h/v1", "http://h#", "h:1#m"].iter().all(|it| it.parse::<EmbeddingsEndpoint>().is_err()));
    }

    #[test]
    fn an_answer_is_put_in_order_and_checked() {
        let two = br#"{"data":[{"index":1,"embedding":[2]},{"index":0,"embedding":[1]}]}"#;
        assert_eq!(parse(two, 2), Ok(vec![Embedding::pack(&[1.0]), Embedding::pack(&[2.0])]));
        assert!(parse(two, 3).is_err() && parse(b"<html>", 1).is_err());
        assert!(parse(br#"{"data":[{"embedding":[0]}]}"#, 1).is_err());
    }
}

//! The client of an OpenAI-compatible embeddings endpoint.

use std::error::Error;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use folkmoot_contract::ParseError;
use folkmoot_fleet::vector::{Embedding, UnitVector};
use reqwest::{Client, Url, redirect};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::{OnceCell, watch};

/// Only the start of a text is sent. Small models read 256 to 512 tokens, and some servers refuse longer texts.
const TEXT_BYTES_MAX: usize = 1_500;
/// The number of texts in one request.
pub(crate) const BATCH_LEN: usize = 32;
/// 32 vectors of 8,192 numbers, at 32 bytes for each number.
const ANSWER_BYTES_MAX: usize = 8 << 20;
/// A request that can do without a vector waits this long for it.
const SHORT_WAIT: Duration = Duration::from_secs(2);
/// Other requests wait this long. A server may first have to load its model.
const LONG_WAIT: Duration = Duration::from_secs(20);
/// The pauses between the tests of an endpoint that fails.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);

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
    /// Set if the last request failed.
    failure: watch::Sender<Option<EmbedError>>,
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
        Self { endpoint, client: OnceCell::new(), failure: watch::Sender::new(None) }
    }

    pub fn model(&self) -> &str {
        &self.endpoint.model
    }

    pub fn failure(&self) -> Option<EmbedError> {
        self.failure.borrow().clone()
    }

    /// Tests the endpoint with a trivial text.
    pub async fn probe(&self) -> bool {
        self.embed(&["test"]).await.is_ok()
    }

    pub async fn until_working(&self) {
        let _ = self.failure.subscribe().wait_for(Option::is_none).await;
    }

    /// Tests the endpoint at the start and after each failure, until it works. Never returns.
    pub async fn monitor(&self) {
        loop {
            let mut pause = PAUSE_MIN;
            while !self.probe().await {
                tokio::time::sleep(pause).await;
                pause = PAUSE_MAX.min(2 * pause);
            }
            let _ = self.failure.subscribe().wait_for(Option::is_some).await;
            tokio::time::sleep(PAUSE_MIN).await;
        }
    }

    /// Returns exactly one vector for each text.
    pub async fn embed(&self, texts: &[&str]) -> Result<Vec<Embedding>, EmbedError> {
        self.embed_within(texts, LONG_WAIT).await
    }

    /// For callers that can do without the vector. They do not wait for an endpoint that has failed.
    pub async fn try_embed(&self, text: &str) -> Option<Embedding> {
        if text.trim().is_empty() || self.failure().is_some() {
            return None;
        }
        self.embed_within(&[text], SHORT_WAIT).await.ok()?.pop()
    }

    async fn embed_within(&self, texts: &[&str], wait: Duration) -> Result<Vec<Embedding>, EmbedError> {
        let outcome = self.request(texts, wait).await.map_err(EmbedError::Failed);
        match (self.failure.send_replace(outcome.as_ref().err().cloned()), &outcome) {
            (None, Err(error)) => tracing::warn!(endpoint = %self.endpoint, "{error}. Vectors will be added later"),
            (Some(_), Ok(_)) => tracing::info!(endpoint = %self.endpoint, "the embeddings endpoint works again"),
            _ => {}
        }
        outcome
    }

    async fn request(&self, texts: &[&str], wait: Duration) -> Result<Vec<Embedding>, String> {
        let EmbeddingsEndpoint { url, model, key } = &self.endpoint;
        let client = self.client.get_or_try_init(|| std::future::ready(new_client(url))).await.map_err(cause)?;
        let input: Vec<&str> = texts.iter().map(|text| &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]).collect();
        let mut request = client.post(url.clone()).timeout(wait).json(&json!({ "model": model, "input": input }));
        if let Some(key) = key {
            request = request.bearer_auth(key);
        }
        let mut response = request.send().await.map_err(cause)?;
        let mut body = Vec::new();
        if !response.status().is_success() {
            // The body may quote the key, or the text of another client.
            return Err(format!("it answered {} for the model {model}", response.status()));
        }
        while let Some(chunk) = response.chunk().await.map_err(cause)? {
            body.extend_from_slice(&chunk);
            if body.len() > ANSWER_BYTES_MAX {
                return Err(format!("its answer has more than {} MiB", ANSWER_BYTES_MAX >> 20));
            }
        }
        parse(&body, texts.len())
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
    let builder = Client::builder().redirect(redirect::Policy::none()).user_agent("folkmoot");
    // A server without TLS is local. It needs no proxy, and the host may have no CAs.
    if url.scheme() == "https" { builder.build() } else { builder.no_proxy().tls_certs_only([]).build() }
}

fn cause(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |cause| (*cause).source());
    causes.last().map(ToString::to_string).unwrap_or_default()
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

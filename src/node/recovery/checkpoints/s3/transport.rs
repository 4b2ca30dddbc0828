//! The HTTP client below `object_store`. That library repeats failed requests, but it ignores `Retry-After`, and none
//! of its time limits can tell an unanswered upload from a slow one.
//!
//! Nor can this module, because sockets and proxies buffer megabytes. So it *hedges*: an overdue upload goes on, a copy
//! is sent beside it, and the first to finish wins. That is safe because both have the same effect.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_system::pem;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{Certificate, ClientOptions};
use reqwest::Method;
use tokio::time::{Instant, sleep, timeout};

use super::health::{RETRY_FOR, ServiceHealth};
use crate::runtime::retry::{Backoff, Blame, CONNECT_TIMEOUT, REQUEST_TIMEOUT, retry_after};

/// Copies of an upload are sent for this long. S3 refuses a signature that is older than 15 minutes.
const HEDGE_FOR: Duration = Duration::from_secs(600);
/// After that, the upload itself still gets the time that it needs at 32 kbit/s.
const BYTES_PER_S_MIN: u64 = 4_000;

/// The library's own client, with all CAs in `$SSL_CERT_FILE`.
#[derive(Debug)]
pub(super) struct PlainConnector;

impl HttpConnector for PlainConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let overlooked = Certificate::from_pem_bundle(&pem::overlooked_cas())?;
        let options = overlooked.into_iter().fold(options.clone(), ClientOptions::with_root_certificate);
        ReqwestConnector::default().connect(&options)
    }
}

#[derive(Debug)]
pub(super) struct Connector(pub Arc<ServiceHealth>);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let options = options.clone().with_timeout_disabled().with_connect_timeout(CONNECT_TIMEOUT);
        // The read timeout starts again with each piece of an answer, but not with each piece of a request.
        Ok(HttpClient::new(Transport {
            uploads: PlainConnector.connect(&options.clone().with_read_timeout_disabled())?,
            others: PlainConnector.connect(&options.with_read_timeout(REQUEST_TIMEOUT))?,
            health: self.0.clone(),
        }))
    }
}

#[derive(Debug)]
struct Transport {
    uploads: HttpClient,
    others: HttpClient,
    health: Arc<ServiceHealth>,
}

impl HttpService for Transport {
    fn call<'own, 'call>(&'own self, request: HttpRequest) -> BoxFuture<'call, Result<HttpResponse, HttpError>>
    where
        'own: 'call,
        Self: 'call,
    {
        Box::pin(self.execute(request))
    }
}

impl Transport {
    async fn execute(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.health.until_pause_ends().await;
        // A copy inside the bucket and the completion of an upload can take as long as an upload.
        if matches!(*request.method(), Method::PUT | Method::POST) {
            self.upload(request).await
        } else {
            self.send(&self.others, request).await
        }
    }

    async fn upload(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let bytes = request.body().content_length() as u64;
        let limit = HEDGE_FOR + Duration::from_secs(bytes / BYTES_PER_S_MIN);
        let response = tokio::select! {
            response = self.send(&self.uploads, request.clone()) => response?,
            Some(response) = self.hedge(request, bytes) => response,
            () = sleep(limit) => return Err(no_answer(limit)),
        };
        // S3 may send the status at once, and then spaces until it has finished.
        let (head, body) = response.into_parts();
        let mut pieces = body.bytes_stream();
        let mut content = Vec::new();
        while let Some(piece) = timeout(RETRY_FOR, pieces.try_next()).await.map_err(|_| no_answer(RETRY_FOR))?? {
            content.extend_from_slice(&piece);
        }
        Ok(HttpResponse::from_parts(head, content.into()))
    }

    /// Sends one copy after the other, once the upload is overdue. Only a success counts, because a service may refuse
    /// the copy for the very reason that it is still working on the original.
    async fn hedge(&self, request: HttpRequest, bytes: u64) -> Option<HttpResponse> {
        let started = Instant::now();
        let patience = self.health.patience(bytes);
        let mut limit = patience;
        let mut backoff = Backoff::default();
        sleep(patience).await;
        while started.elapsed() < HEDGE_FOR {
            self.health.until_pause_ends().await;
            match timeout(limit, self.send(&self.uploads, request.clone())).await {
                Ok(Ok(response)) if response.status().is_success() => return Some(response),
                Ok(_) => sleep(backoff.next_pause(None)).await,
                Err(_) => limit = (2 * limit).min(4 * patience),
            }
        }
        None
    }

    async fn send(&self, client: &HttpClient, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let bytes = request.body().content_length() as u64;
        let started = Instant::now();
        let response = client.execute(request).await.map_err(|error| self.on_error(&error))?;
        let status = response.status();
        if status.is_success() {
            self.health.on_answer(bytes, started.elapsed());
        } else if Blame::of(status) == Blame::Service {
            self.health.on_failure(format!("status {status}"), retry_after(response.headers()));
        }
        Ok(response)
    }

    /// Records an error, and returns it with its root cause, which `object_store` would not show.
    fn on_error(&self, error: &HttpError) -> HttpError {
        let causes = std::iter::successors(Some(error as &dyn Error), |cause| (*cause).source());
        let cause = causes.last().map(ToString::to_string).unwrap_or_default();
        self.health.on_failure(cause.clone(), None);
        // `object_store` would not repeat a DELETE that may have arrived, but all our requests are idempotent.
        let kind = match error.kind() {
            HttpErrorKind::Timeout | HttpErrorKind::Interrupted => HttpErrorKind::Request,
            kind => kind,
        };
        HttpError::new_boxed(kind, cause.into())
    }
}

fn no_answer(limit: Duration) -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Timeout, format!("no answer within {limit:?}").into())
}

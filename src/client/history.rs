//! Reads past states of a single document, and restores documents.

use folkmoot_contract::{Document, RestoreReport, RestoreRequest, VersionPage};
use reqwest::Method;
use serde_json::json;

use super::address::{Address, encode, path};
use super::{Body, Error, HistoryClient, RequestOptions};

impl HistoryClient<'_> {
    /// Reads a document as it was at a time.
    pub async fn get(self, address: &Address, at: &str) -> Result<Document, Error> {
        self.0.call(Method::GET, &path(address), &json!({ "at": at })).await
    }

    /// Waits until the restore ends, even if this takes hours.
    pub async fn restore(self, request: &RestoreRequest) -> Result<RestoreReport, Error> {
        let mut body = Body::json(json!(request));
        body.wait = RestoreRequest::TIME_MAX;
        self.0.parse(&self.0.send(Method::POST, "/v1/restore", Some(body), &RequestOptions::default()).await?)
    }

    /// Returns up to `limit` versions of a document that are older than the time `before`, the newest first.
    pub async fn versions(self, address: &Address, before: Option<String>, limit: u64) -> Result<VersionPage, Error> {
        let path = format!("/v1/history/{}", encode(address.as_str(), true));
        self.0.call(Method::GET, &path, &json!({ "before": before, "limit": limit })).await
    }
}

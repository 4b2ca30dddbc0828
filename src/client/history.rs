//! Reads past states of a single document.

use reqwest::Method;
use serde_json::json;

use super::address::{Address, encode, path};
use super::{Error, HistoryClient};
use crate::contract::{Document, History};

impl HistoryClient<'_> {
    /// Reads a document as it was at a time.
    pub async fn get(self, address: &Address, at: &str) -> Result<Document, Error> {
        self.0.call(Method::GET, &path(address), &json!({ "at": at })).await
    }

    /// Returns up to `limit` versions of a document that are older than the time `before`, the newest first.
    pub async fn versions(self, address: &Address, before: Option<String>, limit: u64) -> Result<History, Error> {
        let path = format!("/v1/history/{}", encode(address.as_str(), true));
        self.0.call(Method::GET, &path, &json!({ "before": before, "limit": limit })).await
    }
}

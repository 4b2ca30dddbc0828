//! Reads, lists and writes documents.

use std::time::Duration;

use folkmoot_contract::base::edit::Edit;
use folkmoot_contract::base::lock::FencingToken;
use folkmoot_contract::{Consistency, Coverage, Document, Durability, Findings, Listing, Receipt, Search};
use reqwest::Method;
use serde_json::{Map, Value, json};

use super::address::{Address, path, query};
use super::handles::DirectWrite;
use super::nodes::Request;
use super::{Answer, Body, Client, DocumentClient, Error, RequestOptions, lanes};

/// The maximum number of documents in one page.
const PAGE_LEN_MAX: u64 = 1_000;
/// The maximum number of attempts to read one page if the connection breaks.
const PAGE_TRIES: u32 = 3;

/// The options of a write to one document.
#[derive(Debug, Clone, Default)]
pub struct WriteOptions {
    /// How safe the write must be before the node answers. `None` uses the default of the node.
    pub durability: Option<Durability>,
    /// If true, a patch creates the document if it is missing.
    pub upsert: bool,
    /// If true, a put or a patch writes only the values that differ from those that the node shows.
    pub diff: bool,
    /// The token of the document's lock. It is used with the durability `quorum`.
    pub token: Option<FencingToken>,
    /// The conditions of the write, and its idempotency key.
    pub request: RequestOptions,
}

impl WriteOptions {
    pub(super) fn with_upsert(&self, upsert: bool) -> Self {
        Self { upsert, ..self.clone() }
    }

    /// The path and the query of a write.
    pub(super) fn path(&self, address: &Address) -> String {
        if self.durability.is_none() && self.token.is_none() && !self.upsert && !self.diff {
            return path(address);
        }
        let durability = self.durability.map(|it| it.to_string());
        path(address)
            + &query(
                &json!({ "upsert": self.upsert, "diff": self.diff, "token": self.token, "durability": durability }),
            )
    }
}

impl DocumentClient<'_> {
    /// Reads a document with its ETag.
    pub async fn get(
        self,
        address: &Address,
        consistency: Consistency,
        options: &RequestOptions,
    ) -> Result<Document, Error> {
        let consistency = (consistency != Consistency::default()).then(|| consistency.to_string());
        let query = query(&json!({ "consistency": consistency }));
        let answer = self.0.send(Method::GET, &format!("{}{query}", path(address)), None, options).await?;
        Ok(with_etag(self.0.parse(&answer)?, answer))
    }

    /// Lists the documents of a collection, sorted by id. With `prefix`, lists only the ids that start with it.
    pub fn list(self, collection: &str, prefix: Option<String>) -> Pages {
        Pages::new(collection, prefix)
    }

    /// Writes every field of a document, and removes the others. To change some fields, use a patch.
    pub async fn put(
        self,
        address: &Address,
        fields: Map<String, Value>,
        options: &WriteOptions,
    ) -> Result<Receipt, Error> {
        self.write(Method::PUT, address, Some(Body::json(Value::Object(fields))), options).await
    }

    /// Applies edits, such as `Edit::incr("restarts", 1)`, in order. Unlike the collection of an embedded node, this
    /// creates a missing document only with [`WriteOptions::upsert`].
    pub async fn edit(self, address: &Address, edits: Vec<Edit>, options: &WriteOptions) -> Result<Receipt, Error> {
        self.patch(address, Body::edits(edits)?, options).await
    }

    /// Adds `by` to a counter. The increments of all nodes add up. Creates the document if it is missing.
    pub async fn incr(self, address: &Address, field: &str, by: i64, options: &WriteOptions) -> Result<Receipt, Error> {
        self.edit(address, vec![Edit::incr(field, by)], &options.with_upsert(true)).await
    }

    /// Adds an element to a set, which keeps the elements of all nodes. Creates the document if it is missing.
    pub async fn add(
        self,
        address: &Address,
        field: &str,
        element: impl serde::Serialize,
        options: &WriteOptions,
    ) -> Result<Receipt, Error> {
        self.edit(address, vec![Edit::add(field, element)], &options.with_upsert(true)).await
    }

    /// Removes an element from a set, unless another node adds it concurrently. A missing document is `not-found`.
    pub async fn remove(
        self,
        address: &Address,
        field: &str,
        element: impl serde::Serialize,
        options: &WriteOptions,
    ) -> Result<Receipt, Error> {
        self.edit(address, vec![Edit::remove(field, element)], &options.with_upsert(false)).await
    }

    /// Applies a merge patch, a JSON Patch or a list of operations to a document.
    pub async fn patch(self, address: &Address, patch: Body, options: &WriteOptions) -> Result<Receipt, Error> {
        self.write(Method::PATCH, address, Some(patch), options).await
    }

    /// Deletes a document.
    pub async fn delete(self, address: &Address, options: &WriteOptions) -> Result<Receipt, Error> {
        self.write(Method::DELETE, address, None, options).await
    }

    /// Downloads an export as JSON lines, and passes it to `write` in pieces. All lines show one state of the node.
    /// Without `collections`, it has all but those that describe the running cluster.
    pub async fn export<E: From<Error>>(
        self,
        collections: &[String],
        write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let collections = (!collections.is_empty()).then(|| collections.join(","));
        self.0.download(&format!("/v1/export{}", query(&json!({ "collections": collections }))), write).await
    }

    async fn write(
        self,
        method: Method,
        address: &Address,
        body: Option<Body>,
        options: &WriteOptions,
    ) -> Result<Receipt, Error> {
        let request = Request { method, path: options.path(address), body, options: options.request.clone() };
        let direct = DirectWrite::begin(&self.0.handles);
        let outcome = lanes::write(self.0, request).await;
        direct.end(outcome.as_ref().map(|receipt| Some(receipt.clock.as_str())));
        outcome
    }
}

/// A node of 0.5 sends the ETag only as a header, which a proxy may drop.
pub(super) fn with_etag(document: Document, answer: Answer) -> Document {
    Document { etag: answer.etag.or(document.etag), ..document }
}

/// Reads a collection page by page.
#[derive(Debug, Default)]
pub struct Pages {
    collection: String,
    prefix: Option<String>,
    after: Option<String>,
    at: Option<String>,
    coverage: Option<Coverage>,
    search: Search,
    findings: Findings,
    done: bool,
}

impl Pages {
    /// Lists a collection. With `prefix`, lists only the ids that start with it.
    pub fn new(collection: &str, prefix: Option<String>) -> Self {
        Self { collection: collection.to_owned(), prefix, ..Self::default() }
    }

    /// Filters, sorts or counts the documents.
    pub fn search(mut self, search: Search) -> Self {
        self.search = search;
        self
    }

    /// The counts, the warning and the explanation of the last page.
    pub fn findings(&self) -> &Findings {
        &self.findings
    }

    /// Starts after this id.
    pub fn after(mut self, id: Option<String>) -> Self {
        self.after = id;
        self
    }

    /// Lists the documents as they were at a time. All pages show the same state.
    pub fn at(mut self, time: Option<String>) -> Self {
        self.at = time;
        self
    }

    /// The coverage of the last page. `None` without [`Pages::at`].
    pub fn coverage(&self) -> Option<&Coverage> {
        self.coverage.as_ref()
    }

    /// Reads the next page, which has at most `wanted` documents. Returns `None` after the last page.
    pub async fn next(&mut self, client: &Client, wanted: u64) -> Result<Option<Vec<Document>>, Error> {
        if self.done {
            return Ok(None);
        }
        let page = self.page(client, wanted).await?;
        self.done = page.next.is_none();
        self.after = page.next;
        self.coverage = page.coverage;
        self.findings = page.findings;
        if let (Some(coverage), Some(at)) = (&self.coverage, &mut self.at) {
            coverage.pin(at);
        }
        Ok(Some(page.items))
    }

    async fn page(&self, client: &Client, wanted: u64) -> Result<Listing, Error> {
        let mut parameters = json!(self.search);
        // A count has only one page, which has all groups.
        parameters["limit"] = json!(
            self.search.count_by.as_ref().or(self.search.sum.as_ref()).is_none().then(|| wanted.clamp(1, PAGE_LEN_MAX))
        );
        for (name, value) in [("prefix", &self.prefix), ("after", &self.after), ("at", &self.at)] {
            parameters[name] = json!(value);
        }
        let path = format!("/v1/docs/{}{}", self.collection, query(&parameters));
        let mut tries = 1;
        loop {
            match client.read(&path).await {
                Err(Error::NoAnswer { .. }) if tries < PAGE_TRIES => tries += 1,
                answer => return answer,
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

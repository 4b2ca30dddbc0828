//! Reads whole collections over HTTP, and sends batches of [`Write`] values.

use std::collections::BTreeMap;

use folkmoot_client::{Answer, Body, Client, Pages, RequestOptions};
use folkmoot_contract::{Batch, BatchWrite, Indexed, Op, Verb};
use folkmoot_core::document::{Address, Write};
use reqwest::Method;
use serde_json::{Value, json};

/// The fields of every document of a collection, by id.
pub async fn read(client: &Client, collection: &str) -> Result<BTreeMap<String, Value>, folkmoot_client::Error> {
    let mut pages = Pages::new(collection, None);
    let mut documents = BTreeMap::new();
    while let Some(page) = pages.next(client, u64::MAX).await? {
        documents.extend(page.into_iter().map(|document| (document.id, Value::Object(document.fields))));
    }
    Ok(documents)
}

/// A write that creates or replaces a document. Panics if the name or the fields are invalid. The lab builds both
/// itself, so an invalid value is a bug.
pub fn put(document: &str, fields: Value) -> (Address, Write) {
    let Value::Object(fields) = fields else { panic!("the fields of {document} are not an object: {fields}") };
    (address(document), Write::Put(fields))
}

pub fn address(document: &str) -> Address {
    Address::parse(document).unwrap_or_else(|error| panic!("{error}"))
}

/// Sends the writes as one atomic batch. `durability` is passed to the API as a query parameter.
pub async fn send(
    client: &Client,
    writes: &[(Address, Write)],
    durability: &str,
) -> Result<Answer, folkmoot_client::Error> {
    send_with(client, writes, durability, &RequestOptions::default()).await
}

/// Like [`send`], for example with a session token.
pub async fn send_with(
    client: &Client,
    writes: &[(Address, Write)],
    durability: &str,
    options: &RequestOptions,
) -> Result<Answer, folkmoot_client::Error> {
    let writes = writes.iter().cloned().map(request).collect();
    let body = Body::json(json!(Batch { writes: Indexed(writes) }));
    client.send(Method::POST, &format!("/v1/batch?durability={durability}"), Some(body), options).await
}

fn request((address, write): (Address, Write)) -> BatchWrite {
    let (verb, fields, edits) = match write {
        Write::Put(fields) => (Verb::Put, Some(fields), None),
        Write::Edits(edits) | Write::Upsert(edits) => (Verb::Patch, None, Some(edits)),
        Write::Diff(write) => return BatchWrite { diff: Some(true), ..request((address, *write)) },
        Write::Indivisible(_, write) => return request((address, *write)),
        Write::Revision(revision) => (Verb::Patch, Some(revision.into_values()), None),
        Write::Delete => (Verb::Delete, None, None),
    };
    BatchWrite {
        op: verb,
        collection: address.collection().to_owned(),
        id: address.id().to_owned(),
        fields,
        upsert: edits.is_some().then_some(true),
        ops: edits.map(|edits| Indexed(edits.into_iter().map(Op::from).collect())),
        if_match: None,
        diff: None,
    }
}

//! A program that uses a running node over HTTP. It writes a document, edits it, lists the collection, and watches it.
//!
//! Start a node with `folkmoot run`, then run `cargo run --example client`. If the API of the node does not have the
//! default address, append its address to this command.

use folkmoot::Client;
use folkmoot::client::{WatchOptions, WriteOptions};
use folkmoot::contract::Event;
use folkmoot::document::Edit;
use serde_json::{Map, json};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::new(&std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:7117".to_owned()))?;
    let documents = client.documents();
    let options = WriteOptions::default();
    let address = "vms/example".parse()?;

    let fields = Map::from_iter([("status".to_owned(), json!("idle")), ("restarts".to_owned(), json!(0))]);
    let receipt = documents.put(&address, fields, &options).await?;
    println!("written at {}", receipt.clock);

    // Increments from several programs add up, and so do elements of a set.
    documents.edit(&address, vec![Edit::incr("restarts", 1), Edit::add("labels", "gpu")], &options).await?;

    let mut pages = documents.list("vms", None);
    while let Some(page) = pages.next(&client, 100).await? {
        for document in page {
            println!("{}: {:?}", document.id, document.fields);
        }
    }

    println!("watching vms/, until ctrl-c");
    let mut watch = client.watch(WatchOptions { prefix: Some("vms/".to_owned()), ..WatchOptions::default() });
    loop {
        match watch.next().await? {
            Event::Put(put) => println!("{} is now {:?}", put.document.id, put.document.fields),
            Event::Delete(deleted) => println!("{} is deleted", deleted.id),
            // Other events come only if the options ask for them.
            _ => {}
        }
    }
}

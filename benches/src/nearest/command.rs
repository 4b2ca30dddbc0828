//! Runs the searches on a node, and compares each result with brute force.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use folkmoot_contract::{Durability, Embedding, NearestQuery};
use folkmoot_lab::documents::address;
use folkmoot_lab::processes::until_signal;
use folkmoot_node::{DocumentWrite, Node, WriteBody};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde_json::{Map, json};

use super::vectors::{clustered, read_fvecs, recall, scores};
use crate::command::profile;
use crate::measurement::{Measurement, table};

const COLLECTION: &str = "notes";
/// The number of results of each search.
const LIMIT: usize = 10;
/// The number of documents in one write. With 8,192 dimensions, they have 4 MiB.
const BATCH: usize = 100;

/// A kind of search. It covers the documents whose number is a multiple of `every`.
struct Case {
    name: &'static str,
    prefix: &'static str,
    filter: Option<&'static str>,
    every: usize,
}

const CASES: [Case; 4] = [
    Case { name: "all documents", prefix: "", filter: None, every: 1 },
    Case { name: "a prefix with 1 %", prefix: "00/", filter: None, every: 100 },
    Case { name: "a filter that matches 10 %", prefix: "", filter: Some("tenth == 0"), every: 10 },
    Case { name: "a filter that matches 0.1 %", prefix: "", filter: Some("thousandth == 0"), every: 1_000 },
];

/// Measure the search by embeddings: its time, and its recall compared with brute force.
///
/// A node in this process keeps the documents in memory. Each search asks for 10 results. The recall is the share of
/// the true 10 nearest documents that the node finds. The vectors of the queries are not among the documents.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench nearest
  folkmoot-bench nearest --documents 20000 --dimensions 1536
  folkmoot-bench nearest --vectors sentences.fvecs --json > figures.json")]
pub struct NearestArgs {
    /// The number of documents. With --vectors, the maximum number
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(10..=2_000_000))]
    documents: u32,
    /// The number of dimensions of the synthetic vectors
    #[arg(long, value_name = "N", default_value_t = 384, conflicts_with = "vectors")]
    #[arg(value_parser = clap::value_parser!(u32).range(2..=8_192))]
    dimensions: u32,
    /// The number of queries
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    queries: u32,
    /// Read the vectors from a file in the format fvecs. The first ones are the queries [default: synthetic clusters]
    #[arg(long, value_name = "FILE")]
    vectors: Option<PathBuf>,
}

pub async fn nearest(args: &NearestArgs, output: Output) -> Result<(), Error> {
    let (profile, count) = (profile(output), (args.queries + args.documents) as usize);
    let vectors = match &args.vectors {
        Some(file) => read_fvecs(file, count)?,
        None => clustered(count, args.dimensions as usize),
    };
    let (queries, documents) = vectors.split_at(vectors.len().min(args.queries as usize));
    let too_few = || Error::Usage(format!("the file has only {} vectors: lower --queries", queries.len()));
    let dimensions = documents.first().ok_or_else(too_few)?.len();
    output.say(format!("searching {} documents with {dimensions} dimensions…", documents.len()));
    let figures = until_signal(measure(queries, documents)).await?;
    let answer = json!({
        "version": env!("CARGO_PKG_VERSION"), "profile": profile, "documents": documents.len(),
        "dimensions": dimensions, "figures": figures,
    });
    output.either(&answer, || table(&figures))
}

async fn measure(queries: &[Vec<f32>], documents: &[Vec<f32>]) -> Result<Vec<Measurement>, Error> {
    let node = Node::builder().history(None).start().await.map_err(failed)?;
    for (batch, vectors) in documents.chunks(BATCH).enumerate() {
        put(&node, batch * BATCH, vectors).await?;
    }
    let (_, first) = search(&node, &CASES[0], &queries[0]).await?;
    let mut figures =
        vec![Measurement::once("the first search, which reads all documents", first.as_secs_f64() * 1e3, "ms")];
    let (mut results, mut brute_force) = (CASES.map(|_| (Vec::new(), 0.0)), Vec::new());
    for query in queries {
        let start = Instant::now();
        let scores = scores(documents, query);
        brute_force.push(start.elapsed());
        for (case, (times, recalls)) in CASES.iter().zip(&mut results) {
            let (found, took) = search(&node, case, query).await?;
            times.push(took);
            *recalls += recall(&scores, |n| n % case.every == 0, found, LIMIT);
        }
    }
    for (case, (times, recalls)) in CASES.iter().zip(results) {
        let recall = Measurement::once("  recall", 100.0 * recalls / queries.len() as f64, "%");
        figures
            .extend([Measurement::times(case.name, &times), Measurement { samples: queries.len() as u64, ..recall }]);
    }
    let mut after_write = Vec::new();
    for (n, query) in queries.iter().enumerate() {
        put(&node, documents.len() + n, std::slice::from_ref(query)).await?;
        after_write.push(search(&node, &CASES[0], query).await?.1);
    }
    figures.push(Measurement::times("all documents, after a write", &after_write));
    figures.push(Measurement::times("the check: brute force, not optimized", &brute_force));
    node.shutdown().await;
    Ok(figures)
}

/// Writes one document for each vector. Their numbers start at `first`.
async fn put(node: &Node, first: usize, vectors: &[Vec<f32>]) -> Result<(), Error> {
    let write = |(n, vector): (usize, &Vec<f32>)| {
        let names = ["embedding", "tenth", "thousandth"].map(str::to_owned);
        let values = [json!(Embedding::pack(vector)), json!(n % 10), json!(n % 1_000)];
        let fields: Map<_, _> = names.into_iter().zip(values).collect();
        DocumentWrite::new(address(&format!("{COLLECTION}/{:02}/{n}", n % 100)), WriteBody::Put(fields))
    };
    node.write((first..).zip(vectors).map(write).collect(), Durability::Local).await.map(drop).map_err(failed)
}

/// Returns the numbers of the results, and the time of the search.
async fn search(node: &Node, case: &Case, vector: &[f32]) -> Result<(Vec<usize>, Duration), Error> {
    let (prefix, filter) = (case.prefix.to_owned(), case.filter.map(str::to_owned));
    let query = NearestQuery { limit: LIMIT, prefix, filter, ..NearestQuery::of(Embedding::pack(vector)) };
    let start = Instant::now();
    let found = node.nearest(COLLECTION, query).await.map_err(failed)?;
    let took = start.elapsed();
    Ok((found.items.iter().filter_map(|(_, id, _)| id.split_once('/')?.1.parse().ok()).collect(), took))
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Failed(format!("the measurement failed: {error}"))
}

//! `nearest`: finds documents by their embeddings.

use clap::Args;
use folkmoot_contract::NearestQuery;
use folkmoot_core::document::json;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use crate::input;
use crate::read::line;
use crate::selection::{self, Documents};

/// Find the documents that are most similar to a text or a vector.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot nearest notes '[0.9, 0.1, 0.2]'
  folkmoot nearest notes '[0.9, 0.1, 0.2]' --where 'author == \"ada\"' --select text --limit 3
  folkmoot --json get notes/disk | jq .fields.embedding | folkmoot nearest notes -

Prints one document per line, the most similar first: its score, its id and its fields, separated by
tabs. The score is the cosine similarity, from -1 to 1. With --json, prints one object per line.

To search for a plain text, start the node with --embeddings. A vector must come from
the same model as those of the documents.")]
pub struct NearestArgs {
    /// A collection (notes), or a part of it (notes/ada/, 'notes/2027-*')
    #[arg(value_name = "DOCUMENTS")]
    documents: Documents,
    /// A text, or a vector as JSON: an array, or Base64 in quotes. `-` reads stdin
    #[arg(value_name = "TEXT|VECTOR")]
    query: String,
    /// The field that has the embedding of each document, or a list of embeddings
    #[arg(long, default_value = "embedding")]
    field: String,
    /// The maximum number of documents, up to 1,000
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: usize,
    /// Only documents for which this expression is true, as in `folkmoot ls`
    #[arg(long = "where", value_name = "FILTER")]
    filter: Option<String>,
    /// Print only these fields, such as text,labels.env [default: all except the embedding]
    #[arg(long, value_name = "FIELDS")]
    select: Option<String>,
    #[command(flatten)]
    api: ApiArg,
}

pub async fn nearest(args: NearestArgs, output: Output) -> Result<(), Error> {
    let NearestArgs { documents, query, field, limit, filter, select, api } = args;
    let (collection, start) = documents.in_one_collection("nearest")?;
    if documents.is_pattern() {
        return Err(Error::Usage(format!("`nearest` {}", selection::NEEDS_FINAL_STAR)));
    }
    let filter = documents.narrow(filter);
    let query = parse(if query == "-" { input::stdin()? } else { query }.trim())?;
    let query = NearestQuery { field, limit, prefix: start.to_owned(), filter, select, ..query };
    let found = api.client()?.documents().nearest(collection, &query).await?;
    for item in &found.items {
        match output.json {
            true => output.compact(item)?,
            false => output.line(format!("{:.4}\t{}", item.score, line(&item.document.id, &item.document)))?,
        }
    }
    if let Some(warning) = found.warning {
        output.say(warning);
    }
    Ok(())
}

fn parse(text: &str) -> Result<NearestQuery, Error> {
    if !text.starts_with(['[', '"']) {
        return Ok(NearestQuery::of_text(text));
    }
    json::parse(text).map(NearestQuery::of).map_err(|error| Error::Usage(format!("cannot read the vector: {error}")))
}

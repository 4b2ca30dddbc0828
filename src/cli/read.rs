//! `get`: reads a document.

use std::collections::BTreeMap;

use clap::Args;
use folkmoot_client::{Client, RequestOptions};
use folkmoot_contract::Consistency;
use folkmoot_contract::{Document, ProblemKind, Sibling};
use folkmoot_core::conflict::difference::{SHORT_CHARS_MAX, excerpt};
use folkmoot_core::document::Address;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use crate::history::Warnings;
use crate::selection;
use crate::time;

/// Read a document.
///
/// Prints the fields. Concurrent values and expired fields are listed on stderr. A field expires when nobody writes it
/// within its ttl_ms. With --json, the command prints the node's whole answer: fields, siblings, clock, expired_fields,
/// and the ETag for --if-match.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot get vms/vm-1
  folkmoot get vms/vm-1 --at 14:03
  folkmoot get vms/vm-1 --json | jq .siblings
  folkmoot get tasks/t-9 --clock \"$CLOCK\"  # at least as new as an earlier answer")]
pub struct GetArgs {
    /// The document's name, as collection/id
    #[arg(value_name = "DOCUMENT", value_parser = selection::one)]
    address: Address,
    /// The consistency level. `local` reads this node's state. `session` waits until the node has caught up with
    /// --clock. `quorum` reads the quorum fields from a majority of the voters
    #[arg(long, value_name = "LEVEL")]
    consistency: Option<Consistency>,
    /// The Folkmoot-Clock of an earlier answer. The node waits up to 2 s to catch up with this clock
    #[arg(long, value_name = "CLOCK")]
    clock: Option<String>,
    /// Read the state at this time: 14:03, yesterday, -2h, an ISO time, a checkpoint id, a dot or a clock token
    #[arg(long, value_name = "TIME", value_parser = time::parse, allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["consistency", "clock"])]
    at: Option<String>,
    #[command(flatten)]
    api: ApiArg,
}

/// Formats a document as one line. If fields have expired, a third column lists them.
pub fn line(name: &str, document: &Document) -> String {
    let fields = serde_json::to_string(&document.fields).unwrap_or_default();
    match &document.expired_fields[..] {
        [] => format!("{name}\t{fields}"),
        expired => format!("{name}\t{fields}\texpired: {}", expired.join(", ")),
    }
}

pub async fn get(args: GetArgs, output: Output) -> Result<(), Error> {
    let options = RequestOptions { clock: args.clock, ..RequestOptions::default() };
    let client = args.api.client()?;
    let document = match &args.at {
        Some(at) => client.history().get(&args.address, at).await?,
        None => client.documents().get(&args.address, args.consistency.unwrap_or_default(), &options).await?,
    };
    if let Some(coverage) = &document.coverage {
        Warnings::new(output).say(coverage);
    }
    if output.json {
        return output.compact(&document);
    }
    for field in &document.stale {
        output.say(format!("{field} may be out of date: this node reaches no quorum"));
    }
    for field in &document.expired_fields {
        output.say(format!("{field} has expired: nobody wrote it within its ttl_ms"));
    }
    for (field, siblings) in &document.siblings {
        if let Some(values) = disagreeing(siblings) {
            output.say(format!("{field} was written concurrently: {}", values.join(", ")));
        }
    }
    output.pretty(&document.fields)
}

/// Returns the distinct values of the siblings, or `None` if all values are equal.
fn disagreeing(siblings: &[Sibling]) -> Option<Vec<String>> {
    let mut values: Vec<&serde_json::Value> = Vec::new();
    for value in siblings.iter().map(|sibling| &sibling.value) {
        if !values.contains(&value) {
            values.push(value);
        }
    }
    (values.len() > 1).then(|| values.iter().map(|value| excerpt(value, &values, SHORT_CHARS_MAX)).collect())
}

/// The names of all collections, with their numbers of documents.
pub async fn collections(client: &Client) -> Result<BTreeMap<String, u64>, Error> {
    match client.cluster_view().await {
        Err(folkmoot_client::Error::Refused(mut problem)) if problem.kind() == Some(ProblemKind::Forbidden) => {
            problem.detail = "this token is limited to some collections: name a collection".to_owned();
            Err(folkmoot_client::Error::Refused(problem).into())
        }
        // The status answers even without the data, and would list nothing. A read waits for the data, or fails.
        Ok(view) if view.lacks_data => {
            client.get("/v1/schemas").await?;
            Ok(client.cluster_view().await?.collections)
        }
        view => Ok(view?.collections),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_line_names_the_fields_that_expired() {
        let document = json!({ "id": "a", "fields": { "x": 1 }, "siblings": {}, "expired_fields": ["x"] });
        let mut document: Document = serde_json::from_value(document).unwrap();
        assert_eq!(line("a", &document), "a\t{\"x\":1}\texpired: x");
        document.expired_fields.clear();
        assert_eq!(line("a", &document), "a\t{\"x\":1}");
    }

    #[test]
    fn equal_siblings_are_not_reported() {
        let sibling = |value: &Value| Sibling {
            value: value.clone(),
            dot: "a:1".to_owned(),
            replica: "a".to_owned(),
            at: 0,
            base: None,
            no_base: None,
            written: None,
            author: None,
        };
        let text_of = |values: &[Value]| disagreeing(&values.iter().map(sibling).collect::<Vec<_>>());
        assert_eq!(text_of(&[json!("a"), json!("a")]), None);
        assert_eq!(text_of(&[json!("a"), json!(1), json!("a")]), Some(vec!["\"a\"".to_owned(), "1".to_owned()]));
    }
}

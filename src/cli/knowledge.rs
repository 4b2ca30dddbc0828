//! `knowledge`: facts that agents share, and the duplicates and contradictions among them.

use clap::Subcommand;
use folkmoot_client::Client;
use folkmoot_contract::{KnowledgeFilter, KnowledgeItem, KnowledgeQuestion, Page};
use folkmoot_fleet::knowledge::Finding;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, word, word_of};
use serde_json::{Map, Value};

use crate::message::{say_if_dropped, say_if_mistyped};
use crate::shared_args::{IdempotencyKeyArg, RemoteArgs};

/// Share facts among agents, and find duplicates and contradictions.
///
/// An item is a text with a type and a source. Items of the same type are compared. Duplicates, contradictions and
/// overlaps are never refused. They become conflicts: see `folkmoot conflicts ls`.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot agent knowledge add 'The gateway of rack A is 10.0.0.1' --source agent-3 --confidence 0.9
  folkmoot agent knowledge add 'Rack B loses power at noon' --urgency 2 --broadcast all
  folkmoot agent knowledge ls --text gateway
  folkmoot agent knowledge ls --similar 'The gateway of rack A is 10.0.0.2'
  folkmoot agent knowledge ls --similar-id 0198c…
  folkmoot conflicts ls knowledge")]
pub enum KnowledgeCommand {
    /// Add an item, and show what it repeats or contradicts
    Add {
        /// The text of the item
        content: String,
        /// The type of the item. Only items of the same type are compared
        #[arg(long = "type", value_name = "TYPE", default_value = "fact")]
        kind: String,
        /// The agent or person that the item comes from
        #[arg(long)]
        source: Option<String>,
        /// The confidence in the item, from 0 (a guess) to 1 (certain) [default: 1]
        #[arg(long, value_parser = confidence, allow_negative_numbers = true)]
        confidence: Option<f64>,
        /// The urgency of the item. A larger number means that others should read the item sooner
        #[arg(long, allow_hyphen_values = true, value_parser = urgency)]
        urgency: Option<i64>,
        /// The priority of the item. A larger number means that the item is more important. It does not change the
        /// priority of a broadcast: use --urgency for that
        #[arg(long, allow_hyphen_values = true)]
        priority: Option<i64>,
        /// Also send the item as a message: to all, to group:NAME, or to one name. The urgency gives its priority: low
        /// below 0, normal at 0, high at 1, and urgent from 2
        #[arg(long, value_name = "TO")]
        broadcast: Option<String>,
        /// The new item's id [default: a generated id that sorts by time]
        #[arg(long)]
        id: Option<String>,
        #[command(flatten)]
        key: IdempotencyKeyArg,
    },
    /// List items and the observations in the memory of agents, or find duplicates and contradictions
    Ls {
        /// Only items of this type
        #[arg(long = "type", value_name = "TYPE")]
        kind: Option<String>,
        /// Only items of this source
        #[arg(long)]
        source: Option<String>,
        /// Keywords or a question. The items that fit best come first
        #[arg(long)]
        text: Option<String>,
        /// Also list the items that a decision has superseded
        #[arg(long)]
        superseded: bool,
        /// List the items that this text repeats or contradicts. It is compared with facts, unless you give --type
        #[arg(long, value_name = "TEXT", conflicts_with_all = ["source", "text", "superseded"])]
        similar: Option<String>,
        /// List the items that the item with this id repeats or contradicts
        #[arg(long, value_name = "ID", conflicts_with_all = ["kind", "source", "text", "superseded", "similar"])]
        similar_id: Option<String>,
    },
}

pub async fn knowledge(RemoteArgs { api, command }: RemoteArgs<KnowledgeCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let knowledge = client.knowledge();
    match command {
        KnowledgeCommand::Add { content, kind, source, confidence, urgency, priority, broadcast, id, key } => {
            let embedding = None;
            let item = KnowledgeItem { id, kind, content, source, confidence, urgency, priority, embedding, broadcast };
            let added = client.with_idempotency_key(key.idempotency_key).knowledge().add(&item).await?;
            output.either(&added, || added.id.as_str())?;
            item.broadcast.iter().for_each(|to| say_if_mistyped(to, output));
            say_if_dropped(&added.dropped, output);
            // Only the id goes to stdout. The findings go to stderr.
            for finding in &added.findings {
                let conflict = finding.conflict.as_ref().map(|id| format!("\tconflict {id}")).unwrap_or_default();
                output.say(cells(finding).join("\t") + &conflict);
            }
            Ok(())
        }
        KnowledgeCommand::Ls { kind, similar, similar_id, .. } if similar.is_some() || similar_id.is_some() => {
            list_similar(&client, similar, similar_id, kind.unwrap_or_else(|| "fact".to_owned()), output).await
        }
        KnowledgeCommand::Ls { kind, source, text, superseded, .. } => {
            let mut filter = KnowledgeFilter { kind, source, text, superseded, memory: None, after: None };
            let page = async |after| {
                filter.after = after;
                knowledge.list(&filter).await.map(|page| {
                    if let Some(warning) = page.warning.filter(|_| filter.after.is_none()) {
                        output.say(warning);
                    }
                    Page { items: page.items, next: page.next }
                })
            };
            let cells = |item: &Map<String, Value>| {
                let field = |name: &str| item.get(name).map(word_of).unwrap_or_default();
                [field("id"), field("type"), field("source"), status(item), field("content")]
            };
            let table = Table::new(["ID", "TYPE", "SOURCE", "STATUS", "CONTENT"]).wrap(&[4]).if_empty("no items");
            output.list(table, page, |_| false, cells).await
        }
    }
}

/// Compares a text of the type `kind`, or else the item with this id, with the stored items.
async fn list_similar(
    client: &Client,
    content: Option<String>,
    id: Option<String>,
    kind: String,
    output: Output,
) -> Result<(), Error> {
    let kind = content.is_some().then_some(kind);
    let question = KnowledgeQuestion { id, kind, content, ..KnowledgeQuestion::default() };
    let table = Table::new(["CLASS", "SCORE", "ITEM", "REASON"]).wrap(&[3]).if_empty("no similar items");
    let similar = client.knowledge().similar(&question).await?;
    similar.index.warning.into_iter().for_each(|warning| output.say(warning));
    output.rows(table, &similar.findings, cells)
}

/// Parses a number from 0 to 1. Refuses NaN, because JSON has no NaN and the node would get null.
fn urgency(text: &str) -> Result<i64, &'static str> {
    text.parse().map_err(|_| "give a whole number, such as -1 for low, 0 for normal, 1 for high, or 2 for urgent")
}

fn confidence(text: &str) -> Result<f64, String> {
    let refuse = || format!("`{text}` is not a number from 0 to 1");
    text.parse().ok().filter(|share| (0.0..=1.0).contains(share)).ok_or_else(refuse)
}

fn status(item: &Map<String, Value>) -> String {
    match item.get("superseded_by") {
        Some(id) => format!("superseded by {}", word_of(id)),
        None if item.contains_key("disputed") => "disputed".to_owned(),
        None => "current".to_owned(),
    }
}

/// Formats a finding as four columns: the class, the score, the other item and the reason.
fn cells(finding: &Finding) -> [String; 4] {
    let Finding { id, class, score, why, .. } = finding;
    let why = if why.opposed.is_empty() { &why.shared } else { &why.opposed };
    [class.to_string(), format!("{score:.2}"), word(id).into_owned(), word(&why.join(", ")).into_owned()]
}

#[cfg(test)]
mod tests {
    use folkmoot_fleet::knowledge::{Class, Why};

    use super::*;

    #[test]
    fn a_confidence_is_a_number_from_0_to_1() {
        assert_eq!(["0", "0.5", "1"].map(|text| confidence(text).is_ok()), [true; 3]);
        assert_eq!(["NaN", "inf", "-inf", "-0.1", "1.01", "high", ""].map(|text| confidence(text).is_ok()), [false; 7]);
    }

    #[test]
    fn a_finding_is_one_line_that_says_why() {
        let why = Why { shared: vec!["port".into()], opposed: vec!["`1` / `2`".into()], cosine: None };
        let mut finding = Finding {
            id: "k1".into(),
            document: String::new(),
            content: String::new(),
            source: String::new(),
            conflict: None,
            class: Class::Contradiction,
            score: 0.8333,
            why,
        };
        assert_eq!(cells(&finding).join("\t"), "contradiction\t0.83\tk1\t`1` / `2`");
        finding.why.opposed.clear();
        assert_eq!(cells(&finding).join("\t"), "contradiction\t0.83\tk1\tport");
    }
}

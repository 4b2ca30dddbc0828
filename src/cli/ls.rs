//! `ls`: lists, finds and counts documents.

use clap::Args;
use folkmoot_contract::{Explanation, Findings, Search};
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, many, word};
use serde_json::{Value, json};

use crate::history::Warnings;
use crate::read::{collections, line};
use crate::selection::{self, Documents};
use crate::time;

/// List the collections, or find documents in one collection.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot ls  # lists the collections
  folkmoot ls vms
  folkmoot ls vms --where 'power_state == \"running\" && memory_mb > 1024'
  folkmoot ls vms --sort -memory_mb --select host,memory_mb --limit 10
  folkmoot ls vms --count-by host
  folkmoot ls vms --count-by host --sum memory_mb  # prints the host, the count and the sum
  folkmoot ls vms --where 'host in [\"ash\", \"elm\"] || id.startsWith(\"web\")'
  folkmoot ls vms --at yesterday
  folkmoot ls tasks/run-7/ --limit 20
  folkmoot ls 'vms/eu-*'
  folkmoot ls workers --json | jq -r .id

Prints one document per line, in the order of the ids: its id and its fields, separated by a tab. If
fields expired (ttl_ms), another column names them. With --json, prints one object per line.

A filter is a CEL expression. A bare name is a field, and `id` is the id. A missing field is null.
If no document has the field, a bare name is an error. To allow it, write doc.name or doc[\"name\"].")]
pub struct LsArgs {
    /// A collection (vms), a prefix (config/app/), a pattern ('vms/eu-*') or one document. If you omit it, the command
    /// lists all collections with their document counts
    #[arg(value_name = "DOCUMENTS")]
    documents: Option<Documents>,
    /// Only documents for which this expression is true
    #[arg(long = "where", value_name = "FILTER", requires = "documents")]
    filter: Option<String>,
    /// Sort by these fields, such as host,-memory_mb. A minus puts the largest value first
    #[arg(long, value_name = "FIELDS", allow_hyphen_values = true, requires = "documents", conflicts_with = "after")]
    sort: Option<String>,
    /// Print only these fields, such as host,labels.env
    #[arg(long, value_name = "FIELDS", requires = "documents")]
    select: Option<String>,
    /// Count the documents for each value of this field. Prints the largest count first
    #[arg(long, value_name = "FIELD", requires = "documents", conflicts_with_all = ["sort", "select", "after"])]
    count_by: Option<String>,
    /// Add up the numbers in this field: for each line of --count-by, or else for all documents
    #[arg(long, value_name = "FIELD", requires = "documents", conflicts_with_all = ["sort", "select", "after"])]
    sum: Option<String>,
    /// Also print on stderr which indexes the node used, and how many documents it read
    #[arg(long, requires = "documents")]
    explain: bool,
    /// The maximum number of lines [default: all]
    #[arg(long, value_name = "N", requires = "documents")]
    limit: Option<u64>,
    /// Start after this id
    #[arg(long, value_name = "ID", requires = "documents")]
    after: Option<String>,
    /// List the state at this time: 14:03, yesterday, -2h, an ISO time, a checkpoint id, a dot or a clock token
    #[arg(long, value_name = "TIME", value_parser = time::parse, allow_hyphen_values = true, requires = "documents")]
    at: Option<String>,
    #[command(flatten)]
    api: ApiArg,
}

pub async fn ls(args: LsArgs, output: Output) -> Result<(), Error> {
    let LsArgs { documents, filter, sort, select, count_by, sum, explain, limit, after, at, api } = args;
    let client = api.client()?;
    let Some(selected) = documents else {
        let mut table = Table::new(["COLLECTION", "DOCUMENTS"]).if_empty("no documents");
        for (name, count) in &collections(&client).await? {
            output.row(&mut table, &json!({ "collection": name, "documents": count }), [name, &count.to_string()])?;
        }
        return output.table(table);
    };
    let (collection, start) = selected.in_one_collection("ls")?;
    let is_grouped = count_by.is_some();
    if (is_grouped || sum.is_some()) && selected.is_pattern() {
        let flag = if is_grouped { "--count-by" } else { "--sum" };
        return Err(Error::Usage(format!("{flag} {}", selection::NEEDS_FINAL_STAR)));
    }
    let is_searched = filter.is_some();
    let filter = selected.narrow(filter);
    let start = Some(start.to_owned()).filter(|start| !start.is_empty());
    let search = Search { filter, sort, select, count_by, sum, explain };
    let mut is_empty = after.is_none() && limit != Some(0);
    let mut pages = client.documents().list(collection, start).search(search).after(after).at(at);
    let mut warnings = Warnings::new(output);
    let mut all = Findings::default();
    let mut left = limit.unwrap_or(u64::MAX);
    while left > 0 {
        let wanted = if selected.is_pattern() { u64::MAX } else { left };
        let Some(mut documents) = pages.next(&client, wanted).await? else { break };
        documents.retain(|document| selected.contains(&format!("{collection}/{}", document.id)));
        documents.truncate(left as usize);
        pages.coverage().into_iter().for_each(|coverage| warnings.say(coverage));
        add(&mut all, pages.findings());
        is_empty &= documents.is_empty() && pages.findings().groups.iter().flatten().all(|group| group.count == 0);
        for group in pages.findings().groups.iter().flatten().take(left as usize) {
            output.either(group, || match &group.sum {
                None => format!("{}\t{}", label(&group.value), group.count),
                Some(sum) if is_grouped => format!("{}\t{}\t{sum}", label(&group.value), group.count),
                Some(sum) => sum.to_string(),
            })?;
        }
        for document in documents {
            left = left.saturating_sub(1);
            match output.json {
                true => output.compact(&document)?,
                false => output.line(line(&document.id, &document))?,
            }
        }
    }
    all.warning.into_iter().chain(all.explain.as_ref().map(explained)).for_each(|text| output.say(text));
    if let Some(advice) = selected.advice_if_missing().filter(|_| is_empty && !is_searched) {
        return Err(Error::Nothing(advice));
    }
    Ok(())
}

/// The value of a group as JSON. A string loses its quotes, unless it would then look like another value.
fn label(value: &Value) -> String {
    match value {
        Value::String(text) if serde_json::from_str::<Value>(text).is_err() => word(text).into_owned(),
        other => word(&other.to_string()).into_owned(),
    }
}

/// Adds the warning and the explanation of a page to those of the earlier pages.
fn add(all: &mut Findings, page: &Findings) {
    all.warning = all.warning.take().or_else(|| page.warning.clone());
    match (&mut all.explain, &page.explain) {
        (Some(all), Some(page)) => {
            all.examined += page.examined;
            all.took_us += page.took_us;
        }
        (all, page) => all.clone_from(page),
    }
}

fn explained(Explanation { indexes, reason, examined, took_us }: &Explanation) -> String {
    let how = match reason {
        Some(reason) => format!("no index was used: {reason}"),
        None => format!("used the index on {}", indexes.join(" and on ")),
    };
    format!("{how}. The node read {} in {:.1} ms", many(*examined, "document"), *took_us as f64 / 1e3)
}

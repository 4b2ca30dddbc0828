//! `import`: sends the documents of a file to a node, and reports those that it has refused.
//!
//! `form` and `table` turn each form of file into JSON lines. `lines` reads these, and `record` makes a document of each.

mod form;
mod lines;
mod record;
mod table;

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use folkmoot_client::{Body, Client, RequestOptions};
use folkmoot_contract::{Imported, KeptFields, RefusedDocument, WRITES_MAX};
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};
use reqwest::Method;
use serde_json::{Value, json};

pub(crate) use self::lines::LINE_BYTES_MAX;
use self::record::{BadRecord, DocumentLine};
use crate::input;

/// Restore the documents of an export, or load records from JSON or CSV.
///
/// The file can have one JSON object on each line, indented objects, or an array. An object is a line of `export`, a
/// line of `ls --json`, or a plain record. All but the first need --collection. Plain records must keep the rules of
/// the schema.
///
/// A file named .csv or .tsv is a table, whose first row names the fields. A column holds numbers only if that keeps
/// the spelling of all its cells. So 007 and 1.10 stay texts. An empty cell makes no field.
///
/// Existing documents get the exported values; other documents do not change. Schemas are written first, wherever they
/// are in the file. If a document cannot be written, the import reports it and continues. In this case, the exit code
/// is not 0. You can safely run the same import again.
///
/// A quorum must approve the restored values of quorum fields. VMs are restored as stopped, and one with manual
/// failover is pinned to its worker. Tasks that a worker had claimed are restored as pending. Fencing tokens are not
/// restored: a new cluster counts them from the beginning. If somebody holds a VM, a task or a lock in this cluster,
/// the import does not change it. The import also keeps the failover of an existing VM, and an
/// existing record of `lock run --once`.
///
/// Some fields cannot go back to an older value, such as a counter that only grows. These fields keep their current
/// value, and the import reports them. An expired field is written again, so its ttl_ms starts again.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot import fleet.jsonl
  folkmoot import people.csv --collection people --id-field email
  zcat fleet.jsonl.gz | folkmoot import
  folkmoot export --connect-file old.connect | folkmoot import -")]
pub struct ImportArgs {
    /// The file, or - for stdin
    #[arg(default_value = "-")]
    file: PathBuf,
    /// The collection for the records that name none
    #[arg(long, value_name = "NAME", value_parser = input::collection)]
    collection: Option<String>,
    /// The field that has the id of a plain record. The field `id` is not stored a second time
    #[arg(long, value_name = "FIELD", default_value = "id", requires = "collection")]
    id_field: String,
    /// Read the file as CSV, whatever its name
    #[arg(long)]
    csv: bool,
    /// Columns of CSV to read as numbers, even if that changes their spelling, such as price,weight
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    numbers: Vec<String>,
    /// The character between the cells of CSV [default: a comma, or a tab for .tsv]
    #[arg(long, value_name = "CHARACTER", value_parser = table::parse_delimiter)]
    delimiter: Option<u8>,
    #[command(flatten)]
    api: ApiArg,
}

const SCHEMAS: &str = "schemas";

/// With its line breaks, a request stays below 1 MiB, which is the default limit of nginx.
const CHUNK_BYTES_MAX: usize = 1_000_000;
/// The maximum number of attempts to send a chunk. Sending a chunk twice does no harm.
const TRIES_MAX: u32 = 5;
const PAUSE: Duration = Duration::from_secs(1);
/// The summary names this many documents, and counts the rest. It always names those that are only partly written.
const NAMED_MAX: usize = 100;

pub async fn import(args: ImportArgs, output: Output) -> Result<(), Error> {
    let client = args.api.client()?;
    let (mut lines, unit) = form::open(&args, output)?;
    let parse = |text: &[u8]| record::parse(text, args.collection.as_deref(), &args.id_field);
    // If the first record needs another option, so do the others.
    if let Some((number, text)) = lines.next()?
        && let Err(BadRecord::NeedsOption(advice)) = parse(&text)
    {
        return Err(Error::Usage(format!("{unit} {number}: {advice}. It reads: {}", form::sample(&text))));
    }
    let mut summary = Summary { unit, ..Summary::default() };
    let mut plain_ids = HashSet::new();
    // A schema must be active before the documents of its collection are written.
    for of_schemas in [true, false] {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        lines.rewind()?;
        while let Some((number, text)) = lines.next()? {
            if of_schemas && !mentions_schemas(&text) && args.collection.as_deref() != Some(SCHEMAS) {
                continue;
            }
            let line = match parse(&text) {
                Ok(line) if (line.collection == SCHEMAS) == of_schemas => line,
                Err(BadRecord::NeedsOption(cause) | BadRecord::Malformed(cause)) if !of_schemas => {
                    summary.malformed += 1;
                    summary.refuse(number, None, &cause, false);
                    continue;
                }
                _ => continue,
            };
            if line.is_plain && !plain_ids.insert(line.id.clone()) {
                summary.refuse(number, Some(&line), &format!("an earlier {unit} has the same id"), false);
                continue;
            }
            if bytes + line.text.len() + 1 > CHUNK_BYTES_MAX || chunk.len() >= WRITES_MAX {
                send(&client, &std::mem::take(&mut chunk), &mut summary, output).await?;
                bytes = 0;
            }
            bytes += line.text.len() + 1;
            chunk.push((number, line));
        }
        send(&client, &chunk, &mut summary, output).await?;
    }
    summary.tell(output)
}

fn mentions_schemas(text: &[u8]) -> bool {
    text.windows(SCHEMAS.len()).any(|window| window == SCHEMAS.as_bytes())
}

async fn send(
    client: &Client,
    lines: &[(u64, DocumentLine)],
    summary: &mut Summary,
    output: Output,
) -> Result<(), Error> {
    let Some((first, _)) = lines.first() else { return Ok(()) };
    let first = *first;
    match post(client, lines).await {
        Ok(imported) => summary.take(lines, imported),
        // At least one document is too long or too deeply nested. To find it, send each half.
        Err(folkmoot_client::Error::Refused(problem)) if matches!(problem.status, 400 | 413 | 422) => match lines {
            [(number, line)] => summary.refuse(*number, Some(line), &problem.to_string(), false),
            _ => {
                for half in lines.chunks(lines.len().div_ceil(2)) {
                    Box::pin(send(client, half, summary, output)).await?;
                }
            }
        },
        Err(error) => {
            summary.list(output);
            output.say(format!("stopped at {} {first}. Fix the cause, then import the file again", summary.unit));
            return Err(error.into());
        }
    }
    Ok(())
}

async fn post(client: &Client, lines: &[(u64, DocumentLine)]) -> Result<Imported, folkmoot_client::Error> {
    let texts = lines.iter().map(|(_, line)| line.text.as_str());
    let body = Body::lines(texts.collect::<Vec<_>>().join("\n"));
    let path = if lines.iter().any(|(_, line)| line.is_plain) { "/v1/import?new_data=true" } else { "/v1/import" };
    let mut tries = 1;
    loop {
        match client.send(Method::POST, path, Some(body.clone()), &RequestOptions::default()).await {
            Err(error) if tries < TRIES_MAX && (error.may_retry() || error.is_unknown()) => tries += 1,
            answer => return client.parse(&answer?),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The result of an import.
#[derive(Debug, Default)]
struct Summary {
    /// What the numbers in its reports count: `line`, `record` or `row`.
    unit: &'static str,
    documents: u64,
    refused: u64,
    /// The number of lines that were refused because they are not documents.
    malformed: u64,
    kept: u64,
    /// Reports on the first refused lines. Each report is stored as text and as JSON.
    problems: Vec<(String, Value)>,
    /// Reports on the first documents in which a field kept its current value. The format is the same as in `problems`.
    differing: Vec<(String, Value)>,
}

impl Summary {
    fn take(&mut self, lines: &[(u64, DocumentLine)], imported: Imported) {
        self.documents += imported.documents as u64;
        for RefusedDocument { index, cause, partial, .. } in imported.refused {
            let Some((number, line)) = lines.get(index) else { continue };
            self.refuse(*number, Some(line), &cause, partial);
        }
        for KeptFields { index, document, fields } in imported.kept {
            let Some((line, _)) = lines.get(index) else { continue };
            self.kept += 1;
            if self.differing.len() < NAMED_MAX {
                let text = format!(
                    "{} {line}: {document} was written, but keeps its current {}",
                    self.unit,
                    fields.join(", ")
                );
                self.differing.push((text, json!({ "line": line, "document": document, "fields": fields })));
            }
        }
    }

    /// `document` is `None` if the line is not a document. If `is_partial` is true, `cause` names the document.
    fn refuse(&mut self, line: u64, document: Option<&DocumentLine>, cause: &str, is_partial: bool) {
        self.refused += 1;
        if is_partial || self.problems.len() < NAMED_MAX {
            let document = document.map(DocumentLine::name);
            let unwritten = document.as_ref().filter(|_| !is_partial);
            let what = unwritten.map(|name| format!("{name} was not written: ")).unwrap_or_default();
            let json = json!({ "line": line, "document": document, "cause": cause, "partial": is_partial });
            self.problems.push((format!("{} {line}: {what}{cause}", self.unit), json));
        }
    }

    /// Prints the documents with problems.
    fn list(&self, output: Output) {
        self.differing.iter().chain(&self.problems).for_each(|(text, _)| output.say(text));
        let unnamed = self.kept + self.refused - (self.differing.len() + self.problems.len()) as u64;
        if unnamed > 0 {
            output.say(format!("and {unnamed} more"));
        }
    }

    fn tell(self, output: Output) -> Result<(), Error> {
        self.list(output);
        let json = |named: &[(String, Value)]| named.iter().map(|(_, json)| json.clone()).collect::<Value>();
        let json = json!({
            "documents": self.documents, "refused": self.refused,
            "problems": json(&self.problems), "kept": json(&self.differing),
        });
        output.either(&json, || many(self.documents, "document"))?;
        let said = format!("{} could not be imported", many(self.refused, self.unit));
        match self.refused {
            0 => Ok(()),
            refused if refused == self.malformed => Err(Error::Usage(said)),
            _ => Err(Error::Failed(said)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partly_written_document_is_not_called_unwritten() {
        let lines = [(1, record::parse(br#"{"collection":"c","id":"a","fields":{}}"#, None, "id").unwrap())];
        let refusal = |partial| RefusedDocument { index: 0, document: "c/a".into(), cause: "why".into(), partial };
        let mut summary = Summary { unit: "line", ..Summary::default() };
        let refused = vec![refusal(false), refusal(true)];
        summary.take(&lines, Imported { documents: 0, refused, kept: Vec::new(), clock: String::new() });
        assert_eq!(summary.problems[0].0, "line 1: c/a was not written: why");
        assert_eq!(summary.problems[1].0, "line 1: why");
        assert_eq!(summary.problems[0].1["partial"], false);
        assert_eq!(summary.problems[1].1["partial"], true);
    }
}

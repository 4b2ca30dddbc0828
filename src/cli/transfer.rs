//! `export` and `import`: documents as JSON lines of the form `{"collection","id","fields"}`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use folkmoot_client::{Body, Client, RequestOptions};
use folkmoot_contract::{Imported, KeptFields, RefusedDocument, WRITES_MAX};
use folkmoot_core::document::json;
use folkmoot_node::data::export::portable_collections;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};
use reqwest::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::selection::Documents;

/// Write documents to stdout as JSON lines.
///
/// An export shows one state of the node, whatever is written meanwhile. It holds only values, without clocks, siblings
/// or history. Schemas come first, so that an import knows the types. The exit code is not 0 if the node has not yet
/// received the data of its cluster, or if nobody reads the output for 30 s.
///
/// The collections that describe the running cluster (tokens, members, replicas, conflicts, partitions) are exported
/// only if you name them. Messages, idempotency keys and the cache are left out, and an import cannot write them. For a
/// backup of everything, use `folkmoot checkpoint create`.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot export > fleet.jsonl
  folkmoot export vms tasks | gzip > some.jsonl.gz
  folkmoot export config/app/ 'vms/eu-*'")]
pub struct ExportArgs {
    /// Export only these collections (vms), prefixes (config/app/), patterns ('vms/eu-*') or documents [default: all,
    /// with the exceptions that --help lists]
    #[arg(value_name = "DOCUMENTS")]
    documents: Vec<Documents>,
    #[command(flatten)]
    api: ApiArg,
}

/// Restore the documents of an export.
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
  zcat fleet.jsonl.gz | folkmoot import
  folkmoot export --connect-file old.connect | folkmoot import -")]
pub struct ImportArgs {
    /// The file, or - for stdin
    #[arg(default_value = "-")]
    file: PathBuf,
    #[command(flatten)]
    api: ApiArg,
}

pub async fn export(args: ExportArgs, output: Output) -> Result<(), Error> {
    let client = args.api.client()?;
    let mut printer = ExportPrinter::new(&args.documents, output);
    let collections = collections_of(&client, &args.documents).await?;
    match client.documents().export(&collections, |piece| printer.print_piece(piece)).await {
        Ok(()) => {}
        Err(ExportError::Output(error)) => return Err(error),
        Err(ExportError::Node(error)) => {
            if printer.documents > 0 {
                output.say("the export is incomplete. Run it again, and if its reader is slow, write it to a file");
            }
            return Err(error.into());
        }
    }
    for (documents, _) in printer.selections.iter().filter(|(_, is_found)| !is_found) {
        let empty = || format!("{documents} has no documents to export. `folkmoot ls` lists the collections");
        output.say(format!("warning: {}", documents.advice_if_missing().unwrap_or_else(empty)));
    }
    output.say(many(printer.documents, "document"));
    let too_long = printer.too_long;
    match too_long {
        // A node of version 0.5 only warns.
        _ if client.warning().is_some() => Err(Error::Failed(
            "the export is incomplete, because this node has not yet received the data of its cluster. Export from \
             another node, or wait until this node is ready"
                .to_owned(),
        )),
        0 => Ok(()),
        _ => Err(Error::Failed(format!("{} too large to import", many(too_long, "document")))),
    }
}

/// The collections that can have selected documents. A star does not reach those that describe the running cluster.
async fn collections_of(client: &Client, selections: &[Documents]) -> Result<Vec<String>, Error> {
    let mut collections = BTreeSet::new();
    for documents in selections {
        match documents.collection() {
            Some(collection) => _ = collections.insert(collection.to_owned()),
            None => {
                let all = portable_collections(super::read::collections(client).await?.into_keys());
                collections.extend(all.into_iter().filter(|name| name.starts_with(documents.start())));
            }
        }
    }
    Ok(Vec::from_iter(collections))
}

/// The reason why the download of an export has ended early.
enum ExportError {
    Node(folkmoot_client::Error),
    Output(Error),
}

impl From<folkmoot_client::Error> for ExportError {
    fn from(error: folkmoot_client::Error) -> Self {
        Self::Node(error)
    }
}

/// Prints the lines of an export, and counts them.
struct ExportPrinter {
    output: Output,
    /// The start of a line whose end has not arrived.
    unfinished: Vec<u8>,
    /// The arguments, each with whether it has selected a document. Without any, all lines are printed.
    selections: Vec<(Documents, bool)>,
    documents: u64,
    too_long: u64,
}

/// The members of a line that name its document.
#[derive(Deserialize)]
struct ExportedName {
    collection: String,
    id: String,
}

impl ExportPrinter {
    fn new(selections: &[Documents], output: Output) -> Self {
        let selections = selections.iter().map(|documents| (documents.clone(), false)).collect();
        Self { output, unfinished: Vec::new(), selections, documents: 0, too_long: 0 }
    }

    fn print_piece(&mut self, piece: &[u8]) -> Result<(), ExportError> {
        for part in piece.split_inclusive(|byte| *byte == b'\n') {
            self.unfinished.extend_from_slice(part);
            if self.unfinished.pop_if(|last| *last == b'\n').is_some() {
                let line = String::from_utf8_lossy(&self.unfinished).into_owned();
                self.unfinished.clear();
                self.print_line(line).map_err(ExportError::Output)?;
            }
        }
        Ok(())
    }

    fn print_line(&mut self, line: String) -> Result<(), Error> {
        let ExportedName { collection, id } = serde_json::from_str(&line)
            .map_err(|error| Error::Failed(format!("the node has sent a line that is not a document: {error}")))?;
        let name = format!("{collection}/{id}");
        let mut is_selected = self.selections.is_empty();
        for (_, is_found) in self.selections.iter_mut().filter(|(documents, _)| documents.contains(&name)) {
            *is_found = true;
            is_selected = true;
        }
        if !is_selected {
            return Ok(());
        }
        if line.len() > LINE_BYTES_MAX {
            self.output.say(format!("{name}: over {} MiB, which an import refuses", LINE_BYTES_MAX >> 20));
            self.too_long += 1;
        }
        self.documents += 1;
        self.output.line(line)
    }
}

const SCHEMAS: &str = "schemas";

/// With its line breaks, a request stays below 1 MiB, which is the default limit of nginx.
const CHUNK_BYTES_MAX: usize = 1_000_000;
/// The maximum number of bytes that a node accepts in one import request.
const LINE_BYTES_MAX: usize = 48 << 20;
/// The maximum number of attempts to send a chunk. Sending a chunk twice does no harm.
const TRIES_MAX: u32 = 5;
const PAUSE: Duration = Duration::from_secs(1);
/// The summary names this many documents, and counts the rest. It always names those that are only partly written.
const NAMED_MAX: usize = 100;

pub async fn import(args: ImportArgs, output: Output) -> Result<(), Error> {
    let client = args.api.client()?;
    let mut lines = Lines::open(&args.file)?;
    let mut summary = Summary::default();
    // A schema must be active before the documents of its collection are written.
    for of_schemas in [true, false] {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        lines.rewind()?;
        while let Some((number, text)) = lines.next()? {
            let is_empty = text.strip_prefix(json::BOM.as_bytes()).unwrap_or(&text).trim_ascii().is_empty();
            if is_empty || of_schemas && !mentions_schemas(&text) {
                continue;
            }
            let line = match parse(&text) {
                Ok(line) if (line.collection == SCHEMAS) == of_schemas => line,
                Err(cause) if !of_schemas => {
                    summary.malformed += 1;
                    summary.refuse(number, None, &cause, false);
                    continue;
                }
                _ => continue,
            };
            if bytes + text.len() > CHUNK_BYTES_MAX || chunk.len() >= WRITES_MAX {
                send(&client, &std::mem::take(&mut chunk), &mut summary, output).await?;
                bytes = 0;
            }
            bytes += text.len();
            chunk.push((number, line));
        }
        send(&client, &chunk, &mut summary, output).await?;
    }
    summary.tell(output)
}

fn mentions_schemas(text: &[u8]) -> bool {
    text.windows(SCHEMAS.len()).any(|window| window == SCHEMAS.as_bytes())
}

/// A line that names a document. Its values stay text, because parsed they could take a hundred times the memory.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DocumentLine {
    collection: String,
    id: String,
    #[serde(rename = "fields")]
    _fields: BTreeMap<String, IgnoredAny>,
    #[serde(default, rename = "expired_fields")]
    _expired_fields: Vec<String>,
    #[serde(skip)]
    text: String,
}

fn parse(text: &[u8]) -> Result<DocumentLine, String> {
    if text.len() > LINE_BYTES_MAX {
        return Err(format!("it is over {LINE_BYTES_MAX} bytes"));
    }
    let text = std::str::from_utf8(text).map_err(|error| format!("it is not a document: {error}"))?;
    // Leave the check of the names to the node. Some names are valid in a body but not in a URL.
    let line: DocumentLine = json::parse(text).map_err(|error| match error.is_inexact {
        true => error.cause,
        false => format!("it is not a document: {error}"),
    })?;
    Ok(DocumentLine { text: json::without_bom(text).trim().to_owned(), ..line })
}

/// Reads a file line by line, and counts the lines. The file can be read several times.
#[derive(Debug)]
struct Lines {
    file: BufReader<File>,
    start: u64,
    number: u64,
}

impl Lines {
    fn open(path: &Path) -> Result<Self, Error> {
        let opened = match path.as_os_str() == "-" {
            true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
            false => File::open(path),
        };
        let shown = path.display();
        let mut file = opened.map_err(|error| Error::Usage(format!("cannot open {shown}: {error}")))?;
        let start = match file.stream_position() {
            Ok(start) => start,
            // A pipe can be read only once, so copy it to a file.
            Err(_) => {
                let copied = spool(file).map_err(|error| format!("cannot copy {shown} to a temporary file: {error}"));
                file = copied.map_err(|error| Error::Failed(format!("{error}. Import from a file instead")))?;
                0
            }
        };
        Ok(Self { file: BufReader::new(file), start, number: 0 })
    }

    fn rewind(&mut self) -> Result<(), Error> {
        self.number = 0;
        self.file.seek(SeekFrom::Start(self.start)).map(drop).map_err(|error| self.unreadable(&error))
    }

    /// Reads the next line. A line that is too long is truncated to one byte over the limit, so `parse` still refuses
    /// it.
    fn next(&mut self) -> Result<Option<(u64, Vec<u8>)>, Error> {
        let mut line = Vec::new();
        let read = (&mut self.file).take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line);
        let read = read.and_then(|read| match line.len() > LINE_BYTES_MAX && !line.ends_with(b"\n") {
            true => self.file.skip_until(b'\n').map(|_| read),
            false => Ok(read),
        });
        self.number += 1;
        match read {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some((self.number, line))),
            Err(error) => Err(self.unreadable(&error)),
        }
    }

    fn unreadable(&self, error: &io::Error) -> Error {
        Error::Failed(format!("line {}: cannot be read: {error}", self.number))
    }
}

fn spool(mut pipe: File) -> io::Result<File> {
    let mut file = tempfile::tempfile()?;
    io::copy(&mut pipe, &mut file)?;
    Ok(file)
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
            output.say(format!("stopped at line {first}. Fix the cause, then import the file again"));
            return Err(error.into());
        }
    }
    Ok(())
}

async fn post(client: &Client, lines: &[(u64, DocumentLine)]) -> Result<Imported, folkmoot_client::Error> {
    let texts = lines.iter().map(|(_, line)| line.text.as_str());
    let body = Body::lines(texts.collect::<Vec<_>>().join("\n"));
    let mut tries = 1;
    loop {
        match client.send(Method::POST, "/v1/import", Some(body.clone()), &RequestOptions::default()).await {
            Err(error) if tries < TRIES_MAX && (error.may_retry() || error.is_unknown()) => tries += 1,
            answer => return client.parse(&answer?),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The result of an import.
#[derive(Debug, Default)]
struct Summary {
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
                let text = format!("line {line}: {document} was written, but keeps its current {}", fields.join(", "));
                self.differing.push((text, json!({ "line": line, "document": document, "fields": fields })));
            }
        }
    }

    /// `document` is `None` if the line is not a document. If `is_partial` is true, `cause` names the document.
    fn refuse(&mut self, line: u64, document: Option<&DocumentLine>, cause: &str, is_partial: bool) {
        self.refused += 1;
        if is_partial || self.problems.len() < NAMED_MAX {
            let document = document.map(name);
            let unwritten = document.as_ref().filter(|_| !is_partial);
            let what = unwritten.map(|name| format!("{name} was not written: ")).unwrap_or_default();
            let json = json!({ "line": line, "document": document, "cause": cause, "partial": is_partial });
            self.problems.push((format!("line {line}: {what}{cause}"), json));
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
        let said = format!("{} could not be imported", many(self.refused, "line"));
        match self.refused {
            0 => Ok(()),
            refused if refused == self.malformed => Err(Error::Usage(said)),
            _ => Err(Error::Failed(said)),
        }
    }
}

fn name(document: &DocumentLine) -> String {
    format!("{}/{}", document.collection, document.id)
}

#[cfg(test)]
mod tests {
    use folkmoot_node::data::export::schemas_first;

    use super::*;

    #[test]
    fn an_export_starts_with_schemas_and_skips_internal_collections() {
        let names = ["members", "vms", "schemas", "tasks", "locks", "conflicts"].map(String::from);
        assert_eq!(schemas_first(portable_collections(names.into_iter())), ["schemas", "locks", "tasks", "vms"]);
        assert_eq!(schemas_first(["b", "schemas", "a", "b"].map(String::from).into()), ["schemas", "a", "b"]);
    }

    #[test]
    fn a_partly_written_document_is_not_called_unwritten() {
        let lines = [(1, parse(br#"{"collection":"c","id":"a","fields":{}}"#).unwrap())];
        let refusal = |partial| RefusedDocument { index: 0, document: "c/a".into(), cause: "why".into(), partial };
        let mut summary = Summary::default();
        let refused = vec![refusal(false), refusal(true)];
        summary.take(&lines, Imported { documents: 0, refused, kept: Vec::new(), clock: String::new() });
        assert_eq!(summary.problems[0].0, "line 1: c/a was not written: why");
        assert_eq!(summary.problems[1].0, "line 1: why");
        assert_eq!(summary.problems[0].1["partial"], false);
        assert_eq!(summary.problems[1].1["partial"], true);
    }

    #[test]
    fn the_error_for_a_bad_line_names_the_cause() {
        assert!(parse(br#"{"collection":"vms","id":"a"}"#).unwrap_err().contains("fields"));
        assert!(parse(b"nonsense \xff").unwrap_err().starts_with("it is not a document"));
        assert_eq!(name(&parse(br#"{"collection":"vms","id":"a/b","fields":{"x":1}}"#).unwrap()), "vms/a/b");
    }

    #[test]
    fn lines_can_be_read_twice_and_reading_continues_after_an_oversized_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let long = "x".repeat(LINE_BYTES_MAX + 5);
        std::fs::write(file.path(), format!("a\n\n{long}\n\u{fffd}\nlast")).unwrap();
        let mut lines = Lines::open(file.path()).unwrap();
        for _ in 0..2 {
            lines.rewind().unwrap();
            let mut lengths = Vec::new();
            while let Some((number, line)) = lines.next().unwrap() {
                lengths.push((number, line.len()));
            }
            assert_eq!(lengths, [(1, 2), (2, 1), (3, LINE_BYTES_MAX + 1), (4, 4), (5, 4)]);
        }
    }
}

//! `export`: prints documents as JSON lines of the form `{"collection","id","fields"}`.

use std::collections::BTreeSet;

use clap::Args;
use folkmoot_client::Client;
use folkmoot_node::data::export::portable_collections;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};
use serde::Deserialize;

use crate::import::LINE_BYTES_MAX;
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
}

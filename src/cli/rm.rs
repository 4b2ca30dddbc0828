//! `rm`: deletes one document, or all selected documents after a confirmation.

use clap::Args;
use folkmoot_client::{Client, WriteOptions};
use folkmoot_core::document::Address;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};
use futures::{StreamExt, stream};
use serde_json::json;

use crate::deletion::{confirm, count_with_examples};
use crate::selection::Documents;
use crate::write::{WriteFlags, describe};

/// Deletions that run at the same time share a write to the disk.
const AT_ONCE: usize = 16;
/// The command explains this many refusals, and counts the rest.
const EXPLAINED_MAX: u64 = 20;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot rm vms/vm-1
  folkmoot ls 'notes/draft-*'          # shows what the next command deletes
  folkmoot rm 'notes/draft-*'          # says how many, and asks
  folkmoot rm notes/ --force           # does not ask, as a script needs it

Several documents are deleted one by one. Documents that are created meanwhile stay.")]
pub struct RmArgs {
    /// A document (vms/vm-1), a collection (vms/), or a pattern in one collection ('vms/eu-*')
    #[arg(value_name = "DOCUMENTS")]
    documents: Documents,
    /// Delete all documents of a collection, a prefix or a pattern without asking
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    flags: WriteFlags,
}

pub async fn rm(RmArgs { documents, force, flags }: RmArgs, output: Output) -> Result<(), Error> {
    let (client, options) = flags.open()?;
    if let Some(address) = documents.address() {
        return output.answer(client.documents().delete(address, &options).await?, describe);
    }
    let request = &options.request;
    if request.if_match.is_some() || request.idempotency_key.is_some() || request.clock.is_some() {
        let flags = "--if-match, --idempotency-key and --clock";
        return Err(Error::Usage(format!("{flags} need one document, as in vms/vm-1")));
    }
    let names = list(&client, &documents).await?;
    if names.is_empty() {
        return Err(Error::Nothing(format!("`{documents}` selects no document: `folkmoot ls` lists the collections")));
    }
    // Ask even for one document, because `rm "jobs/$id"` selects the collection if the variable is empty.
    if !force {
        let plan = format!("this would delete {}", count_with_examples(&names));
        confirm(&plan, "To delete them, add --force", output)?;
    }
    delete_all(&client, &names, &options, output).await
}

async fn list(client: &Client, documents: &Documents) -> Result<Vec<String>, Error> {
    let (collection, start) = documents.in_one_collection("rm")?;
    let mut pages = client.documents().list(collection, Some(start.to_owned()));
    let mut names = Vec::new();
    while let Some(page) = pages.next(client, u64::MAX).await? {
        let found = page.iter().map(|document| format!("{collection}/{}", document.id));
        names.extend(found.filter(|name| documents.contains(name)));
    }
    Ok(names)
}

/// Goes on after a document that must stay, such as a running VM. Stops if the node itself fails.
async fn delete_all(client: &Client, names: &[String], options: &WriteOptions, output: Output) -> Result<(), Error> {
    let delete = async |name: &String| {
        let address = Address::parse(name).map_err(|error| Error::Failed(format!("{name}: {error}")))?;
        Ok::<_, Error>(client.documents().delete(&address, options).await?)
    };
    let mut outcomes = stream::iter(names).map(delete).buffered(AT_ONCE).zip(stream::iter(names));
    let mut deleted = 0u64;
    let mut refused = 0u64;
    while let Some((outcome, name)) = outcomes.next().await {
        match outcome {
            Ok(_) => deleted += 1,
            // Somebody else has deleted it meanwhile.
            Err(Error::Client(error)) if error.status() == Some(404) => {}
            Err(Error::Client(error)) if matches!(error.status(), Some(403 | 409 | 412 | 422 | 423)) => {
                refused += 1;
                if refused <= EXPLAINED_MAX {
                    output.say(format!("{name} was not deleted: {error}"));
                }
            }
            Err(error) => {
                let done = many(deleted, "document");
                output.say(format!("stopped at {name}, after deleting at least {done}. Repeat the command to finish"));
                return Err(error);
            }
        }
    }
    let summary = json!({ "deleted": deleted, "refused": refused });
    output.either(&summary, || format!("deleted {}", many(deleted, "document")))?;
    match refused {
        0 => Ok(()),
        _ => Err(Error::Failed(format!("{} could not be deleted", many(refused, "document")))),
    }
}

//! `rm`: deletes one document, or all selected documents after a confirmation.

use clap::Args;
use folkmoot_client::{Body, Client, WriteOptions};
use folkmoot_contract::url::query;
use folkmoot_contract::{Search, WRITES_MAX};
use folkmoot_core::document::Address;
use folkmoot_core::document::address::split_name;
use folkmoot_core::document::collections::{self, AllowedWrites};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};
use folkmoot_terminal::signals::{Relay, stopped};
use futures::{StreamExt, stream};
use reqwest::Method;
use serde_json::json;

use crate::deletion::{confirm, count_with_examples};
use crate::selection::{Documents, quoted};
use crate::write::{WriteFlags, describe};

/// If the node refuses a batch, this many of its deletions run at the same time, and share requests.
const AT_ONCE: usize = 64;
/// The command explains this many refusals, and counts the rest.
const EXPLAINED_MAX: u64 = 20;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot rm vms/vm-1
  folkmoot ls 'notes/draft-*'          # shows what the next command deletes
  folkmoot rm 'notes/draft-*'          # says how many, and asks
  folkmoot rm 'notes/*' --force        # does not ask, as a script needs it
  folkmoot rm \"=notes/$id\"             # in a script: one document, whatever $id is

With --force, a name must not end with a slash, because \"notes/$id\" would delete the whole
collection if $id is empty. In Folkmoot's own collections, `rm` takes only one document at a time.

The command first lists the names, and then deletes them in batches. It deletes a listed document
even if somebody has changed it or created it again since. Documents with other names stay.")]
pub struct RmArgs {
    /// A document (notes/a), a whole collection (notes/) or prefix (notes/old/), or a pattern ('notes/draft-*')
    #[arg(value_name = "DOCUMENTS")]
    documents: Documents,
    /// Delete all documents of a collection, a prefix or a pattern without asking
    #[arg(long, visible_alias = "yes")]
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
    let (collection, start) = documents.in_one_collection("rm")?;
    check_not_builtin(collection)?;
    if force && documents.ends_with_slash() {
        return Err(Error::Usage(format!(
            "{}, and may be a name whose id is an empty variable. Nothing was changed. To delete all these documents, \
             end with a star: {}",
            extent(&documents, collection),
            quoted(&format!("{documents}*"))
        )));
    }
    let names = list(&client, &documents, collection, start).await?;
    if names.is_empty() {
        return Err(Error::Nothing(format!("`{documents}` selects no document: `folkmoot ls` lists the collections")));
    }
    // Ask even for one document, because `rm "jobs/$id"` selects the collection if the variable is empty.
    if !force {
        let plan = format!("{}: this would delete {}", extent(&documents, collection), count_with_examples(&names));
        let all = if documents.ends_with_slash() { "end with a star, and add --force" } else { "add --force" };
        let advice = format!(
            "To delete one document in a script, write \"={collection}/$id\", which fails if $id is empty. To delete \
             all that are selected, {all}"
        );
        confirm(&plan, &advice, output)?;
    }
    delete_all(&client, &names, &options, output).await
}

/// Running work and the access to the cluster depend on these documents, and a restore cannot bring all of them back.
fn check_not_builtin(collection: &str) -> Result<(), Error> {
    let Some(builtin) = collections::find(collection) else { return Ok(()) };
    let advice = match builtin.writes {
        AllowedWrites::Never | AllowedWrites::NoDeletions => {
            format!("Its documents can only be changed by {}", builtin.owner)
        }
        AllowedWrites::Any | AllowedWrites::OnlyDeletions | AllowedWrites::Definitions => {
            format!("Delete one document at a time, with `folkmoot rm {collection}/ID`")
        }
    };
    Err(Error::Usage(format!(
        "Folkmoot itself uses the collection `{collection}`, so `rm` does not delete many of its documents at once. \
         Nothing was changed. {advice}"
    )))
}

/// Says how far a selection reaches, for a user who may have meant one document.
fn extent(documents: &Documents, collection: &str) -> String {
    match documents.start() {
        _ if documents.is_pattern() => format!("`{documents}` selects ALL names that match"),
        start if start.strip_suffix('/') == Some(collection) => format!("`{documents}` selects the WHOLE collection"),
        start => format!("`{documents}` selects the WHOLE prefix, that is all names that begin with {start}"),
    }
}

async fn list(client: &Client, documents: &Documents, collection: &str, start: &str) -> Result<Vec<String>, Error> {
    let only_ids = Search { select: Some("id".to_owned()), ..Search::default() };
    let mut pages = client.documents().list(collection, Some(start.to_owned())).search(only_ids);
    let mut names = Vec::new();
    while let Some(page) = pages.next(client, u64::MAX).await? {
        let found = page.iter().map(|document| format!("{collection}/{}", document.id));
        names.extend(found.filter(|name| documents.contains(name)));
    }
    Ok(names)
}

/// Goes on after a document that must stay, such as a locked one. Stops at a signal, or if the node itself fails.
async fn delete_all(client: &Client, names: &[String], options: &WriteOptions, output: Output) -> Result<(), Error> {
    let mut removal = Removal { client, options, output, deleted: 0, refused: 0, open: 0 };
    let mut signals = Relay::listen()?;
    for batch in names.chunks(WRITES_MAX) {
        let outcome = tokio::select! {
            outcome = removal.delete_batch(batch) => outcome,
            signal = signals.end() => Err(Error::WithCode(128 + signal.as_raw() as u8, Box::new(stopped()))),
        };
        if let Err(error) = outcome {
            output.say(removal.describe_stop(batch));
            return Err(error);
        }
    }
    let Removal { deleted, refused, .. } = removal;
    let summary = json!({ "deleted": deleted, "refused": refused });
    output.either(&summary, || format!("deleted {}", many(deleted, "document")))?;
    match refused {
        0 => Ok(()),
        _ => Err(Error::Failed(format!("{} could not be deleted", many(refused, "document")))),
    }
}

/// Deletes documents, and counts the outcomes.
struct Removal<'a> {
    client: &'a Client,
    options: &'a WriteOptions,
    output: Output,
    deleted: u64,
    refused: u64,
    /// The number of documents at the end of the current batch that have no outcome yet.
    open: usize,
}

impl Removal<'_> {
    async fn delete_batch(&mut self, names: &[String]) -> Result<(), Error> {
        self.open = names.len();
        let writes = names.iter().filter_map(|name| split_name(name));
        let writes = writes.map(|(collection, id)| json!({ "op": "delete", "collection": collection, "id": id }));
        let body = Body::json(json!({ "writes": Vec::from_iter(writes) }));
        let durability = self.options.durability.map(|it| it.to_string());
        let path = format!("/v1/batch{}", query(&json!({ "durability": durability })));
        match self.client.send(Method::POST, &path, Some(body), &self.options.request).await {
            Ok(_) => self.deleted += names.len() as u64,
            // A batch is refused as a whole if one document must stay or is gone, or if it has too many values.
            Err(error) if must_stay(&error) || matches!(error.status(), Some(404 | 413)) => {
                self.delete_each(names).await?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    async fn delete_each(&mut self, names: &[String]) -> Result<(), Error> {
        let Self { client, options, .. } = *self;
        let delete = async |name: &String| {
            let address = Address::parse(name).map_err(|error| Error::Failed(format!("{name}: {error}")))?;
            Ok::<_, Error>(client.documents().delete(&address, options).await?)
        };
        let mut outcomes = stream::iter(names).map(delete).buffered(AT_ONCE).zip(stream::iter(names));
        while let Some((outcome, name)) = outcomes.next().await {
            match outcome {
                Ok(_) => self.deleted += 1,
                // Somebody else has deleted it meanwhile.
                Err(Error::Client(error)) if error.status() == Some(404) => {}
                Err(Error::Client(error)) if must_stay(&error) => {
                    self.refused += 1;
                    if self.refused <= EXPLAINED_MAX {
                        self.output.say(format!("{name} was not deleted: {error}"));
                    }
                }
                Err(error) => return Err(error),
            }
            self.open -= 1;
        }
        Ok(())
    }

    /// Says what is known after a stop within `batch`. The node may have applied each deletion that was already sent.
    fn describe_stop(&self, batch: &[String]) -> String {
        format!(
            "stopped at {}, after deleting {}. Up to {} more may be deleted too: `folkmoot ls` shows what is left. \
             Repeat the command to finish",
            batch[batch.len() - self.open.max(1)],
            many(self.deleted, "document"),
            self.open
        )
    }
}

fn must_stay(error: &folkmoot_client::Error) -> bool {
    matches!(error.status(), Some(403 | 409 | 412 | 422 | 423))
}

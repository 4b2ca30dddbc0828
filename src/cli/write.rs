//! `put`, `patch`, `incr`, `set`: each command sends one write and prints its receipt.

use clap::{Args, Subcommand};
use folkmoot_client::{Body, Client, RequestOptions, WriteOptions};
use folkmoot_contract::base::lock::FencingToken;
use folkmoot_contract::base::shell;
use folkmoot_contract::{Consistency, Durability, Receipt};
use folkmoot_core::document::field_path::{FieldPath, Step};
use folkmoot_core::document::{Address, Edit};
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde_json::Value;

use crate::input;
use crate::selection;
use crate::shared_args::IdempotencyKeyArg;

/// The arguments that all write commands share.
#[derive(Debug, Args)]
pub struct WriteArgs {
    /// The document's name, as collection/id
    #[arg(value_name = "DOCUMENT", value_parser = selection::one)]
    address: Address,
    #[command(flatten)]
    flags: WriteFlags,
}

// The options of a write. This is not a doc comment, because clap would print it as the help of a command.
#[derive(Debug, Args)]
pub struct WriteFlags {
    /// The durability that the write needs. `memory`: it is in the node's memory. `local` (the default): it is on the
    /// node's disk. `replicas:N`: it is on N disks, and all ephemeral members count as one. `quorum` (only for `patch`):
    /// a quorum has decided it
    #[arg(long, value_name = "memory|local|replicas:N|quorum")]
    durability: Option<Durability>,
    /// Write only if the document still has this ETag (exit code 5 if not)
    #[arg(long, value_name = "ETAG", value_parser = etag)]
    if_match: Option<String>,
    /// The Folkmoot-Clock of an earlier answer. The node waits until it has all writes up to this clock
    #[arg(long, value_name = "CLOCK")]
    clock: Option<String>,
    #[command(flatten)]
    key: IdempotencyKeyArg,
    #[command(flatten)]
    api: ApiArg,
}

/// Write every field of a document, and remove the others.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot put vms/vm-1 '{\"power_state\":\"running\",\"labels\":[\"gpu\",\"eu\"]}'
  folkmoot put vms/vm-1 - < vm.json
  folkmoot put notes/today '{}' --durability replicas:2")]
pub struct PutArgs {
    #[command(flatten)]
    write: WriteArgs,
    /// An object of fields, or - to read it from stdin
    fields: String,
    /// Write only the values that differ from those that the node shows
    #[arg(long)]
    diff: bool,
}

/// Change some fields of a document.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot patch vms/vm-1 '{\"status\":\"idle\",\"note\":null}'  # merge patch (RFC 7396): null removes
  folkmoot patch vms/vm-1 --json-patch '[{\"op\":\"replace\",\"path\":\"/status\",\"value\":\"idle\"}]'
  folkmoot patch machines/7 '{\"host\":\"ash\"}' --durability quorum --token 7  # a quorum decides
  folkmoot patch vms/vm-1 --ops '[{\"field\":\"restarts\",\"incr\":1},{\"field\":\"labels\",\"add\":\"gpu\"}]'")]
pub struct PatchArgs {
    #[command(flatten)]
    write: WriteArgs,
    /// The patch, or - to read it from stdin
    patch: String,
    /// The patch is a JSON Patch (RFC 6902)
    #[arg(long, conflicts_with = "ops")]
    json_patch: bool,
    /// The patch is a list of operations: set, unset, incr, add, remove or splice
    #[arg(long)]
    ops: bool,
    /// Create the document if it is missing. Without this option, a missing document gives exit code 4
    #[arg(long)]
    upsert: bool,
    /// Write only the values that differ from those that the node shows
    #[arg(long)]
    diff: bool,
    /// For --durability quorum: the token of the document's lock
    #[arg(long)]
    token: Option<u64>,
}

/// Add a number to a counter. Concurrent increments add up. Creates the document and the counter if they are missing.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot incr vms/vm-1 restarts
  folkmoot incr pools/eu slots_free -4
  folkmoot incr stats/today orders --idempotency-key order-1041  # a repeat does not count
  folkmoot incr jobs/7 env.count  # a counter inside an object
  folkmoot incr stats/today 'visits[\"example.org\"]'")]
pub struct IncrArgs {
    #[command(flatten)]
    write: WriteArgs,
    /// The counter: a field, or a key of a field
    field: String,
    /// The number to add
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
}

/// The arguments of `set add` and `set rm`.
#[derive(Debug, Args)]
pub struct ElementsArgs {
    #[command(flatten)]
    write: WriteArgs,
    /// The set
    field: String,
    /// The elements. An element that is valid JSON is read as JSON. Any other element is read as text
    #[arg(required = true)]
    elements: Vec<String>,
}

pub async fn put(PutArgs { write, fields, diff }: PutArgs, output: Output) -> Result<(), Error> {
    let fields = input::fields(&fields)?;
    let (client, address, options) = write.open()?;
    output.answer(client.documents().put(&address, fields, &WriteOptions { diff, ..options }).await?, describe)
}

pub async fn patch(args: PatchArgs, output: Output) -> Result<(), Error> {
    let patch = match (args.json_patch, args.ops) {
        (true, _) => Body::json_patch(Value::Array(input::operations(&args.patch)?)),
        (_, true) => Body::operations(Value::Array(input::operations(&args.patch)?)),
        _ => Body::merge_patch(Value::Object(input::fields(&args.patch)?)),
    };
    let (client, address, options) = args.write.open()?;
    let token = args.token.map(FencingToken::new);
    let options = WriteOptions { upsert: args.upsert, diff: args.diff, token, ..options };
    output.answer(client.documents().patch(&address, patch, &options).await?, describe)
}

pub async fn incr(IncrArgs { write, field, by }: IncrArgs, output: Output) -> Result<(), Error> {
    let path = FieldPath::parse(&field).map_err(|error| Error::Usage(error.to_string()))?;
    let name = path.field().unwrap_or_default();
    let as_name = format!("doc[{}]", Value::from(field.as_str()));
    let as_name = shell::quote(&as_name);
    let increment = match path.steps() {
        [] => Edit::incr(name, by),
        [Step::Key(key)] => Edit::incr_key(name, key, by),
        _ => {
            return Err(Error::Usage(format!(
                "a counter is a field, or a key of a field, and `{field}` lies deeper. For a \
                 field with this name, write {as_name}"
            )));
        }
    };
    let (client, address, options) = write.open()?;
    if name != field && has_field(&client, &address, &field).await? {
        return Err(Error::Usage(format!("the document has a field named `{field}`: write {as_name} to count there")));
    }
    let options = WriteOptions { upsert: true, ..options };
    output.answer(client.documents().edit(&address, vec![increment], &options).await?, describe)
}

async fn has_field(client: &Client, address: &Address, field: &str) -> Result<bool, Error> {
    match client.documents().get(address, Consistency::default(), &RequestOptions::default()).await {
        Err(error) if error.status() == Some(404) => Ok(false),
        document => Ok(document?.fields.contains_key(field)),
    }
}

/// Add elements to a set in a document, or remove them.
///
/// To set the value of a field, use `folkmoot put` or `folkmoot patch`.
#[derive(Debug, Subcommand)]
pub enum SetCommand {
    /// Add elements to a set. If an element is added and removed concurrently, it stays in the set. A missing document
    /// or set is created.
    ///
    /// If the field holds a list and no schema declares the field, the list becomes a set. Its elements are sorted, and
    /// duplicates are removed. To append to a list, use `patch --json-patch` with the path `/FIELD/-`.
    #[command(after_long_help = "\
Examples:
  folkmoot set add vms/vm-1 labels gpu eu
  folkmoot set add vms/vm-1 ports 8080 '\"8080\"'  # adds a number and a string")]
    Add(ElementsArgs),
    /// Remove elements from a set.
    Rm(ElementsArgs),
}

pub async fn add(ElementsArgs { write, field, elements }: ElementsArgs, output: Output) -> Result<(), Error> {
    let edits = on_elements(&elements, |element| Edit::add(&field, element))?;
    edit(write, edits, true, output).await
}

pub async fn remove(ElementsArgs { write, field, elements }: ElementsArgs, output: Output) -> Result<(), Error> {
    let edits = on_elements(&elements, |element| Edit::remove(&field, element))?;
    edit(write, edits, false, output).await
}

fn on_elements(elements: &[String], edit: impl Fn(Value) -> Edit) -> Result<Vec<Edit>, Error> {
    elements.iter().map(|element| Ok(edit(input::value(element)?))).collect()
}

async fn edit(write: WriteArgs, edits: Vec<Edit>, upsert: bool, output: Output) -> Result<(), Error> {
    let (client, address, options) = write.open()?;
    output.answer(client.documents().edit(&address, edits, &WriteOptions { upsert, ..options }).await?, describe)
}

impl WriteArgs {
    fn open(self) -> Result<(Client, Address, WriteOptions), Error> {
        let (client, options) = self.flags.open()?;
        Ok((client, self.address, options))
    }
}

impl WriteFlags {
    pub fn open(self) -> Result<(Client, WriteOptions), Error> {
        let request = RequestOptions {
            clock: self.clock,
            if_match: self.if_match,
            idempotency_key: self.key.idempotency_key,
            ..RequestOptions::default()
        };
        let options = WriteOptions { durability: self.durability, request, ..WriteOptions::default() };
        Ok((self.api.client()?, options))
    }
}

/// An empty variable must not turn into a write without a condition.
fn etag(text: &str) -> Result<String, &'static str> {
    // `jq -r` prints `null` for a member that is missing.
    if ["", "null"].contains(&text.trim()) {
        return Err("this is no ETag. `folkmoot --json get DOCUMENT` has the current one, and a past version has none");
    }
    Ok(text.to_owned())
}

/// Formats the receipt as text. The text omits the write id, which only --json shows.
pub fn describe(Receipt { dot, durability, version, put_as_edit, replayed, .. }: &Receipt) -> String {
    let mut outcome = match (version, dot) {
        (Some(version), _) => format!("decided by a quorum, version {version}"),
        (None, None) => String::from("nothing to write: the document already has these values"),
        (None, Some(_)) => match durability {
            Durability::Replicas(1) => String::from("saved on 1 node"),
            Durability::Replicas(count) => format!("saved on {count} nodes"),
            Durability::Memory => String::from("written on this node, but not saved yet"),
            Durability::Local | Durability::Quorum => String::from("saved on this node"),
        },
    };
    if *put_as_edit {
        outcome += "; this put counts as an edit, so a concurrent deletion wins over it";
    }
    if *replayed {
        format!("{outcome} (by an earlier command with this key; nothing was written again)")
    } else {
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_parsed_as_json_if_possible() {
        let edits = on_elements(&["8080".into(), "gpu".into()], |element| Edit::add("ports", element)).unwrap();
        assert_eq!(edits, [Edit::add("ports", 8080), Edit::add("ports", "gpu")]);
    }

    #[test]
    fn a_receipt_without_a_dot_wrote_nothing() {
        let receipt = Receipt {
            dot: None,
            clock: Default::default(),
            durability: Durability::Local,
            version: None,
            put_as_edit: false,
            replayed: false,
        };
        assert!(describe(&receipt).starts_with("nothing to write"));
        let dot = "12D3KooWCkZ6LM3TmmLHEvaY1uADyUGMJ1HKwYdNHuuab6a2shEY/ad3de6d238301ccb5ba35cbef9818ad0:1";
        let written = Receipt { dot: Some(dot.to_owned()), ..receipt.clone() };
        assert_eq!(describe(&written), "saved on this node");
        assert!(describe(&Receipt { put_as_edit: true, ..written.clone() }).contains("counts as an edit"));
        assert_eq!(describe(&Receipt { durability: Durability::Replicas(3), ..written }), "saved on 3 nodes");
        assert_eq!(describe(&Receipt { version: Some(4), ..receipt }), "decided by a quorum, version 4");
    }
}

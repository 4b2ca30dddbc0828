//! `schema`: the types of a collection's fields.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use folkmoot_client::{Client, WriteOptions};
use folkmoot_contract::{CollectionSchema, Document, SchemaEffect};
use folkmoot_core::document::{Address, Schema, builtin};
use folkmoot_core::engine::schemas::COLLECTION;
use folkmoot_core::query;
use folkmoot_node::data::schemas;
use folkmoot_node::data::schemas::SchemaDryRun;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, Text, many, word};
use serde_json::{Value, json};

use crate::input;
use crate::shared_args::RemoteArgs;

/// Declare the types, indexes and rules of a collection.
///
/// A schema says how concurrent writes of each field merge. Without a schema, the kind of write decides the type of a
/// field. Schemas are replicated: a schema that you store on one node applies on all nodes.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot schema put jobs jobs.toml --dry-run  # finds errors, and documents that do not fit
  folkmoot schema put jobs jobs.toml
  folkmoot schema show jobs > jobs.toml
  folkmoot schema ls

A schema:
  index = [\"owner\"]  # makes `ls --where` fast for this field
  ttl_delete = true  # deletes a document when its fields with ttl_ms have expired

  [fields.attempts]
  type = \"counter\"
  default = 0  # for documents that lack the field
  renamed_from = [\"tries\"]  # its former names, which still work

  [fields.heartbeat]
  type = \"lww\"
  ttl_ms = 30000")]
pub enum SchemaCommand {
    /// List the declared and the built-in schemas
    Ls,
    /// Print a schema as TOML, in the form that `put` accepts
    Show(CollectionArg),
    /// Create or replace a schema, on all nodes. It is refused if it is incompatible, would delete documents, or if
    /// many documents would break its rules
    Put {
        #[command(flatten)]
        schema: SchemaFile,
        /// Put it even if it deletes documents, or if many documents break its rules
        #[arg(long)]
        force: bool,
        /// Change nothing. Check the schema, list the documents that do not fit it, and count those it would delete
        #[arg(long)]
        dry_run: bool,
        /// With --dry-run, check only the file. Needs no node
        #[arg(long, requires = "dry_run")]
        offline: bool,
    },
    /// Remove a schema, on all nodes. The documents stay
    Rm(CollectionArg),
}

#[derive(Debug, Args)]
pub struct CollectionArg {
    /// The name of the collection
    #[arg(value_parser = input::collection)]
    collection: String,
}

#[derive(Debug, Args)]
pub struct SchemaFile {
    /// The name of the collection
    #[arg(value_parser = input::collection)]
    collection: String,
    /// The schema, as TOML or JSON. `-` reads stdin
    file: PathBuf,
}

pub async fn schema(RemoteArgs { api, command }: RemoteArgs<SchemaCommand>, output: Output) -> Result<(), Error> {
    match command {
        SchemaCommand::Ls => {
            let items = api.client()?.schemas().list().await?.items;
            let table = Table::new(["COLLECTION", "ORIGIN", "DEFINITION"]).wrap(&[2]);
            output.rows(table, &items, |it| [it.collection.clone(), it.origin.clone(), summary(&it.definition)])
        }
        SchemaCommand::Show(CollectionArg { collection }) => {
            show(api.client()?.schemas().get(&collection).await?, output)
        }
        SchemaCommand::Put { schema: file, force, dry_run: false, .. } => {
            let schema = file.read()?;
            warn_of_paths_as_names(&schema, output);
            let definition = schema.to_json();
            let client = api.client()?;
            let receipt = match force {
                true => client.schemas().force(&file.collection, &definition).await?,
                false => client.schemas().set(&file.collection, &definition).await?,
            };
            output.either(&receipt, || format!("the schema of {} is active: {}", file.collection, summary(&definition)))
        }
        SchemaCommand::Rm(CollectionArg { collection }) => {
            let address = Address::new(COLLECTION, &collection).map_err(|error| Error::Usage(error.to_string()))?;
            let receipt = match api.client()?.documents().delete(&address, &WriteOptions::default()).await {
                Err(error) if error.status() == Some(404) => return Err(not_declared(&collection)),
                deleted => deleted?,
            };
            output.either(&receipt, || format!("the schema of {collection} is removed"))
        }
        SchemaCommand::Put { schema: file, dry_run: true, offline, .. } => {
            let schema = file.read()?;
            warn_of_paths_as_names(&schema, output);
            output.say(format!("the schema is valid: {}", summary(&schema.to_json())));
            if offline { Ok(()) } else { check_documents(&api.client()?, &file.collection, schema, output).await }
        }
    }
}

/// A schema gives types only to whole fields, so their names are no paths.
fn warn_of_paths_as_names(schema: &Schema, output: Output) {
    for name in schema.fields.keys().filter(|name| name.contains(['.', '['])) {
        output.say(format!(
            "warning: `{name}` is declared as one field with this name. To give the keys of a field a type, \
                     declare the field as a map"
        ));
    }
}

impl SchemaFile {
    fn read(&self) -> Result<Schema, Error> {
        let (text, place) = match self.file == Path::new("-") {
            true => (input::stdin()?, "stdin".to_owned()),
            false => (input::file(&self.file)?, self.file.display().to_string()),
        };
        // A failed command before a pipe must not erase a schema.
        if text.trim().is_empty() {
            return Err(Error::Usage(format!("{place} is empty. To remove a schema, use `folkmoot schema rm`")));
        }
        let checked = Schema::parse(&text).and_then(|it| schemas::check(&self.collection, &it, &text).map(|()| it));
        checked.map_err(|error| Error::Usage(format!("{place}:{}:{}: {}", error.line, error.column, error.cause)))
    }
}

fn not_declared(collection: &str) -> Error {
    Error::Nothing(match builtin(collection) {
        Some(_) => format!("{collection} has only its built-in schema, which cannot be removed"),
        None => format!("{collection} has no schema: `folkmoot schema ls` lists the schemas"),
    })
}

fn show(
    CollectionSchema { collection, origin, definition, .. }: CollectionSchema,
    output: Output,
) -> Result<(), Error> {
    if origin == "inferred" {
        return Err(Error::Nothing(format!("{collection} has no schema: `folkmoot schema put` declares one")));
    }
    print_definition(&definition, output)
}

/// Prints a schema or a policy so that `put` reads the same. That is TOML, unless it would change a value: TOML has no
/// null, and does not read the escapes of invisible characters in all of its strings.
pub(crate) fn print_definition(definition: &Value, output: Output) -> Result<(), Error> {
    let reads_back = |text: &Block| toml::from_str::<Value>(&text.escaped()).is_ok_and(|read| read == *definition);
    let text = toml::to_string(definition).ok().map(|text| Block(text.trim_end().to_owned()));
    output
        .line(text.filter(|text| !output.json && reads_back(text)).unwrap_or_else(|| Block(format!("{definition:#}"))))
}

/// Compares a schema with the active one, and asks the node what it would do. Only an admin may do that.
async fn check_change(
    client: &Client,
    collection: &str,
    schema: &Schema,
    output: Output,
) -> Result<SchemaEffect, Error> {
    let active = match client.schemas().get(collection).await {
        Err(error) if error.status() == Some(403) => {
            output.say(
                "only an admin can compare it with the active schema, and check deletions and rules across documents",
            );
            return Ok(SchemaEffect::default());
        }
        active => Schema::from_json(&active?.definition.to_string()),
    };
    let active = active.map_err(|error| {
        Error::Failed(format!("cannot read the active schema ({}): use the version of the node", error.cause))
    })?;
    builtin::check_change(collection, &active, schema).map_err(|error| Error::Failed(error.to_string()))?;
    let spanning = schema.rules.iter().filter(|rule| rule.over.is_some() || rule.exclusive.is_some());
    for rule in spanning.filter(|rule| active.rules.contains(rule)) {
        let advice = "`folkmoot conflicts ls` lists the documents that break it";
        output.say(format!("the rule `{}` spans documents, and is active already: {advice}", word(&rule.name)));
    }
    match client.schemas().effect(collection, &schema.to_json()).await {
        Err(error) if error.status() == Some(404) => {
            output.say("this node is too old to check deletions and rules across documents: upgrade it");
            Ok(SchemaEffect::default())
        }
        effect => Ok(effect?),
    }
}

/// Reads the collection page by page, so that the node does no more work at once than for `ls`.
async fn check_documents(client: &Client, collection: &str, schema: Schema, output: Output) -> Result<(), Error> {
    let effect = check_change(client, collection, &schema, output).await?;
    let mut unused = paths_in(collection, &schema);
    // The documents do not show a new name or a new default yet.
    let is_new = |name: &str| schema.default_of(name).is_some() || schema.names(name).nth(1).is_some();
    unused.retain(|(_, path)| !path.field().is_some_and(is_new));
    let trial = SchemaDryRun::new(collection, schema);
    let mut all = 0_u64;
    let mut misfitting = 0_u64;
    let mut check = |document: Document| {
        let name = format!("{collection}/{}", document.id);
        unused.retain(|(_, path)| path.read(&(collection, &*document.id, &document.fields)).is_null());
        let misfits = trial.violations(&name, document.fields);
        all += 1;
        misfitting += u64::from(!misfits.is_empty());
        misfits.iter().try_for_each(|misfit| {
            let line = || format!("{}\t{}", word(&name), word(misfit));
            output.either(&json!({ "document": name, "misfit": misfit }), line)
        })
    };
    let mut pages = client.documents().list(collection, None);
    while let Some(documents) = pages.next(client, u64::MAX).await? {
        documents.into_iter().try_for_each(&mut check)?;
    }
    for (what, path) in unused.iter().filter(|_| all > 0) {
        output.say(format!("no document has the {what} `{path}`. Check its name"));
    }
    if effect.needs_force {
        return Err(Error::Failed(format!(
            "{}. `folkmoot schema put` needs `--force` for this",
            effect.findings.join(". ")
        )));
    }
    if misfitting == 0 && effect.broken > 0 {
        return Err(Error::Failed(format!("{}. You can still put the schema", effect.findings.join(". "))));
    }
    if misfitting > 0 {
        effect.findings.iter().for_each(|finding| output.say(word(finding)));
        let advice = "You can still put the schema. A value that does not fit stays until you write the whole field";
        return Err(Error::Failed(format!("documents that do not fit: {misfitting} of {all}. {advice}")));
    }
    output.say(format!("checked {}: all fit", many(all, "document")));
    Ok(())
}

/// The paths with which a schema names values of its own collection, each with the words for that value.
fn paths_in(collection: &str, schema: &Schema) -> Vec<(&'static str, query::FieldPath)> {
    let indexed = schema.index.iter().map(|text| ("indexed field", text.as_str()));
    let own_rules = schema.rules.iter().filter(|rule| rule.over.as_ref().is_none_or(|it| it.collection == collection));
    let of_rules = own_rules.filter_map(|rule| Some(("rule's value", rule.path()?)));
    let embedded = schema.embed.as_deref().map(|text| ("text to embed", text));
    indexed.chain(of_rules).chain(embedded).map(|(what, text)| (what, query::FieldPath::of_schema(text))).collect()
}

fn summary(definition: &Value) -> String {
    let fields = definition["fields"].as_object().map_or(0, |fields| fields.len());
    let mut parts = vec![many(fields as u64, "field")];
    parts.extend(definition["rules"].as_array().map(|rules| many(rules.len() as u64, "rule")));
    if let Some(indexed) = definition["index"].as_array() {
        parts.extend(indexed.iter().filter_map(Value::as_str).map(|field| format!("index on {}", word(field))));
    }
    let times_ms = definition["fields"].as_object().into_iter().flatten().filter_map(|(_, it)| it["ttl_ms"].as_i64());
    let longest = times_ms.max().filter(|_| definition["ttl_delete"] == true).map(jiff::SignedDuration::from_millis);
    parts.extend(longest.map(|time| format!("ttl_delete after {time:#}")));
    parts.extend(definition["embed"].as_str().map(|field| format!("vectors of {}", word(field))));
    // "0 fields" would sound as if the built-in fields were gone.
    parts[usize::from(fields == 0 && parts.len() > 1)..].join(", ")
}

//! Runs a template. Its functions read from the node, and note what they have read.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use folkmoot_client::{Address, Client, Pages, RequestOptions};
use folkmoot_contract::Consistency;
use folkmoot_contract::{InstanceQuery, InstanceStatus, Search};
use folkmoot_core::document::json::BOM;
use folkmoot_core::document::patch::tree_bytes;
use folkmoot_system::files::{HANDWRITTEN_BYTES_MAX, read_text};
use folkmoot_terminal::exit::Error;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Serde};
use minijinja::{AutoEscape, Environment, ErrorKind, UndefinedBehavior, Value};
use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::Handle;

use super::filters::{self, invalid};
use super::sources::Source;
use crate::instance;

/// A template fails after this many instructions, which is 100 for each of 100,000 instances. Each 64 bytes of text that
/// it creates count as one more, so this also bounds its memory.
const FUEL: u64 = 10_000_000;
/// The depth of blocks, loops and macros. A call of a macro counts five.
const RECURSION_MAX: usize = 250;
const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// The memory of the documents that one call of `docs` returns.
const DOCUMENTS_BYTES_MAX: usize = 256 << 20;
const PAGE: u64 = 1_000;

type Called = Result<Value, minijinja::Error>;
type Function = fn(&Reader, String, &Kwargs) -> Called;

struct Reader {
    client: Client,
    runtime: Handle,
    used: Mutex<BTreeSet<Source>>,
}

/// Fails if the template cannot be read, or has a syntax error.
pub fn check(path: &Path) -> Result<(), Error> {
    let (name, source) = load(path)?;
    environment()?.template_from_named_str(&name, &source).map(drop).map_err(failed)
}

/// Sets `used` also if the template fails, because a change of that data may repair it.
pub async fn render(client: &Client, path: &Path, used: &mut BTreeSet<Source>) -> Result<String, Error> {
    let (name, source) = load(path)?;
    let mut environment = environment()?;
    let reader = Arc::new(Reader { client: client.clone(), runtime: Handle::current(), used: Mutex::default() });
    let functions: [(_, Function); 3] = [("service", Reader::service), ("doc", Reader::doc), ("docs", Reader::docs)];
    for (name, function) in functions {
        let reader = reader.clone();
        environment.add_function(name, move |name: String, options: Kwargs| {
            function(&reader, name, &options).and_then(|value| options.assert_all_used().map(|()| value))
        });
    }
    let of_services = reader.clone();
    environment.add_function("services", move || of_services.services());
    let rendered = tokio::task::spawn_blocking(move || run(&environment, &name, &source)).await;
    used.append(&mut reader.used.lock());
    rendered.map_err(failed)?
}

fn run(environment: &Environment<'_>, name: &str, source: &str) -> Result<String, Error> {
    let template = environment.template_from_named_str(name, source).map_err(failed)?;
    let mut output = LimitedOutput(Vec::new());
    let Err(error) = template.render_captured_to((), &mut output).map(drop) else {
        return String::from_utf8(output.0).map_err(failed);
    };
    Err(match error.kind() {
        ErrorKind::WriteFailure => failed(format!(
            "its result has more than {} MiB. Select fewer documents, or split it into several files",
            OUTPUT_BYTES_MAX >> 20
        )),
        ErrorKind::OutOfFuel => failed(format!(
            "{error}: it takes more than {FUEL} steps. Avoid nested loops, and select documents with `where`"
        )),
        _ => failed(error),
    })
}

/// Refuses to grow beyond [`OUTPUT_BYTES_MAX`].
struct LimitedOutput(Vec<u8>);

impl io::Write for LimitedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > OUTPUT_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Reader {
    /// The available instances of a service. A proxy would refuse its whole file for one instance without a port.
    fn service(&self, name: String, options: &Kwargs) -> Called {
        let service = Some(name);
        let tag = options.get("tag")?;
        let view = |InstanceStatus { instance, address, endpoint, .. }| {
            json!({
                "service": instance.service, "node": instance.node, "id": instance.id, "address": address,
                "port": instance.spec.port, "endpoint": endpoint, "tags": instance.spec.tags,
                "meta": instance.spec.meta,
            })
        };
        let instances = self.instances(InstanceQuery { service, tag, available: Some(true), ..Default::default() })?;
        Ok(Serde(Vec::from_iter(instances.into_iter().filter(|it| it.instance.spec.port != 0).map(view))).into())
    }

    /// The names of the services that have instances.
    fn services(&self) -> Called {
        let instances = self.instances(InstanceQuery::default())?;
        Ok(Serde(BTreeSet::from_iter(instances.into_iter().map(|it| it.instance.service))).into())
    }

    fn doc(&self, name: String, options: &Kwargs) -> Called {
        let default = options.has("default").then(|| options.get::<Value>("default")).transpose()?;
        let address = Address::parse(&name).map_err(invalid)?;
        self.used.lock().insert(Source::Document(address.collection().to_owned(), name));
        match (
            self.runtime.block_on(self.client.documents().get(
                &address,
                Consistency::Session,
                &RequestOptions::default(),
            )),
            default,
        ) {
            (Ok(document), _) => Ok(Serde(document.fields).into()),
            (Err(error), Some(default)) if error.status() == Some(404) => Ok(default),
            (Err(error), _) => Err(invalid(error)),
        }
    }

    /// The fields of the documents of a collection, by their ids.
    fn docs(&self, collection: String, options: &Kwargs) -> Called {
        let search = Search { filter: options.get("where")?, ..Search::default() };
        let mut pages = Pages::new(&collection, None).search(search);
        let mut all = BTreeMap::new();
        let mut bytes = 0;
        self.used.lock().insert(Source::Collection(collection));
        while let Some(page) = self.runtime.block_on(pages.next(&self.client, PAGE)).map_err(invalid)? {
            for document in page {
                let fields = serde_json::Value::Object(document.fields);
                bytes += tree_bytes(&fields);
                all.insert(document.id, fields);
            }
            if bytes > DOCUMENTS_BYTES_MAX {
                let mib = DOCUMENTS_BYTES_MAX >> 20;
                return Err(invalid(format!("the documents take more than {mib} MiB: select fewer with `where`")));
            }
        }
        Ok(Serde(all).into())
    }

    fn instances(&self, query: InstanceQuery) -> Result<Vec<InstanceStatus>, minijinja::Error> {
        self.used.lock().insert(query.service.clone().map_or(Source::Services, Source::Service));
        Ok(self.runtime.block_on(instance::read(&self.client, query)).map_err(invalid)?.0)
    }
}

fn load(path: &Path) -> Result<(String, String), Error> {
    let name = path.display().to_string();
    let source = File::open(path).and_then(|file| read_text(file, HANDWRITTEN_BYTES_MAX));
    let source = source.map_err(|error| Error::Failed(format!("cannot read {name}: {error}")))?;
    // A template that was joined from several files can have a mark at the start of each.
    Ok((name, source.replace(BOM, "")))
}

fn environment<'a>() -> Result<Environment<'a>, Error> {
    let mut environment = Environment::new();
    let syntax = SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).keep_trailing_newline(true).build();
    environment.set_syntax(syntax.map_err(failed)?);
    // A misspelled field must not become an empty setting.
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    filters::add_to(&mut environment);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_fuel(Some(FUEL));
    environment.set_recursion_limit(RECURSION_MAX);
    Ok(environment)
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Failed(format!("the template failed: {error}"))
}

//! Runs a template. Its functions read from the node, and note what they have read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use folkmoot_client::{Address, Client, Pages, RequestOptions};
use folkmoot_contract::Consistency;
use folkmoot_contract::{InstanceQuery, InstanceStatus, Search};
use folkmoot_terminal::exit::Error;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Serde};
use minijinja::{AutoEscape, Environment, ErrorKind, UndefinedBehavior, Value};
use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::Handle;

use super::sources::Source;
use crate::instance;

/// A template fails after this many instructions. That is 1,000 for each of 100,000 instances.
const FUEL: u64 = 100_000_000;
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
    let rendered = tokio::task::spawn_blocking(move || environment.render_named_str(&name, &source, ())).await;
    used.append(&mut reader.used.lock());
    rendered.map_err(failed)?.map_err(failed)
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
        self.used.lock().insert(Source::Collection(collection));
        while let Some(page) = self.runtime.block_on(pages.next(&self.client, PAGE)).map_err(invalid)? {
            all.extend(page.into_iter().map(|document| (document.id, document.fields)));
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
    let source =
        std::fs::read_to_string(path).map_err(|error| Error::Failed(format!("cannot read {name}: {error}")))?;
    Ok((name, source))
}

fn environment<'a>() -> Result<Environment<'a>, Error> {
    let mut environment = Environment::new();
    let syntax = SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).keep_trailing_newline(true).build();
    environment.set_syntax(syntax.map_err(failed)?);
    // A misspelled field must not become an empty setting.
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.add_filter("tojson", to_json);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_fuel(Some(FUEL));
    Ok(environment)
}

/// The library's filter turns an undefined value into `null`, even in strict mode.
fn to_json(value: &Value, indent: Option<Value>, options: Kwargs) -> Called {
    if value.is_undefined() {
        return Err(ErrorKind::UndefinedError.into());
    }
    minijinja::filters::tojson(value, indent, options)
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Failed(format!("the template failed: {error}"))
}

fn invalid(error: impl ToString) -> minijinja::Error {
    minijinja::Error::new(ErrorKind::InvalidOperation, error.to_string())
}

//! Reads a node's settings from flags, `FOLKMOOT_*` variables, `folkmoot.toml` and defaults, in this order of priority.
//!
//! The source of each value is recorded. Error messages and `config show --origin` show this source. Unknown keys are
//! errors, so that the user notices a misspelt key.

use std::path::{Path, PathBuf};

use folkmoot_core::document::toml::check_toml;
use folkmoot_node::{JoinSetting, LISTEN_FOR_OTHER_HOSTS, has_remote_peers};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local::{
    CONFIG_FILE_DEFAULT, check_node_path, data_dir_default, named_config, read_default_config, socket_path, variable,
};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::encryption::KEY_VARIABLE;
use crate::secrets::read_join_file;
use crate::settings::{Given, Layer, NodeSettings, SETTINGS, Setting, Shape, keys};

const VARIABLE_PREFIX: &str = "FOLKMOOT_";
/// This program uses these environment variables, but they are not settings of a node.
const OTHER_VARIABLES: [&str; 8] = [
    "FOLKMOOT_CONFIG",
    "FOLKMOOT_PROGRAM",
    "FOLKMOOT_TRACES",
    "FOLKMOOT_CONNECT",
    "FOLKMOOT_TOKEN",
    "FOLKMOOT_CA_FILE",
    KEY_VARIABLE,
    folkmoot_lab::chaos::NODE_VARIABLE,
];
/// Kubernetes sets these variables in every pod if a service is called `folkmoot`.
const FOREIGN_PREFIXES: [&str; 2] = ["FOLKMOOT_SERVICE_", "FOLKMOOT_PORT"];
/// A name is suggested from this similarity on. It allows one slip in a name of three letters, such as `API`.
const SIMILARITY_MIN: f64 = 0.6;

/// A node's settings, and the source of each.
#[derive(Debug, Clone)]
pub struct Config {
    pub settings: NodeSettings,
    pub given: Layer,
}

/// Reads the settings from all sources.
pub fn load(flags: Layer, file: Option<&Path>, ignored_variable: Option<&str>) -> Result<Config, Error> {
    let [file, variables] = read_sources(&flags, file, ignored_variable)?;
    resolve(defaults(&host_name(), &data_dir_default()), file, variables, flags)
}

/// The data directory of a node without flags. Unlike [`load`], this opens none of the files that the settings name.
pub fn data_dir() -> Result<PathBuf, Error> {
    let [file, variables] = read_sources(&Layer::new(), None, None)?;
    let given = variables.get("data_dir").or(file.get("data_dir"));
    Ok(given.and_then(|given| given.texts.first()).map_or_else(data_dir_default, PathBuf::from))
}

/// True if the sources of a `run` with these arguments set `log_format` to `json`. Unlike [`load`], this ignores all
/// other settings, so that an error in them can be logged in this format.
pub fn asks_for_json_log(arguments: &[String]) -> bool {
    let flag = |name: &str| {
        arguments.iter().enumerate().find_map(|(at, argument)| match argument.strip_prefix(name)? {
            "" => arguments.get(at + 1).cloned(),
            rest => rest.strip_prefix('=').map(str::to_owned),
        })
    };
    let in_file = || {
        let text = match flag("--config").or_else(|| variable("FOLKMOOT_CONFIG")) {
            // A pipe has already been read, and opening it again could block.
            Some(path) => Path::new(&path).is_file().then(|| std::fs::read_to_string(&path))?,
            None => read_default_config().ok()?,
        };
        // The file may be malformed elsewhere, so each line is parsed alone.
        text.ok()?.lines().find_map(|line| from_file(Path::new(""), line).ok()?.remove("log_format")?.texts.pop())
    };
    let format = flag("--log-format").or_else(|| variable("FOLKMOOT_LOG_FORMAT")).or_else(in_file);
    format.as_deref() == Some("json")
}

/// The settings in the file, and those in the variables.
fn read_sources(flags: &Layer, file: Option<&Path>, ignored_variable: Option<&str>) -> Result<[Layer; 2], Error> {
    let mut variables = environment();
    variables.retain(|(name, _)| Some(name.as_str()) != ignored_variable);
    let named = match file {
        Some(file) => Some(file.to_owned()),
        None => named_config()?.map(PathBuf::from),
    };
    let (path, text) = match named.as_deref() {
        Some(path) => (path, std::fs::read_to_string(path)),
        None => (Path::new(CONFIG_FILE_DEFAULT), read_default_config()?),
    };
    let file = match text {
        Ok(text) => from_file(path, &text)?,
        Err(error) if named.is_none() && error.kind() == std::io::ErrorKind::NotFound => Layer::new(),
        Err(error) => return Err(Error::Usage(format!("cannot read {}: {error}", path.display()))),
    };
    let of_variables = from_variables(&variables)?;
    // A relative path in a named file must not create a second node in another directory.
    for key in ["data_dir", "socket"] {
        let is_used = named.is_some() && !flags.contains_key(key) && !of_variables.contains_key(key);
        let text = file.get(key).and_then(|given| given.texts.first()).filter(|_| is_used);
        if let Some(text) = text.filter(|text| key != "socket" || socket_path(Some(text), path).is_some()) {
            check_node_path(Path::new(text), Some(path))?;
        }
    }
    Ok([file, of_variables])
}

/// Merges the sources. A later source overrides an earlier one.
pub fn resolve(defaults: Layer, file: Layer, variables: Layer, flags: Layer) -> Result<Config, Error> {
    let given: Layer = [defaults, file, variables, flags].into_iter().flatten().collect();
    let mut settings = NodeSettings::read(&given)?;
    settings.join.extend(settings.join_file.as_deref().map(read_join_file).transpose()?.map(JoinSetting::String));
    // The daemon reads the file again. This check lets `config show` and a reload refuse a bad file.
    let alerts = settings.alerts_file.as_deref().map(folkmoot_node::AlertSettings::read).transpose();
    alerts.map_err(|error| Error::Usage(error.to_string()))?;
    let is_remote = |join: &JoinSetting| matches!(join, JoinSetting::String(string) if string.is_remote());
    let advertises = settings.advertise.iter().any(|address| folkmoot_node::net::is_exposed(address));
    let spans_hosts = advertises || settings.join.iter().any(is_remote) || has_remote_peers(&settings.data_dir);
    if spans_hosts && given["listen"].origin == "default" {
        settings.listen = vec![LISTEN_FOR_OTHER_HOSTS.to_owned()];
    }
    Ok(Config { settings, given })
}

pub fn defaults(host_name: &str, data_dir: &Path) -> Layer {
    let of_host = |key| match key {
        "data_dir" => Some(data_dir.to_string_lossy().into_owned()),
        "name" => Some(host_name.to_owned()),
        _ => None,
    };
    let given = |&Setting { key, default, .. }: &Setting| {
        let texts = default.map(str::to_owned).or_else(|| of_host(key)).into_iter().collect();
        (key, Given { texts, origin: String::from("default") })
    };
    SETTINGS.iter().map(given).collect()
}

/// Reads the `FOLKMOOT_*` variables. Commas separate the items of a list. An empty variable counts as not set.
pub fn from_variables(variables: &[(String, String)]) -> Result<Layer, Error> {
    let mut layer = Layer::new();
    for (name, value) in meant_as_settings(variables) {
        let Some(key) = known(&name[VARIABLE_PREFIX.len()..].to_ascii_lowercase()) else {
            let advice = suggestion(name).unwrap_or_else(known_keys);
            return Err(Error::Usage(format!("${name} is not a setting; {advice}")));
        };
        let texts = if is_list(key) { split(value) } else { vec![value.clone()] };
        layer.insert(key, Given { texts, origin: format!("${name}") });
    }
    Ok(layer)
}

/// The variables of this process, as far as they are text.
pub fn environment() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// A warning for each `FOLKMOOT_*` variable that this program does not know. A command that ignores a misspelled
/// `FOLKMOOT_API` in silence writes to the wrong node. The warning never has the value, which may be a secret.
pub fn warnings_about(variables: &[(String, String)]) -> Vec<String> {
    let unknown = meant_as_settings(variables).filter(|(name, _)| keys().all(|key| variable_of(key) != *name));
    let warning = |(name, _): &(String, String)| {
        let advice = suggestion(name).unwrap_or_else(|| "unset it, or rename it if it is your own".to_owned());
        format!("warning: ${name} is not a variable of Folkmoot, and is ignored; {advice}")
    };
    unknown.map(warning).collect()
}

/// The `FOLKMOOT_*` variables that have a value, and no other use.
fn meant_as_settings(variables: &[(String, String)]) -> impl Iterator<Item = &(String, String)> {
    variables.iter().filter(|(name, value)| {
        let has_other_use = FOREIGN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            || OTHER_VARIABLES.iter().chain(&super::job::VARIABLES).any(|other| other == name);
        name.starts_with(VARIABLE_PREFIX) && !value.is_empty() && !has_other_use
    })
}

fn variable_of(key: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", key.to_ascii_uppercase())
}

/// Names the variable that is most similar to `name`, unless all are far from it.
fn suggestion(name: &str) -> Option<String> {
    let bare = |name: &str| name.trim_start_matches(VARIABLE_PREFIX).to_ascii_uppercase();
    let all = keys().map(variable_of).chain(OTHER_VARIABLES.map(String::from));
    let rated = all.map(|other| (strsim::normalized_damerau_levenshtein(&bare(name), &bare(&other)), other));
    let (similarity, meant) = rated.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (similarity >= SIMILARITY_MIN).then(|| format!("did you mean ${meant}?"))
}

/// Reads a TOML file. All keys must be at the top level.
pub fn from_file(path: &Path, text: &str) -> Result<Layer, Error> {
    let origin = |at: usize| format!("{}:{}", path.display(), line_of(text, at));
    let wrong = |at: usize, cause: String| Error::Usage(format!("{}: {cause}", origin(at)));
    check_toml(text).map_err(|error| Error::Usage(format!("{}:{}: {}", path.display(), error.line, error.cause)))?;
    let table = DeTable::parse(text)
        .map_err(|error| wrong(error.span().map_or(0, |span| span.start), error.message().to_owned()))?;
    let mut layer = Layer::new();
    for (key, value) in table.get_ref() {
        let at = key.span().start;
        let Some(known) = known(key.get_ref()) else {
            return Err(wrong(at, format!("there is no setting `{}`; {}", key.get_ref(), known_keys())));
        };
        let texts = texts(value).ok_or_else(|| {
            wrong(at, format!("{known}: give a string, a number, a boolean, or, for a list, an array of strings"))
        })?;
        if matches!(value.get_ref(), DeValue::Array(_)) && !is_list(known) {
            return Err(wrong(at, format!("{known}: give one value, not a list")));
        }
        layer.insert(known, Given { texts, origin: origin(at) });
    }
    Ok(layer)
}

fn texts(value: &Spanned<DeValue<'_>>) -> Option<Vec<String>> {
    let scalar = |value: &DeValue<'_>| match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.to_string()),
        DeValue::Boolean(flag) => Some(flag.to_string()),
        _ => None,
    };
    match value.get_ref() {
        DeValue::Array(items) => items.iter().map(|item| scalar(item.get_ref())).collect(),
        other => Some(vec![scalar(other)?]),
    }
}

fn known(key: &str) -> Option<&'static str> {
    keys().find(|known| *known == key)
}

fn known_keys() -> String {
    format!("the settings are {}", keys().collect::<Vec<_>>().join(", "))
}

fn is_list(key: &str) -> bool {
    SETTINGS.iter().any(|setting| setting.key == key && setting.shape == Shape::List)
}

fn split(value: &str) -> Vec<String> {
    value.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

fn line_of(text: &str, at: usize) -> usize {
    text.as_bytes().iter().take(at).filter(|byte| **byte == b'\n').count() + 1
}

pub(super) fn host_name() -> String {
    sysinfo::System::host_name().ok().filter(|name| !name.is_empty()).unwrap_or_else(|| String::from("node"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(file: &str, variables: &[(&str, &str)], flags: Layer) -> Result<Config, Error> {
        let variables: Vec<_> = variables.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
        let file = from_file(Path::new("f.toml"), file)?;
        resolve(defaults("host", Path::new("/d")), file, from_variables(&variables)?, flags)
    }

    fn words(result: Result<Config, Error>) -> String {
        result.unwrap_err().to_string()
    }

    #[test]
    fn the_order_of_priority_is_flag_variable_file_default() {
        let file = "store = \"redb\"\nname = \"from-file\"\nlog = \"warn\"\n";
        let flags = Layer::from([("store", Given { texts: vec!["memory".into()], origin: "--store".into() })]);
        let config = config(file, &[("FOLKMOOT_STORE", "sled"), ("FOLKMOOT_NAME", "from-env")], flags).unwrap();
        assert_eq!(config.settings.store.name(), "memory");
        assert_eq!(config.settings.name, "from-env");
        assert_eq!(config.settings.log, "warn");
        assert_eq!(config.settings.max_clock_skew.0, 500);
        let origins = ["store", "name", "log", "api"].map(|key| config.given[key].origin.as_str());
        assert_eq!(origins, ["--store", "$FOLKMOOT_NAME", "f.toml:3", "default"]);
    }

    #[test]
    fn a_bad_value_names_the_line_or_the_variable() {
        let none = Layer::new;
        assert!(words(config("\nstore = \"disk\"\n", &[], none())).starts_with("f.toml:2: store: `disk`"));
        assert!(words(config("", &[("FOLKMOOT_API", "here")], none())).starts_with("$FOLKMOOT_API: api: `here`"));
        assert!(words(config("a = 1\n", &[], none())).starts_with("f.toml:1: there is no setting `a`"));
        assert!(words(config("", &[("FOLKMOOT_STROE", "x")], none())).starts_with("$FOLKMOOT_STROE"));
        assert!(words(config("name = \"a\"\nstore =\n", &[], none())).starts_with("f.toml:2: "));
        assert!(words(config("name = [\"a\"]\n", &[], none())).starts_with("f.toml:1: name"));
        assert!(words(config("name = { a = 1 }\n", &[], none())).starts_with("f.toml:1: name"));
    }

    #[test]
    fn unrelated_and_empty_variables_are_ignored() {
        let config = config(
            "",
            &[
                ("FOLKMOOT_PORT", "tcp://10.0.0.1:7117"),
                ("FOLKMOOT_SERVICE_HOST", "10.0.0.1"),
                ("FOLKMOOT_TRACES", "/t"),
                ("FOLKMOOT_PROGRAM", "/p"),
                ("FOLKMOOT_CONNECT", "fmc1"),
                ("FOLKMOOT_TOKEN", "fmt1_"),
                ("FOLKMOOT_CA_FILE", "/ca.pem"),
                ("FOLKMOOT_STORE", ""),
                ("HOME", "/h"),
            ],
            Layer::new(),
        );
        assert_eq!(config.unwrap().settings.store.name(), "sled");
    }

    #[test]
    fn only_an_unknown_variable_gets_a_warning_which_names_a_similar_one() {
        let warnings = |name: &str| warnings_about(&[(name.to_owned(), "s3cret".to_owned())]).concat();
        for (name, advice) in [
            ("FOLKMOOT_AIP", "did you mean $FOLKMOOT_API?"),
            ("FOLKMOOT_api", "did you mean $FOLKMOOT_API?"),
            ("FOLKMOOT_DATADIR", "did you mean $FOLKMOOT_DATA_DIR?"),
            ("FOLKMOOT_CONNECTION", "did you mean $FOLKMOOT_CONNECT?"),
            ("FOLKMOOT_XYZZY", "rename it if it is your own"),
        ] {
            let said = warnings(name);
            assert!(said.contains(name) && said.ends_with(advice) && !said.contains("s3cret"), "{said}");
        }
        let others = ["FOLKMOOT_API", "FOLKMOOT_TOKEN", "FOLKMOOT_NODE", "FOLKMOOT_SERVICE_NAME", "HOME"];
        for name in others.into_iter().chain(crate::job::VARIABLES) {
            assert_eq!(warnings(name), "");
        }
    }

    #[test]
    fn lists_come_from_every_source() {
        let file = "join = [\"/ip4/10.0.0.1/tcp/1\", \"/ip4/10.0.0.2/tcp/1\"]\n";
        assert_eq!(config(file, &[], Layer::new()).unwrap().settings.join.len(), 2);
        let variables = [("FOLKMOOT_JOIN", "10.0.0.1:1, /dns4/a/tcp/2,")];
        let settings = config(file, &variables, Layer::new()).unwrap().settings;
        assert_eq!(
            settings.join,
            ["/ip4/10.0.0.1/tcp/1", "/dns4/a/tcp/2"].map(|text| JoinSetting::Address(text.to_owned()))
        );
    }

    #[test]
    fn toml_numbers_and_booleans_are_accepted() {
        let config = config("keep_last = 250\nchaos = true\nmdns = \"off\"\n", &[], Layer::new()).unwrap();
        assert_eq!((config.settings.keep_last, config.settings.chaos), (250, true));
        assert_eq!(config.settings.mdns, Some(false));
    }
}

//! Reads a node's settings from flags, `FOLKMOOT_*` variables, a named file and defaults, in this order of priority.
//!
//! The source of each value is recorded. Error messages and `config show --origin` show this source. Unknown keys are
//! errors, so that the user notices a misspelt key.

use std::fs::File;
use std::path::{Path, PathBuf};

use folkmoot_contract::has_secret;
use folkmoot_core::document::toml::check_toml;
use folkmoot_lab::cluster::SettingFlag;
use folkmoot_node::store::location::{self, Base, unwrapped};
use folkmoot_node::store::permissions;
use folkmoot_node::{JoinSetting, LISTEN_FOR_OTHER_HOSTS, has_remote_peers};
use folkmoot_system::files::{HANDWRITTEN_BYTES_MAX, read_text};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local::{CONFIG_FILE_DEFAULT, data_dir_default, named_config, on_off, variable};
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
const FOREIGN_PREFIXES: [&str; 2] = ["FOLKMOOT_SERVICE_", "FOLKMOOT_PORT_"];
/// For these settings, a script that has lost a value would start an empty node or a second cluster, or leave the data
/// open or without a backup. Each setting of a group can stand in for the others.
const NEVER_EMPTY: [&[&str]; 5] =
    [&["data_dir"], &["join", "join_file"], &["allow"], &["encryption_key_file"], &["checkpoint_to"]];
/// A name with this many slips, as in `FOLKMOT_DATADIR`, was still meant as one of our variables.
const SLIPS_MAX: usize = 2;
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
    let mut variables = environment();
    variables.retain(|(name, _)| Some(name.as_str()) != ignored_variable);
    let sources = [read_file(file)?, from_variables(&variables)?, flags];
    check_empty_variables(&variables, &sources)?;
    let defaults = defaults(&host_name(), &data_dir_in(&sources)?);
    let [file, variables, flags] = sources;
    resolve(defaults, file, variables, flags)
}

/// The data directory of a node without flags. Unlike [`load`], this opens none of the files that the settings name.
pub fn data_dir() -> Result<PathBuf, Error> {
    data_dir_in(&[read_file(None)?, from_variables(&environment())?])
}

fn data_dir_in(sources: &[Layer]) -> Result<PathBuf, Error> {
    let Some(Given { texts, origin, base }) = sources.iter().rev().find_map(|source| source.get("data_dir")) else {
        return data_dir_default().ok_or_else(|| {
            Error::Usage(
                "the default data directory needs HOME. Set it, or name a directory with --data-dir or \
                 FOLKMOOT_DATA_DIR. See \"Check the paths\" in CHANGELOG.md"
                    .to_owned(),
            )
        });
    };
    location::path(texts.concat(), base).map_err(|cause| Error::Usage(format!("{origin}: data_dir: {cause}")))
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
        let path = location::path(flag("--config").or_else(|| variable("FOLKMOOT_CONFIG"))?, &Base::WorkingDir).ok()?;
        // A pipe has already been read, and opening it again could block.
        let text = path.is_file().then(|| read_text(File::open(&path)?, HANDWRITTEN_BYTES_MAX))?;
        // The file may be malformed elsewhere, so each line is parsed alone.
        text.ok()?.lines().find_map(|line| from_file(Path::new(""), line).ok()?.remove("log_format")?.texts.pop())
    };
    let format = flag("--log-format").or_else(|| variable("FOLKMOOT_LOG_FORMAT")).or_else(in_file);
    format.as_deref().map(unwrapped) == Some("json")
}

/// Fails if the working directory has a settings file that the user has not named. It may have come with a cloned
/// repository, and could open the user's data to strangers. To ignore it would start another node than its author means.
pub fn check_working_dir() -> Result<(), Error> {
    if named_config()?.is_some() || std::fs::symlink_metadata(CONFIG_FILE_DEFAULT).is_err() {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "the working directory has a {CONFIG_FILE_DEFAULT}, which is used only if you name it, because a stranger may \
         have written it. If you trust the file, add `--config {CONFIG_FILE_DEFAULT}`, or set FOLKMOOT_CONFIG to its \
         absolute path, as `folkmoot mcp` needs. To do without it, set FOLKMOOT_CONFIG=/dev/null. See \"Name the \
         settings file\" in CHANGELOG.md"
    )))
}

/// The settings in the file that `flag` or `FOLKMOOT_CONFIG` names.
fn read_file(flag: Option<&Path>) -> Result<Layer, Error> {
    let named = match flag {
        Some(path) => Some(path.to_owned()),
        None => named_config()?,
    };
    let Some(path) = named else { return check_working_dir().map(|()| Layer::new()) };
    let unusable = |error| Error::Usage(format!("cannot read the settings in {}: {error}", path.display()));
    let file = permissions::open(&path).map_err(unusable)?;
    let layer = from_file(&path, &read_text(&file, HANDWRITTEN_BYTES_MAX).map_err(unusable)?)?;
    let is_secret = |key: &str, text: &str| has_secret(text) || key == "embeddings" && text.contains('@');
    if layer.iter().any(|(key, given)| given.texts.iter().any(|text| is_secret(key, text))) {
        permissions::check_secret(&file, &path).map_err(unusable)?;
    }
    Ok(layer)
}

/// Fails if an empty variable would leave one of [`NEVER_EMPTY`] at its default.
fn check_empty_variables(variables: &[(String, String)], sources: &[Layer]) -> Result<(), Error> {
    for group in NEVER_EMPTY {
        if sources.iter().any(|source| group.iter().any(|key| source.contains_key(key))) {
            continue;
        }
        if let Some((name, _)) = variables.iter().find(|(name, _)| group.iter().any(|key| variable_of(key) == *name)) {
            return Err(Error::Usage(format!(
                "${name} is set, but empty: give it a value, or unset it to get the default. See \"Check the \
                 variables\" in CHANGELOG.md"
            )));
        }
    }
    Ok(())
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
        (key, Given { texts, origin: String::from("default"), base: Base::WorkingDir })
    };
    SETTINGS.iter().map(given).collect()
}

/// Checks a setting that `folkmoot cluster --set` gives to a node.
pub fn flag_of_setting(key: &str, value: &str) -> Result<SettingFlag, Error> {
    let Some(setting) = SETTINGS.iter().find(|setting| setting.key == key) else {
        let meant = keys().find(|known| strsim::damerau_levenshtein(key, known) == 1);
        let advice = meant.map_or_else(known_keys, |meant| format!("did you mean `{meant}`?"));
        return Err(Error::Usage(format!("there is no setting `{}`; {advice}", key.escape_debug())));
    };
    let given = Given { texts: vec![value.to_owned()], origin: String::from("bad setting"), base: Base::WorkingDir };
    let flags = Layer::from([(setting.key, given)]);
    resolve(defaults("node", Path::new("/node")), Layer::new(), Layer::new(), flags)?;
    let name = format!("--{}", key.replace('_', "-"));
    let flag = match setting.shape {
        Shape::Switch => (on_off(unwrapped(value)) == Ok(true)).then_some(name),
        Shape::Single | Shape::List => Some(format!("{name}={}", unwrapped(value))),
    };
    Ok(SettingFlag { flag, is_list: setting.shape == Shape::List })
}

/// Reads the `FOLKMOOT_*` variables. Commas separate the items of a list. An empty variable counts as not set.
pub fn from_variables(variables: &[(String, String)]) -> Result<Layer, Error> {
    let mut layer = Layer::new();
    for (name, value) in meant_as_settings(variables) {
        let Some(key) = keys().find(|key| variable_of(key) == *name) else {
            let advice = suggestion(name).unwrap_or_else(known_keys);
            return Err(Error::Usage(format!("${} is not a setting; {advice}", name.escape_debug())));
        };
        if key == "check_commands" && has_comma_in_argument(value) {
            return Err(Error::Usage(format!(
                "${name}: a comma after `=` may be a part of a command. Put such a command into a settings file. If \
                 the comma separates two commands, put a space after it"
            )));
        }
        let texts = if is_list(key) { split(value) } else { vec![value.clone()] };
        if !texts.is_empty() {
            layer.insert(key, Given { texts, origin: format!("${name}"), base: Base::None });
        }
    }
    Ok(layer)
}

/// True for `db=probe --with a=1,b=2`, whose end would be taken for a command with the name `b`.
fn has_comma_in_argument(commands: &str) -> bool {
    let items: Vec<&str> = commands.split(',').collect();
    items.windows(2).any(|pair| {
        let line = pair[0].split_once('=').map_or("", |(_, line)| line);
        line.rsplit(' ').next().is_some_and(|word| word.contains('=')) && pair[1].starts_with(|c| c != ' ')
    })
}

/// The variables of this process. A byte that is not UTF-8 becomes a character that no path may have.
pub fn environment() -> Vec<(String, String)> {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect()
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
        let is_of_kubernetes = FOREIGN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            || name == "FOLKMOOT_PORT" && value.contains("://");
        let has_other_use = OTHER_VARIABLES.iter().chain(&super::job::VARIABLES).any(|other| other == name);
        let is_ours = name.starts_with(VARIABLE_PREFIX) || has_misspelt_prefix(name);
        is_ours && !unwrapped(value).is_empty() && !is_of_kubernetes && !has_other_use
    })
}

/// True for `FOLKMOT_API` and `folkmoot_api`, and for a name that follows a byte order mark. A name such as
/// `_FOLKMOOT_API` was changed on purpose.
fn has_misspelt_prefix(name: &str) -> bool {
    let name = name.trim_start_matches([' ', '\u{feff}']).to_ascii_uppercase();
    name.starts_with('F') && all_variables().any(|known| strsim::damerau_levenshtein(&name, &known) <= SLIPS_MAX)
}

fn all_variables() -> impl Iterator<Item = String> {
    keys().map(variable_of).chain(OTHER_VARIABLES.map(String::from))
}

fn variable_of(key: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", key.to_ascii_uppercase())
}

/// Names the variable that is most similar to `name`, unless all are far from it.
fn suggestion(name: &str) -> Option<String> {
    // The prefix would make any two names similar. A misspelt one must stay, because its end is not known.
    let prefix = if name.starts_with(VARIABLE_PREFIX) { VARIABLE_PREFIX } else { "" };
    let bare = |name: &str| name.strip_prefix(prefix).unwrap_or(name).to_ascii_uppercase();
    let rated =
        all_variables().map(|other| (strsim::normalized_damerau_levenshtein(&bare(name), &bare(&other)), other));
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
        layer.insert(known, Given { texts, origin: origin(at), base: Base::File(path.to_owned()) });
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
    unwrapped(value).split(',').map(unwrapped).filter(|part| !part.is_empty()).map(str::to_owned).collect()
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
        let flag = Given { texts: vec!["memory".into()], origin: "--store".into(), base: Base::WorkingDir };
        let flags = Layer::from([("store", flag)]);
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
            ("FOLKMOT_DATA_DIR", "did you mean $FOLKMOOT_DATA_DIR?"),
            ("folkmoot_join", "did you mean $FOLKMOOT_JOIN?"),
            ("\u{feff}FOLKMOOT_API", "did you mean $FOLKMOOT_API?"),
            ("FOLKMOOT_XYZZY", "rename it if it is your own"),
        ] {
            let said = warnings(name);
            assert!(said.contains(name) && said.ends_with(advice) && !said.contains("s3cret"), "{said}");
        }
        let others =
            ["FOLKMOOT_API", "FOLKMOOT_TOKEN", "FOLKMOOT_NODE", "FOLKMOOT_SERVICE_NAME", "HOME", "_FOLKMOOT_API"];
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

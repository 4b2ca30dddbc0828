//! The parts of an entry in the table of settings, and the macro that reads the table.

use std::collections::BTreeMap;

use folkmoot_contract::has_secret;
use folkmoot_node::store::location::{Base, unwrapped};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local::on_off;

/// Makes `NodeSettings` and `SETTINGS` from the table. An entry without help, a parser or a way to the node does not
/// compile.
macro_rules! settings {
    ($($(#[doc = $doc:literal])+ $key:ident: $type:ty = $entry:expr => $pass:expr;)+) => {
        /// The settings of a node, already validated.
        #[derive(Debug, Clone, serde::Serialize)]
        pub struct NodeSettings {
            $($(#[doc = $doc])+ pub $key: $type,)+
        }

        /// All settings, in the order of the help, of `config show` and of the manual.
        pub static SETTINGS: &[super::Setting] = &[$({
            let entry: super::entry::SettingEntry<_, $type> = $entry;
            entry.named(stringify!($key), &[$($doc),+])
        }),+];

        impl NodeSettings {
            /// Parses the settings. `given` must include the defaults.
            pub fn read(given: &super::Layer) -> Result<Self, folkmoot_terminal::exit::Error> {
                Ok(Self { $($key: $entry.read(stringify!($key), given)?,)+ })
            }

            /// Passes each value on, as its entry says.
            pub fn setup(&self) -> super::setup::Setup {
                super::setup::Setup::default()$(.with::<$type>(&self.$key, $pass))+
            }
        }
    };
}
pub(super) use settings;

/// The unparsed values of a setting, and their source. The source is `default`, a flag, a variable, or a line of a
/// file.
#[derive(Clone, PartialEq, Eq)]
pub struct Given {
    pub texts: Vec<String>,
    pub origin: String,
    /// Where a relative path in this source begins.
    pub base: Base,
}

/// Does not print the values, because one may be a secret.
impl std::fmt::Debug for Given {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Given").field("origin", &self.origin).finish_non_exhaustive()
    }
}

/// The settings from one source, or the merged settings from all sources.
pub type Layer = BTreeMap<&'static str, Given>;

/// Describes a setting, without its type.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    pub key: &'static str,
    pub shape: Shape,
    /// The text to parse if no source has the setting.
    pub default: Option<&'static str>,
    /// What `config show` prints if the setting has no value.
    pub none: &'static str,
    /// The lines of the entry's doc comment.
    pub(super) doc: &'static [&'static str],
    pub(super) value_name: &'static str,
    pub(super) default_help: Option<&'static str>,
}

/// How many values a setting takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    Single,
    List,
    /// On or off. The flag takes no value.
    Switch,
}

type TextParser<V> = fn(&str) -> Result<V, String>;
type PathParser<V> = fn(&str, &Base) -> Result<V, String>;

enum Parser<V> {
    /// Gets the text without the spaces and quotes around it.
    Text(TextParser<V>),
    /// Gets the text as it was written, because a file may have exactly this name.
    Path(PathParser<V>),
}

/// A setting of the type `T`. Each of its texts is parsed as a `V`.
pub struct SettingEntry<V, T> {
    setting: Setting,
    parse: Parser<V>,
    collect: fn(Vec<V>) -> Option<T>,
    refuses_secrets: bool,
}

/// A setting that always has a value. It needs a default.
pub const fn one<V>(value_name: &'static str, parse: TextParser<V>) -> SettingEntry<V, V> {
    SettingEntry::new(Shape::Single, value_name, Parser::Text(parse), |mut values| values.pop())
}

pub const fn optional<V>(value_name: &'static str, parse: TextParser<V>) -> SettingEntry<V, Option<V>> {
    SettingEntry::new(Shape::Single, value_name, Parser::Text(parse), |mut values| Some(values.pop()))
}

pub const fn one_path<V>(value_name: &'static str, parse: PathParser<V>) -> SettingEntry<V, V> {
    SettingEntry::new(Shape::Single, value_name, Parser::Path(parse), |mut values| values.pop())
}

pub const fn optional_path<V>(value_name: &'static str, parse: PathParser<V>) -> SettingEntry<V, Option<V>> {
    SettingEntry::new(Shape::Single, value_name, Parser::Path(parse), |mut values| Some(values.pop()))
}

pub const fn list<V>(value_name: &'static str, parse: TextParser<V>) -> SettingEntry<V, Vec<V>> {
    SettingEntry::new(Shape::List, value_name, Parser::Text(parse), Some)
}

/// A setting that is off by default. Its flag turns it on.
pub const fn switch() -> SettingEntry<bool, bool> {
    SettingEntry::new(Shape::Switch, "", Parser::Text(on_off), |mut values| values.pop()).default("off")
}

impl<V, T> SettingEntry<V, T> {
    const fn new(shape: Shape, value_name: &'static str, parse: Parser<V>, collect: fn(Vec<V>) -> Option<T>) -> Self {
        let setting = Setting { key: "", doc: &[], shape, value_name, default: None, default_help: None, none: "none" };
        Self { setting, parse, collect, refuses_secrets: true }
    }

    pub const fn default(mut self, text: &'static str) -> Self {
        self.setting.default = Some(text);
        self
    }

    /// Describes a default that is not one fixed value.
    pub const fn default_help(mut self, help: &'static str) -> Self {
        self.setting.default_help = Some(help);
        self
    }

    pub const fn show_none_as(mut self, text: &'static str) -> Self {
        self.setting.none = text;
        self
    }

    /// Lets a token or a join string reach the parser. In most settings, it would get into documents or file names.
    pub const fn checks_secrets_itself(mut self) -> Self {
        self.refuses_secrets = false;
        self
    }

    pub const fn named(self, key: &'static str, doc: &'static [&'static str]) -> Setting {
        Setting { key, doc, ..self.setting }
    }

    /// Parses each value of the setting. An error names the source of the value.
    pub fn read(&self, key: &str, given: &Layer) -> Result<T, Error> {
        let missing = || Error::Usage(format!("{key}: give one value"));
        let Given { texts, origin, base } = given.get(key).ok_or_else(missing)?;
        let parse = |text: &String| match self.parse {
            _ if self.refuses_secrets && has_secret(text) => {
                Err("this setting takes no secret. If the value is a join string, give it to --join".to_owned())
            }
            Parser::Text(parse) => parse(unwrapped(text)),
            Parser::Path(parse) => parse(text, base),
        };
        let values = texts.iter().map(parse).collect::<Result<_, _>>();
        (self.collect)(values.map_err(|cause| Error::Usage(format!("{origin}: {key}: {cause}")))?).ok_or_else(missing)
    }
}

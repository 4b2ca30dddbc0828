//! The flags of the settings.

use std::path::PathBuf;
use std::sync::LazyLock;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use folkmoot_node::net::parse_peer_address;
use folkmoot_node::store::location::Base;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local;

use super::{Given, Layer, SETTINGS, Setting, Shape, keys, socket};
use crate::{config, secrets};

/// The settings of a node, as flags.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Settings")]
pub struct SettingArgs {
    #[command(flatten)]
    flags: Flags,
    /// Read settings from this file. Relative paths in it begin at its directory [default: the absolute path in
    /// $FOLKMOOT_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Shortens the help of a command that takes the settings of `run`. Only the settings that select a node stay visible.
pub fn hide_most_settings(argument: Arg) -> Arg {
    let names_node = matches!(argument.get_id().as_str(), "data_dir" | "api" | "encryption_key_file" | "config");
    if argument.get_help_heading() == Some("Settings") && !names_node { argument.hide(true) } else { argument }
}

impl SettingArgs {
    /// If an argument is a join string, or a URL that may have a key, starts the program again without this argument.
    pub fn hide_from_process_list(&self) -> Result<(), Error> {
        let is_secret = |key: &str, text: &String| match key {
            "join" => parse_peer_address(text).is_err(),
            _ => text.contains(['@', '?']),
        };
        let has_secret = |key: &&str| self.flags.get(key).iter().any(|text| is_secret(key, text));
        let Some(key) = ["join", "embeddings"].into_iter().find(has_secret) else { return Ok(()) };
        // Check the settings first, so that an error names the flag and not the variable.
        self.load()?;
        let error = secrets::move_to_variable(key, self.flags.get(key));
        Err(Error::Failed(format!("cannot remove --{key} from the process list: {error}. Put it into a settings file")))
    }

    /// Uses the settings of the service, unless the user has named or runs another node. For commands that inspect a
    /// node.
    pub fn or_of_service(mut self) -> Self {
        if self.means_service() {
            self.config = Some(local::SERVICE_CONFIG_FILE.into());
        }
        self
    }

    /// True if this host has a service, and the user has named no other node.
    pub fn means_service(&self) -> bool {
        self.config.is_none() && self.flags.get("data_dir").is_empty() && local::means_service()
    }

    /// The address of an API that the user has given, unless a flag names a data directory or a settings file.
    pub fn only_api(&self) -> Option<String> {
        let api = self.flags.get("api").first().cloned().or_else(|| local::setting_variable("FOLKMOOT_API"));
        api.filter(|_| self.config.is_none() && self.flags.get("data_dir").is_empty())
    }

    /// Like [`Self::only_api`], but `None` for a listen address such as `127.0.0.1:7117`. The doctor uses a client
    /// string only if this returns an address.
    pub fn api_url(&self) -> Option<String> {
        self.only_api().filter(|api| api.contains("://") || socket(api).is_err())
    }

    /// Replaces the address of the API with the port 0, so that the other settings can be read.
    pub fn without_api(mut self) -> Self {
        self.flags.set("api", vec!["0".to_owned()]);
        self
    }

    /// Reads the settings from the flags, the variables and the file.
    pub fn load(&self) -> Result<config::Config, Error> {
        config::load(self.flags.0.clone(), self.config.as_deref(), None)
    }

    /// Like [`Self::load`], but ignores `variable`. Also ignores the join string if `with_join` is false. The doctor
    /// uses this to continue after a bad value.
    pub fn load_ignoring(&self, variable: Option<&str>, with_join: bool) -> Result<config::Config, Error> {
        let mut flags = self.flags.0.clone();
        if !with_join {
            let ignored = |key| (key, Given { texts: Vec::new(), origin: String::from("ignored"), base: Base::None });
            flags.extend(["join", "join_file"].map(ignored));
        }
        config::load(flags, self.config.as_deref(), variable)
    }
}

/// The settings that were given as flags.
#[derive(Debug, Clone, Default)]
struct Flags(Layer);

impl Flags {
    fn get(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], |given| &given.texts)
    }

    fn set(&mut self, key: &'static str, texts: Vec<String>) {
        self.0.insert(key, Given { texts, origin: format!("--{}", flag_name(key)), base: Base::WorkingDir });
    }
}

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        // clap takes only static names.
        static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| keys().map(flag_name).collect());
        command.args(SETTINGS.iter().zip(NAMES.iter()).map(|(setting, name)| flag(setting).long(name.as_str())))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for setting in SETTINGS.iter().filter(|it| matches.value_source(it.key) == Some(ValueSource::CommandLine)) {
            let texts = match setting.shape {
                Shape::Switch => vec!["on".to_owned()],
                Shape::Single | Shape::List => matches.get_many(setting.key).into_iter().flatten().cloned().collect(),
            };
            self.set(setting.key, texts);
        }
        Ok(())
    }
}

fn flag_name(key: &str) -> String {
    key.replace('_', "-")
}

fn flag(setting: &Setting) -> Arg {
    let first_paragraph: String = setting.doc.iter().copied().take_while(|line| !line.is_empty()).collect();
    let help = first_paragraph.trim().trim_end_matches('.');
    let default = setting.default_help.or(setting.default);
    let default = default.map(|text| format!(" [default: {}]", text.replace('`', ""))).unwrap_or_default();
    let flag = Arg::new(setting.key);
    match setting.shape {
        Shape::Switch => flag.action(ArgAction::SetTrue).help(help.to_owned()),
        Shape::Single => flag.value_name(setting.value_name).help(format!("{help}{default}")),
        Shape::List => flag
            .action(ArgAction::Append)
            .value_name(setting.value_name)
            .help(format!("{help}. You can repeat this option{default}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layer_contains_only_the_given_flags() {
        let line = "run --max-clock-skew 250ms --chaos --join a:1 --join b:1".split(' ');
        let matches = Flags::augment_args(Command::new("run")).try_get_matches_from(line).unwrap();
        let Flags(layer) = Flags::from_arg_matches(&matches).unwrap();
        assert_eq!(layer.keys().copied().collect::<Vec<_>>(), ["chaos", "join", "max_clock_skew"]);
        assert_eq!(layer["max_clock_skew"].origin, "--max-clock-skew");
        assert_eq!(layer["join"].texts, ["a:1", "b:1"]);
    }
}

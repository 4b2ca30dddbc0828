//! Finds the files of the node on this host. `folkmoot run` and the other commands must agree on these paths.

use std::path::{Path, PathBuf};

use crate::terminal::exit::Error;

/// The settings file, unless `--config` or `FOLKMOOT_CONFIG` names another.
pub const CONFIG_FILE_DEFAULT: &str = "folkmoot.toml";

/// The value of an environment variable. An empty variable counts as not set.
pub fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

/// The user root gets `/var/lib/folkmoot`. Other users get `$XDG_DATA_HOME/folkmoot`, or `~/.local/share/folkmoot` if
/// this variable is not set.
pub fn data_dir_default() -> PathBuf {
    if rustix::process::geteuid().is_root() {
        return PathBuf::from("/var/lib/folkmoot");
    }
    let path = |name: &str| variable(name).map(PathBuf::from);
    let data = path("XDG_DATA_HOME").or_else(|| Some(path("HOME")?.join(".local/share")));
    data.map_or_else(|| PathBuf::from("folkmoot-data"), |dir| dir.join("folkmoot"))
}

/// The path of the API's Unix socket, given the setting `socket`. `None` if the socket is off.
pub fn socket_path(setting: Option<&str>, data_dir: &Path) -> Option<PathBuf> {
    match setting {
        Some("off" | "false") => None,
        Some(path) => Some(path.into()),
        None => Some(data_dir.join("api.sock")),
    }
}

/// The socket that `folkmoot run` would create with the same variables, in the same working directory.
pub fn socket() -> Result<Option<PathBuf>, Error> {
    let path = variable("FOLKMOOT_CONFIG").unwrap_or_else(|| CONFIG_FILE_DEFAULT.to_owned());
    // A user who cannot read the settings of a node usually cannot use its socket either.
    let file = std::fs::read_to_string(&path).unwrap_or_default().parse::<toml::Table>();
    // The full error quotes a line of the file, which may contain a secret.
    let file = file.map_err(|error| Error::Usage(format!("{path}: {}; repair it, or use --api", error.message())))?;
    let in_file = |key: &str| file.get(key).map(|value| value.as_str().map_or_else(|| value.to_string(), String::from));
    let setting = |key: &str| variable(&format!("FOLKMOOT_{}", key.to_ascii_uppercase())).or_else(|| in_file(key));
    let data_dir = setting("data_dir").map_or_else(data_dir_default, PathBuf::from);
    Ok(socket_path(setting("socket").as_deref(), &data_dir))
}

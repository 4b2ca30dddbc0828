//! Finds the files of the node on this host. `folkmoot run` and the other commands must agree on these paths.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::terminal::exit::Error;

/// The settings file, unless `--config` or `FOLKMOOT_CONFIG` names another.
const CONFIG_FILE_DEFAULT: &str = "folkmoot.toml";
/// The settings of the service. `folkmoot run` reads them only if it is told to, so that a demo never joins the cluster
/// of its host.
pub const SERVICE_CONFIG_FILE: &str = "/etc/folkmoot/folkmoot.toml";
const SERVICE_DATA_DIR: &str = "/var/lib/folkmoot";

/// The value of an environment variable. An empty variable counts as not set.
pub fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

/// The user root gets `/var/lib/folkmoot`. Other users get `$XDG_DATA_HOME/folkmoot`, or `~/.local/share/folkmoot` if
/// this variable is not set.
pub fn data_dir_default() -> PathBuf {
    if rustix::process::geteuid().is_root() {
        return PathBuf::from(SERVICE_DATA_DIR);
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

/// Parses a setting that is on or off.
pub fn on_off(text: &str) -> Result<bool, String> {
    match text {
        "on" | "true" | "yes" | "1" => Ok(true),
        "off" | "false" | "no" | "0" => Ok(false),
        _ => Err(format!("`{text}` is neither `on` nor `off`")),
    }
}

/// The name of the settings file in the working directory. The file may be missing. Fails if the file belongs to
/// another user. In a directory like `/tmp`, that user could turn off the protection of a node, or steal a token.
pub fn config_file_default() -> Result<&'static str, Error> {
    let user = rustix::process::geteuid();
    let of_sudo = variable("SUDO_UID").filter(|_| user.is_root()).and_then(|id| id.parse().ok());
    match std::fs::symlink_metadata(CONFIG_FILE_DEFAULT).map(|file| file.uid()) {
        Ok(owner) if ![Some(0), Some(user.as_raw()), of_sudo].contains(&Some(owner)) => Err(Error::Usage(format!(
            "{CONFIG_FILE_DEFAULT} in the working directory belongs to the user with the id {owner}. Change to another \
             directory. If you trust the file, set FOLKMOOT_CONFIG={CONFIG_FILE_DEFAULT}"
        ))),
        _ => Ok(CONFIG_FILE_DEFAULT),
    }
}

/// The ways to reach a node on this host, according to its settings.
#[derive(Debug)]
pub struct LocalNode {
    pub socket: Option<PathBuf>,
    pub trusts_loopback: bool,
}

/// The node that `folkmoot run` would start with the same variables, in the same working directory. If the user has
/// named no node and has no node of their own, this is the service.
pub fn node() -> Result<LocalNode, Error> {
    let own = match variable("FOLKMOOT_CONFIG") {
        Some(path) => node_in(&path, data_dir_default())?,
        None => node_in(config_file_default()?, data_dir_default())?,
    };
    if is_named() || own.socket.as_ref().is_some_and(|own| own.exists()) || !has_service() {
        return Ok(own);
    }
    node_in(SERVICE_CONFIG_FILE, SERVICE_DATA_DIR.into())
}

/// True if a variable or the working directory names a node.
fn is_named() -> bool {
    let variables = ["FOLKMOOT_CONFIG", "FOLKMOOT_DATA_DIR", "FOLKMOOT_SOCKET"];
    variables.into_iter().find_map(variable).is_some() || Path::new(CONFIG_FILE_DEFAULT).exists()
}

/// True if the host has a service, and the user has named no node and runs no node of their own.
pub fn means_service() -> bool {
    let dir = data_dir_default();
    let runs_own = dir != Path::new(SERVICE_DATA_DIR) && socket_path(None, &dir).is_some_and(|socket| socket.exists());
    has_service() && !is_named() && !runs_own
}

/// True if this host has the settings of a service, as after the installation of the Debian package.
pub fn has_service() -> bool {
    Path::new(SERVICE_CONFIG_FILE).exists()
}

/// True if this command would use the socket of the service, but this user lacks the permission to open it.
pub fn needs_sudo() -> bool {
    let is_denied = |path: PathBuf| path.metadata().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    has_service() && node().ok().and_then(|node| node.socket).is_some_and(is_denied)
}

/// The node with the settings in this file. Variables override the file.
fn node_in(path: &str, data_dir_default: PathBuf) -> Result<LocalNode, Error> {
    // A user who cannot read the settings of a node usually cannot use its socket either.
    let file = std::fs::read_to_string(path).unwrap_or_default().parse::<toml::Table>();
    // The full error quotes a line of the file, which may contain a secret.
    let file = file.map_err(|error| Error::Usage(format!("{path}: {}; repair it, or use --api", error.message())))?;
    let in_file = |key: &str| file.get(key).map(|value| value.as_str().map_or_else(|| value.to_string(), String::from));
    let setting = |key: &str| variable(&format!("FOLKMOOT_{}", key.to_ascii_uppercase())).or_else(|| in_file(key));
    let data_dir = setting("data_dir").map_or(data_dir_default, PathBuf::from);
    let trusts_loopback = setting("trust_loopback").is_none_or(|text| on_off(&text) != Ok(false));
    Ok(LocalNode { socket: socket_path(setting("socket").as_deref(), &data_dir), trusts_loopback })
}

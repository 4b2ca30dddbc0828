//! Finds the files of the node on this host. `folkmoot run` and the other commands must agree on these paths.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use folkmoot_node::store::location::{self, Base, unwrapped};
use folkmoot_node::store::ownership;
use folkmoot_node::store::permissions::{self, own_users};
use folkmoot_system::files::{HANDWRITTEN_BYTES_MAX, read_text};
use rustix::fs::OFlags;

use crate::exit::Error;

/// The usual name of a settings file. In the working directory, it counts only if the user names it.
pub const CONFIG_FILE_DEFAULT: &str = "folkmoot.toml";
/// The settings of the service. `folkmoot run` reads them only if it is told to, so that a demo never joins the cluster
/// of its host.
pub const SERVICE_CONFIG_FILE: &str = "/etc/folkmoot/folkmoot.toml";
const SERVICE_DATA_DIR: &str = "/var/lib/folkmoot";
/// With these values of the setting `api`, a node listens on 127.0.0.1:7117.
const DEFAULT_APIS: [&str; 4] = ["7117", "127.0.0.1:7117", "localhost:7117", "0.0.0.0:7117"];

static SETTING_KEYS: OnceLock<Vec<&str>> = OnceLock::new();

/// Makes [`node`] refuse a settings file with any other key. The program calls this at its start, because the table of
/// settings is in a higher layer.
pub fn set_setting_keys(keys: impl Iterator<Item = &'static str>) {
    SETTING_KEYS.get_or_init(|| keys.collect());
}

/// The value of an environment variable. An empty variable counts as not set.
pub fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

/// Like [`variable`], for a setting. A file of variables can leave quotes or a line ending around its value.
pub fn setting_variable(name: &str) -> Option<String> {
    variable(name).filter(|value| !unwrapped(value).is_empty()).map(|value| unwrapped(&value).to_owned())
}

/// The user root gets `/var/lib/folkmoot`. Other users get `$XDG_DATA_HOME/folkmoot`, or `~/.local/share/folkmoot` if
/// this variable is not set. `None` if `HOME` is not set either.
pub fn data_dir_default() -> Option<PathBuf> {
    if rustix::process::geteuid().is_root() {
        return Some(PathBuf::from(SERVICE_DATA_DIR));
    }
    // The XDG Base Directory Specification says to ignore a relative path.
    let path = |name: &str| variable(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let data = path("XDG_DATA_HOME").or_else(|| Some(path("HOME")?.join(".local/share")))?;
    Some(data.join("folkmoot"))
}

/// The socket of a node without settings.
pub fn socket_default() -> Option<PathBuf> {
    socket_path(None, &data_dir_default()?)
}

/// The path of the API's Unix socket, given the setting `socket`. `None` if the socket is off.
pub fn socket_path(setting: Option<&str>, data_dir: &Path) -> Option<PathBuf> {
    match setting {
        Some("off") => None,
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

/// The absolute path in a variable.
pub fn path_variable(name: &str) -> Result<Option<PathBuf>, Error> {
    let path = setting_variable(name).map(|text| location::path(text, &Base::None)).transpose();
    path.map_err(|cause| Error::Usage(format!("${name}: {cause}")))
}

/// The settings file that `FOLKMOOT_CONFIG` names.
pub fn named_config() -> Result<Option<PathBuf>, Error> {
    path_variable("FOLKMOOT_CONFIG")
}

/// Tells the user how to use the settings file of the working directory.
fn trust_advice() -> String {
    let path = std::env::current_dir().unwrap_or_default().join(CONFIG_FILE_DEFAULT);
    format!("If you trust the file, set FOLKMOOT_CONFIG to {}", path.display())
}

/// Reads the settings file of the working directory. The inner result has the text, or the error of the read.
///
/// No command obeys this file. It is read to tell whether the user may mean another node than the default one. Fails
/// if the file belongs to another user, as it can in a directory like `/tmp`.
fn read_default_config() -> Result<io::Result<String>, Error> {
    let check = |file: io::Result<Metadata>| match file {
        Ok(file) if !is_trusted(&file) => Err(Error::Usage(format!(
            "{CONFIG_FILE_DEFAULT} in the working directory belongs to the user with the id {}. Change to another \
             directory. {}",
            file.uid(),
            trust_advice()
        ))),
        file => Ok(file),
    };
    let open = |_| {
        // Check the type first, because opening a device can have effects. For example, a watchdog starts its timer.
        check_regular(&std::fs::metadata(CONFIG_FILE_DEFAULT)?)?;
        // Without this flag, opening a pipe would block.
        File::options().read(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open(CONFIG_FILE_DEFAULT)
    };
    // Check the name first, because it may be a link. Check the open file too, because the other user can create or
    // replace the file at any moment.
    match check(std::fs::symlink_metadata(CONFIG_FILE_DEFAULT))?.and_then(open) {
        Ok(file) => Ok(check(file.metadata())?.and_then(|metadata| read_small(file, &metadata))),
        Err(error) => Ok(Err(error)),
    }
}

/// Reads a regular file of limited size. In a cloned repository, the file can be a link to `/dev/zero` or `/dev/stdin`.
fn read_small(file: File, metadata: &Metadata) -> io::Result<String> {
    check_regular(metadata)?;
    read_text(file, HANDWRITTEN_BYTES_MAX)
}

fn check_regular(file: &Metadata) -> io::Result<()> {
    if file.is_file() { Ok(()) } else { Err(io::Error::other("it is not a regular file")) }
}

fn is_trusted(file: &Metadata) -> bool {
    own_users().contains(&file.uid())
}

/// The users whose node a command uses although nobody has named it. The user of the service is one of them, because
/// only root can give it the service's directory. The clients for Python and TypeScript have the same rule.
pub fn trusted_users() -> Vec<u32> {
    let mut users = own_users();
    users.extend(Path::new(SERVICE_DATA_DIR).metadata().map(|dir| dir.uid()));
    users
}

/// The ways to reach a node on this host, according to its settings.
#[derive(Debug)]
pub struct LocalNode {
    pub socket: Option<PathBuf>,
    pub trusts_loopback: bool,
    /// True if the settings file sets no `api`, or one that includes 127.0.0.1:7117.
    pub has_default_api: bool,
}

/// The node that `folkmoot run` would start with the same variables. If the user has named no node and has no node of
/// their own, this is the service.
///
/// The settings file of the working directory never chooses the node, because it may come from a cloned repository. A
/// check of the socket's owner would not be enough: the path can lead to another socket at each new connection.
pub fn node() -> Result<LocalNode, Error> {
    let node = named_config()?.as_deref().map_or_else(unnamed_node, named_node)?;
    if let Some(socket) = &node.socket {
        // The socket of another user could pose as the node.
        ownership::check_path(socket).map_err(|error| Error::Node(error.into()))?;
    }
    Ok(node)
}

/// The node in the settings file `path`. Fails if the file is unreadable or has an unknown key, because the default
/// settings could lead to another node.
fn named_node(path: &Path) -> Result<LocalNode, Error> {
    let shown = path.display();
    let text = permissions::open(path)
        .and_then(|file| read_text(file, HANDWRITTEN_BYTES_MAX))
        .map_err(|error| Error::Usage(format!("cannot read {shown}, which FOLKMOOT_CONFIG names: {error}")))?;
    let file = text.parse::<toml::Table>().unwrap_or_default();
    if let Some(key) = SETTING_KEYS.get().and_then(|known| file.keys().find(|key| !known.contains(&key.as_str()))) {
        return Err(Error::Usage(format!("{shown}: there is no setting `{key}`; repair the file, or use --api")));
    }
    node_in(path, Ok(text), data_dir_default())
}

/// The node that commands use without `FOLKMOOT_CONFIG`.
fn unnamed_node() -> Result<LocalNode, Error> {
    let of_file = node_in(Path::new(CONFIG_FILE_DEFAULT), read_default_config()?, data_dir_default())?;
    let own = node_in(Path::new(CONFIG_FILE_DEFAULT), Ok(String::new()), data_dir_default())?;
    let moves_socket = of_file.socket != own.socket;
    let node = if means_service() { own.or_service(std::fs::read_to_string(SERVICE_CONFIG_FILE))? } else { own };
    // Refuse the command. If we ignored the file, `leave` could act on a node that the user does not mean.
    if moves_socket && of_file.socket != node.socket {
        return Err(Error::Usage(format!(
            "{CONFIG_FILE_DEFAULT} in the working directory sets `socket` or `data_dir`, so it would choose the node \
             that gets your data. {}. Otherwise change to another directory, or use --api",
            trust_advice()
        )));
    }
    let trusts_loopback = node.trusts_loopback && of_file.trusts_loopback;
    Ok(LocalNode { trusts_loopback, has_default_api: node.has_default_api && of_file.has_default_api, ..node })
}

impl LocalNode {
    /// Returns the service, unless this node listens on its socket. It is not enough that the socket exists: root has
    /// the same data directory as the service, so a crashed service may have left the socket.
    fn or_service(self, settings: io::Result<String>) -> Result<Self, Error> {
        if self.socket.as_ref().is_some_and(|socket| folkmoot_contract::unix::probe(socket).is_ok()) {
            return Ok(self);
        }
        node_in(Path::new(SERVICE_CONFIG_FILE), settings, Some(SERVICE_DATA_DIR.into()))
    }
}

/// True if a variable names a node.
pub fn is_named() -> bool {
    ["FOLKMOOT_CONFIG", "FOLKMOOT_DATA_DIR", "FOLKMOOT_SOCKET"].into_iter().find_map(setting_variable).is_some()
}

/// True if the host has a service, and the user has named no node and runs no node of their own.
pub fn means_service() -> bool {
    let runs_own = socket_default().is_some_and(|socket| !socket.starts_with(SERVICE_DATA_DIR) && socket.exists());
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
fn node_in(path: &Path, text: io::Result<String>, data_dir_default: Option<PathBuf>) -> Result<LocalNode, Error> {
    let shown = path.display();
    // A user who cannot read the settings of a node usually cannot use its socket either.
    let file = text.unwrap_or_default().parse::<toml::Table>();
    // The full error quotes a line of the file, which may contain a secret.
    let file = file.map_err(|error| Error::Usage(format!("{shown}: {}; repair it, or use --api", error.message())))?;
    let in_file = |key: &str| file.get(key).map(|value| value.as_str().map_or_else(|| value.to_string(), String::from));
    let name_of = |key: &str| format!("FOLKMOOT_{}", key.to_ascii_uppercase());
    let locate = |key: &str, parse: fn(&str, &Base) -> Result<String, String>| {
        let (text, origin, base) = match (setting_variable(&name_of(key)), in_file(key)) {
            (Some(text), _) => (text, format!("${}", name_of(key)), Base::None),
            (None, Some(text)) => (text, shown.to_string(), Base::File(path.to_owned())),
            (None, None) => return Ok(None),
        };
        parse(&text, &base).map(Some).map_err(|cause| Error::Usage(format!("{origin}: {key}: {cause}")))
    };
    let data_dir = locate("data_dir", |text, base| Ok(location::path(text, base)?.display().to_string()))?;
    let data_dir = data_dir.map(PathBuf::from).or(data_dir_default);
    let socket = match locate("socket", location::path_or_off)? {
        Some(socket) => socket_path(Some(&socket), Path::new("")),
        None => data_dir.and_then(|dir| socket_path(None, &dir)),
    };
    let trust = setting_variable(&name_of("trust_loopback")).or_else(|| in_file("trust_loopback"));
    let trusts_loopback = trust.is_none_or(|text| on_off(unwrapped(&text)) != Ok(false));
    let has_default_api = in_file("api")
        .is_none_or(|api| api.trim_end_matches('/').rsplit('/').next().is_some_and(|api| DEFAULT_APIS.contains(&api)));
    Ok(LocalNode { socket, trusts_loopback, has_default_api })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_socket_of_a_crashed_service_does_not_hide_the_settings_of_the_service() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("api.sock");
        let own = || LocalNode { socket: Some(socket.clone()), trusts_loopback: true, has_default_api: true };
        let trusts_loopback = || own().or_service(Ok("trust_loopback = 'off'".to_owned())).unwrap().trusts_loopback;
        // This leaves the file of a socket that nobody listens on.
        std::os::unix::net::UnixDatagram::bind(&socket).unwrap();
        assert!(!trusts_loopback());
        std::fs::remove_file(&socket).unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert!(trusts_loopback());
    }
}

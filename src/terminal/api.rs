//! The options that name a node, and the variables with the credentials of a command.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use folkmoot_client::{API_DEFAULT, Client, Target, Trust};
use folkmoot_contract::{CLIENT_STRING_BYTES_MAX, ClientString, has_secret};
use folkmoot_node::RunError;
use folkmoot_node::store::location::{self, Base, unwrapped};
use folkmoot_system::users;
use zeroize::Zeroizing;

use crate::exit::Error;
use crate::local::{LocalNode, setting_variable, variable};
use crate::output::Output;
use crate::{local, private};

/// Says where secrets belong. The message that includes it must not quote the secret.
const SECRET_ADVICE: &str = "Put a client string in FOLKMOOT_CONNECT or in a file for --connect-file, and a token \
                             in FOLKMOOT_TOKEN. Other users of this host can see the arguments of a command";

const NEEDS_TOKEN: &str = "the node on this host needs a token: set FOLKMOOT_CONNECT to the output of `folkmoot token \
                           create NAME --role read` (or `write`). If the node has a socket, you can instead run the \
                           command with `sudo`";

/// A request waits this long in total for the rate limit of its token. A rate counts per second.
const RATE_WAIT_MAX: Duration = Duration::from_secs(10);

/// Tells a command which node of a client string has granted its lock or task.
pub const GRANT_API: &str = "FOLKMOOT_GRANT_API";

/// The node to ask.
#[derive(Debug, Clone, Default, Args)]
pub struct ApiArg {
    /// The node's API: a URL, or unix:PATH. To send a token, set $FOLKMOOT_TOKEN [default: $FOLKMOOT_API, the client
    /// string, the socket in the data directory, or http://127.0.0.1:7117 if no variable names a node]
    #[arg(long = "api", value_name = "URL", help_heading = "Connection", global = true)]
    pub url: Option<String>,
    /// Read a client string (fmc1…) from this file. It has addresses, a token and the cluster's CA [default: the
    /// string in $FOLKMOOT_CONNECT]
    #[arg(long, value_name = "FILE", help_heading = "Connection", global = true)]
    pub connect_file: Option<PathBuf>,
    /// Verify the node with the CA certificates in this PEM file, unless the client string has a CA [default:
    /// $FOLKMOOT_CA_FILE, or the CAs of the system]
    #[arg(long, value_name = "FILE", help_heading = "Connection", global = true)]
    pub ca_file: Option<PathBuf>,
}

impl ApiArg {
    pub fn client(&self) -> Result<Client, Error> {
        let mut target = self.client_string()?.map(Target::from).unwrap_or_default();
        // A string from a file still has all its addresses. One of another cluster must keep them.
        let is_listed =
            |api: &String| target.addresses.iter().any(|address| address.trim_end_matches('/') == api.as_str());
        if let Some(api) = variable(GRANT_API).filter(is_listed) {
            target.addresses = vec![api];
        }
        if let Some(api) = self.named_address()? {
            target.addresses = vec![api];
        }
        if let Some(token) = credential("FOLKMOOT_TOKEN")? {
            if ClientString::resembles(&token) {
                return Err(Error::Usage("FOLKMOOT_TOKEN has a client string: put it in FOLKMOOT_CONNECT".to_owned()));
            }
            target.token = Some(token.trim().to_owned());
        }
        if matches!(target.trust, Trust::System)
            && let Some(path) = self.named_ca_file()?
        {
            target.trust = Trust::File(path);
        }
        if target.addresses.is_empty() {
            return unnamed_client(&local_address(target.token.is_some())?, target.token);
        }
        connect(&target, None)
    }

    /// The client for a command that acts on one node. A client string must not choose that node: its first address
    /// that answers can be any host, and a repeated command can reach another one.
    pub fn client_of_one_node(&self) -> Result<Client, Error> {
        match self.client_string()? {
            Some(string) if self.url.is_none() && setting_variable("FOLKMOOT_API").is_none() => {
                Err(Error::Usage(format!(
                    "this command acts on one node, but the client string does not say which one. Add --api with the URL \
                 of the node, or run the command on its host without the client string. The client string has these \
                 addresses: {}",
                    string.addresses.join(", ")
                )))
            }
            _ => self.client(),
        }
    }

    /// False if the requests go to the node on this host, without a token.
    pub fn names_node(&self) -> bool {
        let has_credential = ["FOLKMOOT_CONNECT", "FOLKMOOT_TOKEN"].into_iter().find_map(std::env::var_os).is_some();
        self.url.is_some()
            || self.connect_file.is_some()
            || setting_variable("FOLKMOOT_API").is_some()
            || has_credential
    }

    /// The flags that were given, each with its value.
    pub fn flags(&self) -> impl Iterator<Item = (&'static str, String)> {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        [("--api", self.url.clone()), ("--connect-file", path(&self.connect_file)), ("--ca-file", path(&self.ca_file))]
            .into_iter()
            .filter_map(|(flag, value)| Some((flag, value?)))
    }

    /// The variables that lead a child process to the node of these flags, from any working directory. `client` is the
    /// result of [`ApiArg::client`].
    pub fn variables(&self, client: &Client) -> Vec<(&'static str, String)> {
        // The secret in this file stays out of the environment, and the node would refuse the child without it.
        if self.connect_file.is_some() {
            return Vec::new();
        }
        let absolute = |path: &Path| std::path::absolute(path).as_deref().unwrap_or(path).display().to_string();
        // The client has completed the URL. The clients for other languages do not accept all short forms.
        let api = self.url.as_ref().map(|_| match client.api().strip_prefix("unix:") {
            Some(socket) => format!("unix:{}", absolute(Path::new(socket))),
            None => client.api().to_owned(),
        });
        let both = [("FOLKMOOT_API", api), ("FOLKMOOT_CA_FILE", self.ca_file.as_deref().map(absolute))];
        both.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }

    /// The variables that keep a child process at `api`, the node of a client string that has granted its lock or task.
    /// Another node may lack the writes of the earlier holders, and the release would not cover the child's writes
    /// there.
    ///
    /// `FOLKMOOT_API` would not do, because it also lets commands such as `members leave` act on that node.
    pub fn variables_of_grant(&self, api: &str) -> Vec<(&'static str, String)> {
        let mut variables = vec![(GRANT_API, api.to_owned())];
        if self.connect_file.is_none()
            && let Ok(Some(string)) = self.client_string()
        {
            let narrowed = ClientString { addresses: vec![api.to_owned()], ..string };
            variables.push(("FOLKMOOT_CONNECT", narrowed.encode()));
        }
        variables
    }

    /// Fails if a flag was given. For a subcommand that inherits the flags from its group, but asks no node.
    pub fn refuse_flags(&self) -> Result<(), Error> {
        let refusal = |flag| format!("this command does not connect to a node, so it cannot use {flag}: leave it out");
        self.flags().next().map_or(Ok(()), |(flag, _)| Err(Error::Usage(refusal(flag))))
    }

    /// The address in `--api` or `FOLKMOOT_API`.
    fn named_address(&self) -> Result<Option<String>, Error> {
        let (origin, api, base) = match (&self.url, setting_variable("FOLKMOOT_API")) {
            (Some(url), _) => ("--api", unwrapped(url).to_owned(), Base::WorkingDir),
            (None, Some(url)) => ("$FOLKMOOT_API", url, Base::None),
            (None, None) => return Ok(None),
        };
        let Some(socket) = public("--api or FOLKMOOT_API", &api)?.strip_prefix("unix:") else { return Ok(Some(api)) };
        let socket = location::path(socket, &base).map_err(|cause| Error::Usage(format!("{origin}: {cause}")))?;
        Ok(Some(format!("unix:{}", socket.display())))
    }

    /// The path in `--ca-file` or `FOLKMOOT_CA_FILE`.
    fn named_ca_file(&self) -> Result<Option<PathBuf>, Error> {
        if let Some(path) = &self.ca_file {
            public("--ca-file", &path.to_string_lossy())?;
            return Ok(Some(path.clone()));
        }
        public("FOLKMOOT_CA_FILE", &variable("FOLKMOOT_CA_FILE").unwrap_or_default())?;
        local::path_variable("FOLKMOOT_CA_FILE")
    }

    fn client_string(&self) -> Result<Option<ClientString>, Error> {
        let (origin, text) = match (&self.connect_file, credential("FOLKMOOT_CONNECT")) {
            (Some(path), _) => (public("--connect-file", &path.to_string_lossy())?.to_owned(), read(path)?),
            (None, Ok(Some(text))) => ("FOLKMOOT_CONNECT".to_owned(), Zeroizing::new(text)),
            (None, Ok(None)) => return Ok(None),
            (None, Err(error)) => return Err(error),
        };
        text.parse().map(Some).map_err(|error| Error::Usage(format!("{origin}: {error}")))
    }
}

/// A client for an address of this host that the user has not given. If it is the default port or the default socket,
/// each connection must lead to one of the [trusted users](local::trusted_users).
pub fn unnamed_client(address: &str, token: Option<String>) -> Result<Client, Error> {
    let is_default = match address.strip_prefix("unix:") {
        Some(socket) => local::socket_default().as_deref() == Some(Path::new(socket)),
        None => address == API_DEFAULT,
    };
    connect(
        &Target { addresses: vec![address.to_owned()], token, ..Target::default() },
        is_default.then(local::trusted_users),
    )
}

fn connect(target: &Target, owners: Option<Vec<u32>>) -> Result<Client, Error> {
    let warn = |warning: &str| Output { json: false }.say(format!("warning: {warning}"));
    Ok(Client::of_owners(target, owners)?.with_rate_wait(RATE_WAIT_MAX).on_warning(warn))
}

/// Without a credential, a command on the node's host is an admin. So a credential that failed to load must not pass.
fn credential(name: &str) -> Result<Option<String>, Error> {
    match variable(name) {
        None if std::env::var_os(name).is_some() => {
            Err(Error::Usage(format!("{name} is set, but empty: give it a value, or unset it")))
        }
        value => Ok(value),
    }
}

/// The address of the node on this host: its socket, or else the default port. That port is not used with a token, with
/// `trust_loopback = "off"`, if the settings name another node, or if the system cannot tell who listens there.
fn local_address(has_token: bool) -> Result<String, Error> {
    let LocalNode { socket, trusts_loopback, has_default_api, .. } = local::node()?;
    match socket.map(|path| (format!("unix:{}", path.display()), folkmoot_contract::unix::probe(&path))) {
        Some((address, Ok(()))) => Ok(address),
        _ if has_token => Err(Error::Usage(format!(
            "FOLKMOOT_TOKEN is set, but no node is named, so the token was not sent. Name the node with FOLKMOOT_API \
             or --api. Use {API_DEFAULT} only if you trust all users of this host"
        ))),
        // A named node never falls back, because another node may use the default port.
        Some((address, Err(_))) if trusts_loopback && local::is_named() => Ok(address),
        _ if trusts_loopback && has_default_api && users::can_be_found() => Ok(API_DEFAULT.to_owned()),
        // The node is down. A request to its socket fails with the right message.
        Some((address, Err(error))) if error.kind() != ErrorKind::PermissionDenied => Ok(address),
        _ if trusts_loopback && has_default_api => Err(Error::Usage(format!(
            "the node's socket is off or not accessible, and this system does not tell which user listens on \
             {API_DEFAULT}. If you trust that address, name it with --api or FOLKMOOT_API"
        ))),
        _ if trusts_loopback => Err(Error::Usage(
            "the node's socket is off or not accessible, and a settings file sets `api` to another address than \
             127.0.0.1:7117. Name the node with FOLKMOOT_API or --api. If it has a socket, you can instead use `sudo`"
                .to_owned(),
        )),
        _ => Err(Error::Node(RunError::Denied(NEEDS_TOKEN.to_owned()))),
    }
}

/// Refuses a secret in a place that takes an address or a path.
fn public<'a>(place: &str, value: &'a str) -> Result<&'a str, Error> {
    match has_secret(value) {
        true => Err(Error::Usage(format!("{place} does not take a secret. {SECRET_ADVICE}"))),
        false => Ok(value),
    }
}

fn read(path: &Path) -> Result<Zeroizing<String>, Error> {
    let limit = CLIENT_STRING_BYTES_MAX as u64 + 1;
    private::read(path, "client string in", Some("folkmoot token rm NAME"), limit).map_err(Error::Node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_gets_complete_addresses_and_absolute_paths_but_no_secret() {
        let variables = |api: &str, ca_file: Option<&str>| {
            let url = Some(api.to_owned());
            let connect_file = None;
            ApiArg { url, connect_file, ca_file: ca_file.map(PathBuf::from) }.variables(&Client::new(api).unwrap())
        };
        assert_eq!(variables("7201", None), [("FOLKMOOT_API", "http://127.0.0.1:7201".to_owned())]);
        let here = std::env::current_dir().unwrap().display().to_string();
        let absolute =
            [("FOLKMOOT_API", format!("unix:{here}/a.sock")), ("FOLKMOOT_CA_FILE", format!("{here}/ca.pem"))];
        assert_eq!(variables("unix:a.sock", Some("ca.pem")), absolute);
        let with_secret = ApiArg { url: Some("7201".into()), connect_file: Some("secret".into()), ca_file: None };
        for flags in [ApiArg::default(), with_secret] {
            assert!(flags.variables(&Client::new("7201").unwrap()).is_empty());
        }
    }
}

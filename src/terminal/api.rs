//! The options that name a node, and the variables with the credentials of a command.

use std::io::Read;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::api::SocketFile;
use crate::client::{API_DEFAULT, Client, Target, Trust};
use crate::contract::{CLIENT_STRING_BYTES_MAX, ClientString};
use crate::telemetry::has_secret;
use crate::terminal::exit::Error;
use crate::terminal::local::{self, variable};

/// Says where secrets belong. The message that includes it must not quote the secret.
const SECRET_ADVICE: &str = "Put a client string in FOLKMOOT_CONNECT or in a file for --connect-file, and a token \
                             in FOLKMOOT_TOKEN. Other users of this host can see the arguments of a command";

/// The node to ask.
#[derive(Debug, Clone, Default, Args)]
pub struct ApiArg {
    /// The node's API: a URL, or unix:PATH. To send a token, set $FOLKMOOT_TOKEN [default: $FOLKMOOT_API, the client
    /// string, the socket in the data directory, or http://127.0.0.1:7117]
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
        if let Some(api) = self.url.clone().or_else(|| variable("FOLKMOOT_API")) {
            target.addresses = vec![public("--api or FOLKMOOT_API", &api)?.to_owned()];
        }
        if target.addresses.is_empty() {
            let socket = local::socket()?.filter(|path| SocketFile::probe(path).is_ok());
            target.addresses.push(socket.map_or(API_DEFAULT.to_owned(), |path| format!("unix:{}", path.display())));
        }
        if let Some(token) = variable("FOLKMOOT_TOKEN") {
            if ClientString::resembles(&token) {
                return Err(Error::Usage("FOLKMOOT_TOKEN has a client string: put it in FOLKMOOT_CONNECT".to_owned()));
            }
            target.token = Some(token.trim().to_owned());
        }
        let ca_file = self.ca_file.clone().or_else(|| variable("FOLKMOOT_CA_FILE").map(PathBuf::from));
        if let (Trust::System, Some(path)) = (&target.trust, ca_file) {
            public("--ca-file or FOLKMOOT_CA_FILE", &path.to_string_lossy())?;
            target.trust = Trust::File(path);
        }
        Ok(Client::of(&target)?)
    }

    /// The flags that were given, each with its value.
    pub fn flags(&self) -> impl Iterator<Item = (&'static str, String)> {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        [("--api", self.url.clone()), ("--connect-file", path(&self.connect_file)), ("--ca-file", path(&self.ca_file))]
            .into_iter()
            .filter_map(|(flag, value)| Some((flag, value?)))
    }

    fn client_string(&self) -> Result<Option<ClientString>, Error> {
        let (origin, text) = match (&self.connect_file, variable("FOLKMOOT_CONNECT")) {
            (Some(path), _) => (public("--connect-file", &path.to_string_lossy())?.to_owned(), read(path)?),
            (None, Some(text)) => ("FOLKMOOT_CONNECT".to_owned(), text),
            (None, None) => return Ok(None),
        };
        text.parse().map(Some).map_err(|error| Error::Usage(format!("{origin}: {error}")))
    }
}

/// Refuses a secret in a place that takes an address or a path.
fn public<'a>(place: &str, value: &'a str) -> Result<&'a str, Error> {
    match has_secret(value) {
        true => Err(Error::Usage(format!("{place} does not take a secret. {SECRET_ADVICE}"))),
        false => Ok(value),
    }
}

fn read(path: &Path) -> Result<String, Error> {
    let mut text = String::new();
    let limit = CLIENT_STRING_BYTES_MAX as u64 + 1;
    let read = std::fs::File::open(path).and_then(|file| file.take(limit).read_to_string(&mut text));
    read.map_err(|error| Error::Usage(format!("cannot read the client string in {}: {error}", path.display())))?;
    Ok(text)
}

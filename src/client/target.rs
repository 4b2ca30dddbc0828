//! Where a client connects, and with which credentials.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use folkmoot_contract::{ClientString, has_secret};
use reqwest::Url;

use super::error::Error;
use super::trust::Trust;

/// The nodes that a client may ask, its token, and the certificates that it accepts.
#[derive(Clone, Default)]
pub struct Target {
    /// Each address is `https://host:port`, `http://host:port`, `host:port`, a port of this host, or `unix:PATH`. The
    /// client tries the next address if it cannot connect, or if the node is not ready. The URL of a proxy can have a
    /// path.
    pub addresses: Vec<String>,
    /// The access token (`fmt1_…`). The client sends it to other hosts only over TLS.
    pub token: Option<String>,
    /// The certificate authorities to accept.
    pub trust: Trust,
}

impl From<ClientString> for Target {
    fn from(ClientString { addresses, token, ca }: ClientString) -> Self {
        Self { addresses, token: Some(token), trust: ca.map_or(Trust::System, Trust::KeyHash) }
    }
}

/// Leaves out the token.
impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target").field("addresses", &self.addresses).field("trust", &self.trust).finish_non_exhaustive()
    }
}

/// The checked address of one node.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    /// The address as messages show it, without a trailing slash.
    pub api: String,
    pub url: Url,
    pub socket: Option<PathBuf>,
}

impl Endpoint {
    /// Without a scheme, a loopback address means plain HTTP, and any other address means TLS.
    pub(super) fn parse(api: &str) -> Result<Self, Error> {
        let text = api.trim().trim_end_matches('/');
        let socket = api.strip_prefix("unix:");
        if has_secret(api) || (socket.is_none() && api.contains('@')) {
            return Err(Error::Address("an API address cannot contain a secret; write https://host:port".to_owned()));
        }
        let endpoint = match (socket, text.strip_prefix("http://").unwrap_or(text).parse::<u16>()) {
            (Some(""), _) => None,
            (Some(path), _) => {
                let path = with_home(Path::new(path));
                let api = format!("unix:{}", path.display());
                Self::of("http://localhost").map(|local| Self { api, socket: Some(path), ..local })
            }
            (None, Ok(port)) => Self::of(&format!("http://127.0.0.1:{port}")),
            _ if text.ends_with(':') => None,
            _ if text.contains("://") => Self::of(text),
            // This is more likely the path of a socket than a host with a path.
            _ if text.contains('/') => None,
            _ => Self::of(&format!("http://{text}"))
                .filter(Self::is_local)
                .or_else(|| Self::of(&format!("https://{text}"))),
        };
        endpoint.ok_or_else(|| Error::Address(format!("`{api}` is not an API address; {}", advice(text))))
    }

    fn of(text: &str) -> Option<Self> {
        let url = Url::parse(text).ok().filter(|url| ["http", "https"].contains(&url.scheme()))?;
        let is_bare = url.query().is_none() && url.fragment().is_none();
        is_bare.then(|| Self { api: text.to_owned(), url, socket: None })
    }

    pub(super) fn uses_tls(&self) -> bool {
        self.url.scheme() == "https"
    }

    /// True if the requests do not leave this host.
    pub(super) fn is_local(&self) -> bool {
        let host = self.url.host_str().unwrap_or_default();
        host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }
}

/// Replaces a leading `~`, which a shell leaves as it is after `unix:` or `--ca-file=`.
pub(crate) fn with_home(path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => path.to_owned(),
    }
}

/// Says how to correct an address that was refused.
fn advice(text: &str) -> String {
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
    match Url::parse(&format!("https://{rest}")) {
        Err(cause) if !rest.is_empty() => format!("correct its host or port: {cause}"),
        _ => "write https://host:port, http://127.0.0.1:port or unix:PATH".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_scheme_uses_tls_unless_it_is_loopback() {
        for (text, api) in [
            ("127.0.0.1:7117", "http://127.0.0.1:7117"),
            ("localhost:7117", "http://localhost:7117"),
            ("http://[::1]:7117/", "http://[::1]:7117"),
            ("7202", "http://127.0.0.1:7202"),
            ("10.0.0.5:7117", "https://10.0.0.5:7117"),
            ("localhost.example.com:7117", "https://localhost.example.com:7117"),
            ("http://10.0.0.5:7117", "http://10.0.0.5:7117"),
            ("https://127.0.0.1:7117", "https://127.0.0.1:7117"),
            ("unix:/run/folkmoot@1/api.sock", "unix:/run/folkmoot@1/api.sock"),
        ] {
            assert_eq!(Endpoint::parse(text).unwrap().api, api);
        }
        for bad in ["ftp://a", "data/api.sock", "", "http://", "a:", "unix:", "https://a:1?x", "https://a:1#x"] {
            assert!(Endpoint::parse(bad).is_err(), "{bad:?} was accepted");
        }
    }

    #[test]
    fn the_path_of_a_socket_can_begin_in_the_home_directory() {
        let expected = std::env::home_dir().unwrap().join("data/api.sock");
        assert_eq!(Endpoint::parse("unix:~/data/api.sock").unwrap().socket, Some(expected));
    }

    #[test]
    fn an_error_names_the_part_that_is_wrong() {
        for (bad, advice) in [
            ("http://999.1.1.1/", "host or port: invalid IPv4 address"),
            ("localhost:99999", "host or port: invalid port number"),
            ("ftp://a", "write https://host:port"),
            ("unix:", "write https://host:port"),
            ("", "write https://host:port"),
        ] {
            let error = Endpoint::parse(bad).unwrap_err().to_string();
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn an_error_does_not_quote_a_secret() {
        let token = format!("fmt1_ci_{}", "s3cret".repeat(8));
        for bad in [token.clone(), format!("https://db:7117/?token={token}"), "https://ci:s3cret@db:7117".to_owned()] {
            assert!(!Endpoint::parse(&bad).unwrap_err().to_string().contains("s3cret"));
        }
    }
}

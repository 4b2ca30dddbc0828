//! Decides which programs on this host need no token at a loopback address.

use std::fs;
use std::io;
use std::net::SocketAddr;

use folkmoot_node::secret::Secret;
use folkmoot_system::private::PrivateFile;
use folkmoot_system::users;

use super::serve::Options;
use super::via::Via;

const OTHER_USER: &str = "this request needs a token, because only the node's own user and root need none (see \
                          \"Access\" in the upgrade steps of CHANGELOG.md)";
const UNKNOWN_USER: &str = "this request needs a token, because this system does not tell which user sent it. The \
                            node's own user can send the content of the file ~/.folkmoot/PORT as the token (see \
                            \"Access\" in the upgrade steps of CHANGELOG.md)";

/// Who may use the API over loopback without a token.
#[derive(Debug)]
pub(crate) enum LoopbackAccess {
    Nobody,
    /// The node's user and root. The server looks up the user of each connection.
    OwnUser,
    /// Whoever sends this secret, where the user of a connection cannot be found.
    Readers(PortSecret),
    Everybody,
}

impl LoopbackAccess {
    /// `bound` is the address of the API.
    pub fn new(options: &Options, bound: SocketAddr) -> Self {
        // At any other address, another user may have this port of loopback, and would get the clients' secret.
        let has_port = bound.ip().is_loopback() || bound.ip().is_unspecified();
        if has_port && let Ok(file) = PrivateFile::of_port(bound.port()) {
            // Clients would send the secret of a killed node, and be refused even where they need none.
            let _ = fs::remove_file(file.path());
        }
        if options.loopback_needs_token {
            return Self::Nobody;
        }
        if options.trusts_all_users {
            return Self::Everybody;
        }
        if users::can_be_found() {
            return Self::OwnUser;
        }
        if !has_port {
            return Self::Nobody;
        }
        PortSecret::create(bound.port()).map(Self::Readers).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot store the secret of the API's port, so only the socket needs no token");
            Self::Nobody
        })
    }

    pub fn trusts(&self, via: Via) -> bool {
        match via {
            Via::Socket | Via::OwnUser => true,
            Via::Loopback => matches!(self, Self::Everybody),
            Via::Network => false,
        }
    }

    /// True if the request has the secret of the private file in place of a token.
    pub fn accepts(&self, via: Via, secret: &str) -> bool {
        // Comparing two such hashes takes constant time.
        via == Via::Loopback && matches!(self, Self::Readers(own) if own.hash == blake3::hash(secret.as_bytes()))
    }

    /// Why a connection is not trusted, if its user may expect that it is.
    pub fn refusal(&self, via: Via) -> Option<&'static str> {
        match (self, via) {
            (Self::OwnUser, Via::Loopback) => Some(OTHER_USER),
            (Self::Readers(_), Via::Loopback) => Some(UNKNOWN_USER),
            _ => None,
        }
    }
}

/// A secret in a file that only the node's user can read. Dropping it removes the file.
///
/// Each start makes a new one. So if a killed node leaves its file behind, another user who takes the port gets only a
/// worthless secret from the clients.
#[derive(Debug)]
pub(crate) struct PortSecret {
    file: PrivateFile,
    hash: blake3::Hash,
}

impl PortSecret {
    fn create(port: u16) -> io::Result<Self> {
        let secret = Secret::random().to_hex();
        let file = PrivateFile::of_port(port)?;
        file.write(&String::from_utf8_lossy(&secret))?;
        Ok(Self { file, hash: blake3::hash(&secret) })
    }
}

impl Drop for PortSecret {
    fn drop(&mut self) {
        // The next node may already have the port.
        if self.file.read().is_ok_and(|secret| blake3::hash(secret.as_bytes()) == self.hash) {
            let _ = fs::remove_file(self.file.path());
        }
    }
}

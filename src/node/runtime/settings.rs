//! The settings, the ready message and the startup errors of a node.

use std::net::SocketAddr;
use std::path::PathBuf;

use folkmoot_core::clock::Millis;
use serde::Serialize;

use crate::cluster::keys::{JoinString, JoinStringError};
use crate::fleet::services::{CheckTarget, NamedCommand};
use crate::store::{DataDirError, KeyError};

/// The settings of a node, already validated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeSettings {
    /// The directory of the key and the store. Created if it does not exist.
    pub data_dir: PathBuf,
    /// The name of the node in the cluster, and of its document `workers/<name>`.
    pub name: String,
    /// Publish this host's metrics every 2 s.
    pub host_report: bool,
    /// Search for peers on the LAN. With `None`, the node searches only if it listens on a non-loopback address.
    pub mdns: Option<bool>,
    /// The multiaddrs on which this node accepts connections from peers.
    pub listen: Vec<String>,
    /// The address of the HTTP API.
    pub api: SocketAddr,
    /// More DNS names or addresses under which clients reach the API, each with an optional port.
    pub api_names: Vec<String>,
    /// The path of the API's Unix socket, or `off`. With `None`, the socket is in the data directory.
    pub socket: Option<String>,
    /// Let programs on this host use the API over loopback without a token.
    pub trust_loopback: bool,
    /// A PEM file with the certificate chain of the API. With `None`, the node issues its own certificates.
    pub tls_cert: Option<PathBuf>,
    /// A PEM file with the private key for `tls_cert`.
    pub tls_key: Option<PathBuf>,
    /// A join string, or multiaddrs of nodes in the cluster that this node should join. If the list is empty, the node
    /// stays in its previous cluster. If it has no previous cluster, it creates one.
    pub join: Vec<Join>,
    /// A file with a join string.
    pub join_file: Option<PathBuf>,
    /// A libp2p swarm key file. It becomes the first cluster key.
    pub psk: Option<PathBuf>,
    /// Ids of the nodes that may connect. If empty, any node with the cluster key may connect.
    pub allow: Vec<String>,
    /// `sled`, `redb` or `memory`.
    pub store: String,
    /// A file with the key that encrypts the data directory and the checkpoints.
    pub encryption_key_file: Option<PathBuf>,
    /// Keep the history of documents on this node.
    pub history: bool,
    /// The maximum age of the history, as in `7d`.
    pub history_age: String,
    /// The maximum size of the history, as in `2GiB`.
    pub history_size: String,
    /// Remember idempotency keys for this long.
    pub idempotency_age: Millis,
    /// The maximum number of idempotency keys to remember.
    pub idempotency_keys: usize,
    /// The maximum number of entries in the cache.
    pub cache_entries: usize,
    /// The maximum size of the cache, as in `64MiB`.
    pub cache_size: String,
    /// The default time to live of a cache entry.
    pub cache_ttl: Millis,
    /// The addresses that the health checks of services may connect to.
    pub check_targets: Vec<CheckTarget>,
    /// The commands that a service can name as its check.
    pub check_commands: Vec<NamedCommand>,
    /// The commands that a service can name as its recovery.
    pub recovery_commands: Vec<NamedCommand>,
    /// The location of the host, as free text. Optional.
    pub region: String,
    /// Enable `/v1/chaos`, which cuts connections and shifts the clock on request.
    pub chaos: bool,
    /// Let other hosts use the API without TLS and tokens. Also let them connect as peers without a key or `allow`.
    pub insecure: bool,
    /// Raise an alert if a member's time is this far ahead of this host's clock. The node applies its writes anyway.
    pub max_clock_skew: Millis,
    /// Replace a voter after it has been unreachable for this long.
    pub replace_voters_after: Millis,
    /// A directory or an S3 URL for checkpoints. With `None`, they are in the data directory.
    pub checkpoint_to: Option<String>,
    /// The time between two checkpoints. With `None`, the node writes them only on demand.
    pub checkpoint_every: Option<Millis>,
    /// Keep this many of the newest checkpoints.
    pub keep_last: usize,
    /// Keep one checkpoint for each of this many hours.
    pub keep_hourly: usize,
    /// Keep one checkpoint for each of this many days.
    pub keep_daily: usize,
    /// A TOML file with the rules of the alerts, and their webhook.
    pub alerts_file: Option<PathBuf>,
    /// The log filter, as in `info,folkmoot=debug`.
    pub log: String,
}

/// A value of the setting `join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Join {
    Address(String),
    String(JoinString),
}

impl std::str::FromStr for Join {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = crate::net::peer_address(text);
        if address.is_ok() || text.starts_with('/') {
            return address.map(Self::Address).map_err(|error| error.to_string());
        }
        // Never quote the text, because it may be a damaged join string.
        text.parse().map(Self::String).map_err(|error| match error {
            JoinStringError::Prefix => {
                "give the join string that `folkmoot invite` prints (fm1…), or the address of a node: \
                 10.0.0.5:7118, [fd00::5]:7118, name:7118 or a multiaddr"
                    .to_owned()
            }
            error => error.to_string(),
        })
    }
}

/// The line that `folkmoot run --json` prints when the node is ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct Ready {
    pub node: String,
    pub replica: String,
    /// The URL of the API, with the port that was bound. It is `https://…` if clients on other hosts need TLS.
    pub api: String,
    /// Multiaddrs with `/p2p/<node id>`, for `--join` on other nodes.
    pub listen: Vec<String>,
}

/// The reason why a node failed to start, or why it stopped by itself. Each message says how to solve the problem.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// A setting cannot be used. For example, an address is in use, or it is open to other hosts without `insecure`.
    #[error("{0}")]
    Settings(String),
    /// The name is taken, or the data directory cannot be used. For example, the directory is in use, has a newer
    /// format, belongs to another cluster, has an unprotected key, or needs another encryption key.
    #[error("{0}")]
    Denied(String),
    /// The data is damaged and peers cannot rebuild it.
    #[error("{0}")]
    Integrity(String),
    #[error("{0}")]
    Failed(String),
}

impl From<crate::Broken> for RunError {
    fn from(broken: crate::Broken) -> Self {
        Self::Failed(broken.to_string())
    }
}

impl From<crate::net::Error> for RunError {
    fn from(error: crate::net::Error) -> Self {
        match error {
            // The address may come later, for example from a VPN. systemd tries again only if the settings are right.
            crate::net::Error::NoSuchAddress { .. } => Self::Failed(error.to_string()),
            _ => Self::Settings(error.to_string()),
        }
    }
}

impl From<DataDirError> for RunError {
    fn from(error: DataDirError) -> Self {
        match error {
            DataDirError::Io { .. } | DataDirError::NoRandomness { .. } => Self::Failed(error.to_string()),
            DataDirError::KeyIsDamaged { .. }
            | DataDirError::ClusterKeysAreDamaged { .. }
            | DataDirError::Undecryptable { .. }
            | DataDirError::Encryption(KeyError::Lost(_)) => Self::Integrity(error.to_string()),
            _ => Self::Denied(error.to_string()),
        }
    }
}

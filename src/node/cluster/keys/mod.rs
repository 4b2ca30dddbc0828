//! The cluster key. Only nodes with this key can connect. It is kept in the data directory, and never in documents.
//!
//! [`startup`] chooses the key of a starting node, from its [`keyring`] or from a [`join`] string. [`invite`] makes
//! such strings. [`rotate`] replaces the key. [`gossip`] decides what to send to the peers, and [`distributor`] does
//! it.

mod distributor;
mod error;
mod gossip;
mod invite;
mod join;
mod key;
mod keyring;
mod rotate;
mod setting;
mod startup;

pub use distributor::ca_seed;
pub(crate) use distributor::{KeyDistributor, distribute_keys};
pub use error::KeysError;
use error::ROTATED;
pub use invite::{Keys, wait_for_open_address};
pub use join::{JoinString, JoinStringError};
pub use rotate::Rotate;
pub use setting::JoinSetting;
pub(crate) use startup::{KeySettings, StartupKeys};
pub use startup::{LISTEN_FOR_OTHER_HOSTS, has_remote_peers};

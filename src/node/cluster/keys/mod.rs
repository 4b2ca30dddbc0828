//! The cluster key. Only nodes with this key can connect. It is kept in the data directory, and never in documents.
//!
//! [`start`] chooses the key of a starting node, from its [`keyring`] or from a [`join`] string. [`invite`] makes such
//! strings. [`rotate`] replaces the key. [`gossip`] decides what to send to the peers, and [`keeper`] does it.

mod error;
mod gossip;
mod invite;
mod join;
mod keeper;
mod key;
mod keyring;
mod rotate;
mod setting;
mod start;

pub use error::KeysError;
use error::ROTATED;
pub use invite::{Keys, wait_for_open_address};
pub use join::{JoinString, JoinStringError};
pub use keeper::ca_seed;
pub(crate) use keeper::{Keeper, keep};
pub use rotate::Rotate;
pub use setting::Join;
pub use start::{LISTEN_FOR_OTHER_HOSTS, has_remote_peers};
pub(crate) use start::{Sources, Start};

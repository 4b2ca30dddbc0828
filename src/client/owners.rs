//! Checks who is at the other end of each new connection, before the client sends anything.
//!
//! Every user of a host can listen on the default port while no node runs there, also between two requests of a client.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use folkmoot_system::users;
use hyper_util::client::legacy::connect::{Connection, HttpInfo};
use tower::BoxError;

const CURE: &str = "Nothing was sent, because nobody has named this address. If you trust it, name it with --api or \
                    FOLKMOOT_API. See \"Name the node of another user\" in CHANGELOG.md";

/// The address belongs to the user with this id, who is not one of the accepted owners.
#[derive(Debug, thiserror::Error)]
#[error("it belongs to the user with the id {0}. {CURE}")]
pub(super) struct Foreign(u32);

/// Passes the connection on if it leads to one of `owners`. `socket` is its path, unless it uses TCP.
pub(super) fn check<C: Connection>(connection: C, socket: Option<&Path>, owners: &[u32]) -> Result<C, BoxError> {
    let users = match socket {
        // The owner of the directory could have replaced the socket since the connection was made.
        Some(path) => vec![path.metadata()?.uid(), path.with_file_name(".").metadata()?.uid()],
        None => vec![receiver_of(&connection)?],
    };
    match users.into_iter().find(|user| !owners.contains(user)) {
        Some(user) => Err(Foreign(user).into()),
        None => Ok(connection),
    }
}

fn receiver_of(connection: &impl Connection) -> io::Result<u32> {
    let unknown = || io::Error::other(format!("the system does not tell which user listens there. {CURE}"));
    let mut extras = Default::default();
    connection.connected().get_extras(&mut extras);
    let ends = extras.get::<HttpInfo>().ok_or_else(unknown)?;
    users::of_receiver(ends.local_addr(), ends.remote_addr())?.ok_or_else(unknown)
}

//! The Unix socket on which a node serves its API.

use std::io;
use std::path::Path;

use rustix::io::Errno;
use rustix::net::SocketAddrUnix;
use tokio::net::UnixSocket;

/// Succeeds if a process listens on `path`, and this process may connect. Never blocks.
pub fn probe(path: &Path) -> io::Result<()> {
    // Such a socket does not block, and needs no runtime.
    match rustix::net::connect(UnixSocket::new_stream()?, &SocketAddrUnix::new(path)?) {
        // `AGAIN` means that the backlog of the listener is full.
        Ok(()) | Err(Errno::AGAIN) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

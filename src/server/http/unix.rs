//! The Unix socket of the API. Only the user who runs the node, and root, can connect to it.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixSocket};

/// The number of connections that can wait to be accepted.
const BACKLOG: u32 = 1_024;

/// The file of a Unix socket. Dropping this value removes the file.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    /// Listens on `path`, with mode 600. Replaces a socket that a killed node left behind, but no other file.
    ///
    /// Lock the data directory first. Otherwise, two nodes that start at once can remove each other's socket.
    pub fn bind(path: &Path) -> io::Result<(Self, UnixListener)> {
        remove_stale(path)?;
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        let file = Self { path: path.to_owned(), inode: fs::symlink_metadata(path)?.ino() };
        // Nobody can connect before `listen`, so the first mode of the file does not matter.
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        Ok((file, socket.listen(BACKLOG)?))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // Another node may have put its own socket there.
        if fs::symlink_metadata(&self.path).is_ok_and(|file| file.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn remove_stale(path: &Path) -> io::Result<()> {
    let Ok(file) = fs::symlink_metadata(path) else { return Ok(()) };
    if !file.file_type().is_socket() {
        return Err(io::Error::other("the path exists and is not a socket"));
    }
    match folkmoot_contract::unix::probe(path) {
        Ok(()) => Err(io::Error::other("another process listens there")),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_socket_without_a_listener_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api.sock");
        // A socket that is bound but does not listen refuses connections, like the socket of a killed process.
        UnixSocket::new_stream().unwrap().bind(&path).unwrap();
        let (file, _listener) = SocketFile::bind(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert!(SocketFile::bind(&path).unwrap_err().to_string().contains("another process"));
        folkmoot_contract::unix::probe(&path).unwrap();
        drop(file);
        assert!(!path.exists());

        fs::write(&path, "data").unwrap();
        assert!(SocketFile::bind(&path).unwrap_err().to_string().contains("not a socket"));
        assert_eq!(fs::read_to_string(&path).unwrap(), "data");
    }
}

//! Files in `~/.folkmoot` that only their user can read. Where [the user of a connection](crate::users) cannot be
//! found, a program proves its user by knowing the secret in such a file, and a node by having a file with its id.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use tempfile::{NamedTempFile, TempPath};

use crate::users;

/// The secret that a client sends in place of a token, if `api` is the URL of a node of this user that needs one. Read
/// it for each request, because each start of the node makes a new one.
///
/// The name `localhost` does not count, because another user could have the same port of `::1`.
pub fn secret_of(api: &str) -> Option<String> {
    let port = api.strip_prefix("http://127.0.0.1:").filter(|_| !users::can_be_found())?;
    PrivateFile::of_port(port.split('/').next()?.parse().ok()?).and_then(|file| file.read()).ok()
}

/// The link that logs a browser in to the dashboard at `api`, if that is necessary. It contains the secret.
pub fn login_link(api: &str) -> Option<String> {
    secret_of(api).map(|secret| format!("{api}/#login={secret}"))
}

/// The path of such a file. It need not exist.
#[derive(Debug, Clone)]
pub struct PrivateFile(PathBuf);

/// Removes its file when it is dropped.
#[derive(Debug)]
pub struct Registration {
    _file: TempPath,
}

impl PrivateFile {
    /// The name under which a node [registers](Self::register), to show that it belongs to this user.
    pub fn of_node(id: &str) -> io::Result<Self> {
        Self::named(&format!("node-{id}"))
    }

    /// The secret of the API on this port of loopback. It is valid only while its node has the port.
    pub fn of_port(port: u16) -> io::Result<Self> {
        Self::named(&port.to_string())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn read(&self) -> io::Result<String> {
        self.check_dir()?;
        fs::read_to_string(&self.0)
    }

    /// Replaces the file in one step.
    pub fn write(&self, secret: &str) -> io::Result<()> {
        self.draft(secret)?.persist(&self.0)?;
        Ok(())
    }

    /// Creates an empty file, whose name is this one with a random extension. So a node that stops late does not remove
    /// the file of its next start.
    pub fn register(&self) -> io::Result<Registration> {
        self.create_dir()?;
        let prefix = self.0.with_extension("run");
        let file = NamedTempFile::with_prefix_in(prefix.file_name().unwrap_or_default(), self.dir())?;
        Ok(Registration { _file: file.into_temp_path() })
    }

    pub fn is_registered(&self) -> io::Result<bool> {
        self.check_dir()?;
        for entry in fs::read_dir(self.dir())? {
            if entry?.path().file_stem() == self.0.file_name() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn named(name: &str) -> io::Result<Self> {
        let home = std::env::home_dir().filter(|home| home.is_absolute());
        let home = home.ok_or_else(|| io::Error::other("this user has no home directory: set HOME"))?;
        Ok(Self(home.join(".folkmoot").join(name)))
    }

    fn dir(&self) -> &Path {
        self.0.parent().unwrap_or(&self.0)
    }

    fn draft(&self, secret: &str) -> io::Result<NamedTempFile> {
        self.create_dir()?;
        let mut draft = NamedTempFile::new_in(self.dir())?;
        draft.write_all(secret.as_bytes())?;
        draft.as_file().sync_all()?;
        Ok(draft)
    }

    fn create_dir(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(self.dir())?;
        self.check_dir()
    }

    fn check_dir(&self) -> io::Result<()> {
        let dir = fs::metadata(self.dir())?;
        if dir.uid() != geteuid().as_raw() || dir.mode() & 0o077 != 0 {
            return Err(io::Error::other(format!("other users have access to {}: delete it", self.dir().display())));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_secret_is_private_and_an_open_directory_is_refused() {
        let home = tempfile::tempdir().unwrap();
        let file = PrivateFile(home.path().join(".folkmoot/7117"));
        file.write("first").unwrap();
        assert_eq!(fs::metadata(file.path()).unwrap().mode() & 0o777, 0o600);
        file.write("second").unwrap();
        assert_eq!(file.read().unwrap(), "second");

        fs::set_permissions(file.dir(), fs::Permissions::from_mode(0o770)).unwrap();
        assert!(file.read().is_err() && file.write("third").is_err());
        assert!(file.register().is_err() && file.is_registered().is_err());
    }

    #[test]
    fn a_node_is_registered_until_its_last_start_has_ended() {
        let home = tempfile::tempdir().unwrap();
        let [node, other] = ["node-ab", "node-a"].map(|name| PrivateFile(home.path().join(".folkmoot").join(name)));
        let [first, second] = [node.register().unwrap(), node.register().unwrap()];
        drop(first);
        assert!(node.is_registered().unwrap() && !other.is_registered().unwrap());
        drop(second);
        assert!(!node.is_registered().unwrap());
    }
}

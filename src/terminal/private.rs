//! Reads a file that contains a secret.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use folkmoot_contract::base::shell;
use folkmoot_node::store::permissions::is_mounted_secret;
use folkmoot_node::{RunError, secret};
use zeroize::Zeroizing;

use super::local::variable;

/// Reads up to `bytes_max` bytes. Refuses a file that other users can read, unless it is a mounted secret of a
/// container. In an error, `what` comes before the path, and `revoke` is the command that makes a leaked secret
/// useless, if there is one.
pub fn read(path: &Path, what: &str, revoke: Option<&str>, bytes_max: u64) -> Result<Zeroizing<String>, RunError> {
    let shown = path.display();
    let unread =
        |error| RunError::Settings(format!("cannot read the {what} {shown}: {error}. Check its path and its owner"));
    let file = File::open(path).map_err(unread)?;
    let metadata = file.metadata().map_err(unread)?;
    let mode = metadata.mode() & 0o777;
    // systemd gives a credential to its service with an ACL. The mode then shows this ACL as a right of the group.
    let is_credential = credentials_dir().is_some_and(|dir| path.parent() == Some(&dir));
    if mode & if is_credential { 0o037 } else { 0o077 } != 0 && !is_mounted_secret(&file, &metadata) {
        let advice = revoke.map(|revoke| format!(". If someone may have read it, also run `{revoke}`"));
        return Err(RunError::Denied(format!(
            "the {what} {shown} can be read by others (mode {mode:03o}): run `chmod 600 {}`{}",
            shell::path(path),
            advice.unwrap_or_default()
        )));
    }
    let bytes = secret::read(file, bytes_max).map_err(unread)?;
    // Some editors on Windows begin a file with an invisible byte order mark.
    Ok(Zeroizing::new(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned()))
}

/// The directory in which systemd puts the credentials of a service.
pub fn credentials_dir() -> Option<PathBuf> {
    variable("CREDENTIALS_DIRECTORY").map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_byte_order_mark_is_not_part_of_the_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "\u{feff}fm1").unwrap();
        assert_eq!(*super::read(file.path(), "", None, 9).unwrap(), "fm1");
    }
}

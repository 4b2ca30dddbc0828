//! Reads a file that contains a secret.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use folkmoot_node::{RunError, secret};
use folkmoot_system::files::{is_in_memory, path_of};
use rustix::fs::{StatVfsMountFlags, fstatvfs};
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
            "the {what} {shown} can be read by others (mode {mode:03o}): run `chmod 600 {shown}`{}",
            advice.unwrap_or_default()
        )));
    }
    let bytes = secret::read(file, bytes_max).map_err(unread)?;
    // Some editors on Windows begin a file with an invisible byte order mark.
    Ok(Zeroizing::new(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned()))
}

/// True if Kubernetes has mounted this file. Its mode is 0644 by default, but only the pod can reach it. Root owns it,
/// so a stricter mode would lock out a container that runs as another user.
///
/// A read-only mount alone proves nothing: systemd shows all of `/etc` to the service in this way.
fn is_mounted_secret(file: &File, metadata: &Metadata) -> bool {
    // Ask for the path of the open file, because Kubernetes can change the links at any moment.
    let Some(path) = path_of(file) else { return false };
    // A volume keeps its files in `..<time>`, and the link `..data` names the newest of these directories.
    let is_version = |dir: &Path| {
        dir.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".."))
            && dir.with_file_name("..data").is_symlink()
    };
    // With `subPath`, the container gets one file of the volume as a mount of its own.
    let is_sub_path = || {
        path.parent().and_then(|dir| dir.metadata().ok()).is_some_and(|dir| dir.dev() != metadata.dev())
            && is_in_memory(file)
            && fstatvfs(file).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
    };
    [0, rustix::process::geteuid().as_raw()].contains(&metadata.uid())
        && metadata.mode() & 0o022 == 0
        && (path.ancestors().any(is_version) || is_sub_path())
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

//! Refuses a file of settings that other users can change, and a file with a key that all users can read.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use folkmoot_contract::base::shell;
use folkmoot_system::files::{is_in_memory, path_of};
use rustix::fs::{StatVfsMountFlags, fstatvfs};
use rustix::process::{getegid, geteuid};

use super::ownership::{self, ALL_WRITE, GROUP_WRITES};

const ALL_READ: u32 = 0o004;
const STEP: &str = "See \"Protect the files\" in CHANGELOG.md";

/// Opens a file that tells a node what to do. Fails if another user can change it.
pub fn open(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    // All users can write to `/dev/null`, and to a file that a pod has mounted with the mode 777, without changing it.
    if metadata.file_type().is_char_device() || is_read_only(&file) && is_in_volume(&file, &metadata) {
        return Ok(file);
    }
    let quoted = shell::path(path);
    // Outside a shared place such as `/tmp`, an administrator has chosen the owner.
    if !own_users().contains(&metadata.uid()) && ownership::check_path(path).is_err() {
        return Err(denied(format!(
            "it belongs to the user with the id {}, in a place that users share. If you trust it, use a copy",
            metadata.uid()
        )));
    }
    // Where each user has a private group, the usual umask lets that group write.
    let is_own_group = [0, metadata.uid(), getegid().as_raw()].contains(&metadata.gid());
    let forbidden = if is_own_group { ALL_WRITE } else { ALL_WRITE | GROUP_WRITES };
    if metadata.mode() & forbidden != 0 {
        let mode = metadata.mode() & 0o777;
        return Err(denied(format!("other users can change it (mode {mode:03o}). Run `chmod go-w {quoted}`")));
    }
    Ok(file)
}

/// Fails if all users can read this file, which has a secret. Its group may, as with Debian's `ssl-cert`.
pub fn check_secret(file: &File, path: &Path) -> io::Result<()> {
    let metadata = file.metadata()?;
    if metadata.mode() & ALL_READ == 0 || is_mounted_secret(file, &metadata) {
        return Ok(());
    }
    Err(denied(format!(
        "all users can see its secret (mode {:03o}). Run `chmod o-r {}`, and give it to the user or the \
         group of the node",
        metadata.mode() & 0o777,
        shell::path(path)
    )))
}

/// Root, the user of this process, and the one who has called `sudo`.
pub fn own_users() -> Vec<u32> {
    let user = geteuid();
    let mut users = vec![0, user.as_raw()];
    users.extend(std::env::var("SUDO_UID").ok().filter(|_| user.is_root()).and_then(|id| id.parse::<u32>().ok()));
    users
}

/// True if Kubernetes has mounted this file. Its mode is 0644 by default, but only the pod can reach it. Root owns it,
/// so a stricter mode would lock out a container that runs as another user.
pub fn is_mounted_secret(file: &File, metadata: &Metadata) -> bool {
    [0, geteuid().as_raw()].contains(&metadata.uid())
        && (metadata.mode() & (GROUP_WRITES | ALL_WRITE) == 0 || is_read_only(file))
        && is_in_volume(file, metadata)
}

/// A read-only mount alone proves nothing: systemd shows all of `/etc` to the service in this way.
fn is_in_volume(file: &File, metadata: &Metadata) -> bool {
    // Ask for the path of the open file, because Kubernetes can change the links at any moment.
    let Some(path) = path_of(file) else { return false };
    // A volume keeps its files in `..<time>`, and the link `..data` names the newest of these directories.
    let is_version = |dir: &Path| {
        dir.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".."))
            && dir.with_file_name("..data").is_symlink()
    };
    if path.ancestors().any(is_version) {
        return true;
    }
    // With `subPath`, the container gets one file of the volume as a mount of its own.
    path.parent().and_then(|dir| dir.metadata().ok()).is_some_and(|dir| dir.dev() != metadata.dev())
        && is_in_memory(file)
        && is_read_only(file)
}

fn is_read_only(file: &File) -> bool {
    fstatvfs(file).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

fn denied(cause: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, format!("it is refused, because {cause}. {STEP}"))
}

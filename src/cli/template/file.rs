//! Replaces a file atomically, and remembers that a reload is due.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

/// Returns false if the file already has this text. Keeps its owner and its mode, and follows a symbolic link.
pub fn replace(path: &Path, text: &str, needs_reload: bool) -> io::Result<bool> {
    let path = resolved(path)?;
    let old = match fs::metadata(&path) {
        Ok(old) if !old.is_file() => return Err(io::Error::other("it is not a regular file")),
        Ok(old) if old.len() == text.len() as u64 && fs::read(&path)? == text.as_bytes() => return Ok(false),
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        old => old.ok(),
    };
    let folder = path.parent().unwrap_or(&path);
    // The name begins with a dot, so a pattern such as `conf.d/*` skips it. The umask applies to the mode.
    let mode = Permissions::from_mode(if old.is_some() { 0o600 } else { 0o666 });
    let mut new = tempfile::Builder::new().permissions(mode).tempfile_in(folder).map_err(|error| error.kind())?;
    if let Some(old) = old {
        let advice =
            |error| io::Error::other(format!("cannot keep its owner ({error}): run this command as that user"));
        fchown(new.as_file(), Some(old.uid()), Some(old.gid())).map_err(advice)?;
        new.as_file().set_permissions(old.permissions())?;
    }
    new.as_file_mut().write_all(text.as_bytes())?;
    new.as_file().sync_all()?;
    if needs_reload && !is_reload_due(&path) {
        File::create_new(marker(&path)?)?;
    }
    new.persist(&path)?;
    // The file is replaced, so the reload must follow. If a crash brings back the old file, the next start sees that.
    let _ = File::open(folder).and_then(|folder| folder.sync_all());
    Ok(true)
}

/// True from a replacement until `on_reloaded`, also in a later run of the command.
pub fn is_reload_due(path: &Path) -> bool {
    marker(path).and_then(fs::symlink_metadata).is_ok()
}

pub fn on_reloaded(path: &Path) -> io::Result<()> {
    fs::remove_file(marker(path)?)
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// The empty file `.NAME.reload` beside the file.
fn marker(path: &Path) -> io::Result<PathBuf> {
    let path = resolved(path)?;
    let name = [OsStr::new(""), path.file_name().unwrap_or_default(), OsStr::new("reload")].join(OsStr::new("."));
    Ok(path.with_file_name(name))
}

fn resolved(path: &Path) -> io::Result<PathBuf> {
    path.canonicalize().or_else(|_| std::path::absolute(path))
}

//! Reads a file that contains a secret.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::node::RunError;

/// Reads up to `bytes_max` bytes. Refuses a file that other users can read. In an error, `what` comes before the path,
/// and `revoke` is the command that makes a leaked secret useless.
pub fn read(path: &Path, what: &str, revoke: &str, bytes_max: u64) -> Result<String, RunError> {
    let shown = path.display();
    let unread = |error| RunError::Settings(format!("cannot read the {what} {shown}: {error}"));
    let file = File::open(path).map_err(unread)?;
    let mode = file.metadata().map_err(unread)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(RunError::Denied(format!(
            "the {what} {shown} can be read by others (mode {mode:03o}): run `chmod 600 {shown}`. If someone may have \
             read it, also run `{revoke}`"
        )));
    }
    let mut text = String::new();
    file.take(bytes_max).read_to_string(&mut text).map_err(unread)?;
    Ok(text)
}

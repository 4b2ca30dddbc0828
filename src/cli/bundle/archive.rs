//! Writes the .tar.gz file. All text passes through [`scrub`] here, so no part can skip that step.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local::variable;
use folkmoot_terminal::scrub;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::parts::{Content, Part};

/// The log has at most 2 MiB, and the list of files about 1 MiB. A larger part is left out.
const PART_BYTES_MAX: usize = 4 << 20;

/// An item of the manifest.
#[derive(Debug, Serialize)]
pub struct Listed {
    pub name: &'static str,
    pub about: &'static str,
    pub bytes: u64,
    /// The reason why the part is not in the bundle.
    pub missing: Option<String>,
}

/// A bundle that is not written yet.
pub struct Archive {
    path: PathBuf,
    dir: PathBuf,
}

impl Archive {
    /// Checks the path, so that a mistake is reported before the slow steps. Leaves no file, because Ctrl-C may follow.
    pub fn create(path: &Path) -> Result<Self, Error> {
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let archive = Self { path: path.to_owned(), dir: dir.to_owned() };
        let checked = match path.symlink_metadata() {
            Ok(_) => Err(io::Error::other("the file exists")),
            Err(_) => tempfile::tempfile_in(dir),
        };
        checked
            .map_err(|error| Error::Usage(format!("cannot create {}: {error}; name another file", path.display())))?;
        Ok(archive)
    }

    /// Writes the parts and their manifest into the directory `top` of the archive. The file appears completely or not
    /// at all, and has the mode 0600.
    pub fn finish(self, top: &str, at: Timestamp, parts: Vec<Part>) -> Result<Vec<Listed>, Error> {
        let write = || -> io::Result<Vec<Listed>> {
            let mut file = NamedTempFile::with_prefix_in(".folkmoot-bundle", &self.dir)?;
            let manifest = pack(&mut file, top, at, parts)?;
            file.as_file().sync_all()?;
            // The user who ran `sudo` must be able to read and send the file. Some file systems have no owners.
            let _ = std::os::unix::fs::fchown(file.as_file(), sudo_id("SUDO_UID"), sudo_id("SUDO_GID"));
            file.persist_noclobber(&self.path)?;
            Ok(manifest)
        };
        write()
            .map_err(|error| Error::Failed(format!("cannot write {}: {error}; name another file", self.path.display())))
    }
}

/// An id of the user who became root with `sudo`.
fn sudo_id(name: &str) -> Option<u32> {
    variable(name).filter(|_| rustix::process::geteuid().is_root())?.parse().ok()
}

pub fn pack(into: impl Write, top: &str, at: Timestamp, parts: Vec<Part>) -> io::Result<Vec<Listed>> {
    let mut tar = tar::Builder::new(GzEncoder::new(into, Compression::default()));
    let mut add = |name: &str, text: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(at.as_second().unsigned_abs());
        tar.append_data(&mut header, format!("{top}/{name}"), text.as_bytes())
    };
    let mut manifest = Vec::new();
    for Part { name, about, content } in parts {
        let text = content.map(render).and_then(|text| match text.len() {
            0..=PART_BYTES_MAX => Ok(text),
            bytes => Err(format!("it has {bytes} bytes, and the limit is {PART_BYTES_MAX}")),
        });
        text.iter().try_for_each(|text| add(name, text))?;
        let bytes = text.as_ref().map_or(0, |text| text.len() as u64);
        manifest.push(Listed { name, about, bytes, missing: text.err().map(|reason| scrub(&reason)) });
    }
    add("manifest.json", &format!("{:#}\n", json!({ "created": at.to_string(), "parts": manifest })))?;
    tar.into_inner()?.finish()?;
    Ok(manifest)
}

fn render(content: Content) -> String {
    match content {
        Content::Text(text) => text.split_inclusive('\n').map(scrub).collect(),
        Content::Json(value) => format!("{:#}\n", scrubbed(value)),
    }
}

/// Scrubs each string before it is encoded. After that, a JSON escape could hide the start of a secret.
fn scrubbed(value: Value) -> Value {
    match value {
        Value::String(text) => scrub(&text).into(),
        Value::Array(items) => items.into_iter().map(scrubbed).collect(),
        Value::Object(fields) => fields.into_iter().map(|(name, value)| (scrub(&name), scrubbed(value))).collect(),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_appears_in_the_meantime_is_kept_and_nothing_else_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b.tar.gz");
        let archive = Archive::create(&path).unwrap();
        std::fs::write(&path, "mine").unwrap();
        assert!(archive.finish("b", Timestamp::UNIX_EPOCH, Vec::new()).is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "mine");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_part_that_is_too_large_is_left_out_and_named() {
        let part = Part { name: "a", about: "", content: Ok(Content::Text("x".repeat(PART_BYTES_MAX + 1))) };
        let manifest = pack(io::sink(), "b", Timestamp::UNIX_EPOCH, vec![part]).unwrap();
        assert!(manifest[0].missing.as_ref().unwrap().contains("limit"));
    }
}

//! Finds files in the data directory of a node, and in the project.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// A log file of this size causes a flush.
pub const FLUSH_BYTES: u64 = 8 << 20;

/// All files below a directory.
pub fn below(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { below(&path) } else { vec![path] }).collect()
}

/// The text files of the project, by their paths from its root. It needs no git, because an archive of the source has
/// none.
pub fn project_texts() -> BTreeMap<String, String> {
    const FOLDERS: [&str; 10] =
        [".ci", ".github", "benches", "clients", "docs", "examples", "packaging", "simulations", "src", "tests"];
    const GENERATED: [&str; 6] = ["corpus", "dist", "found", "grown", "node_modules", "target"];
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut dirs = vec![root.to_owned()];
    let mut texts = BTreeMap::new();
    while let Some(dir) = dirs.pop() {
        for path in fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()) {
            let name = &*path.file_name().unwrap().to_string_lossy();
            let is_generated = name.starts_with(['.', '_']) || GENERATED.contains(&name);
            let is_ours = if dir == root { FOLDERS.contains(&name) } else { !is_generated };
            if path.is_dir() && is_ours {
                dirs.push(path.clone());
            } else if let Ok(text) = fs::read_to_string(&path) {
                texts.insert(path.strip_prefix(root).unwrap().display().to_string(), text);
            }
        }
    }
    texts
}

/// The size of a file, or 0 if the node has deleted it.
pub fn size(file: &Path) -> u64 {
    file.metadata().map_or(0, |file| file.len())
}

pub fn log_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("store").join("log")
}

/// The newest file of the write-ahead log. `None` if a flush has deleted all files.
pub fn newest_log(data_dir: &Path) -> Option<PathBuf> {
    below(&log_dir(data_dir)).into_iter().filter(|file| file.extension().is_some_and(|end| end == "log")).max()
}

/// The directories of the quarantined stores.
pub fn set_aside(data_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("store.damaged-")).collect()
}

/// Writes a file with a secret, which only its owner can read.
pub fn write_private(file: &Path, text: impl AsRef<[u8]>) {
    fs::write(file, text).unwrap();
    fs::set_permissions(file, fs::Permissions::from_mode(0o600)).unwrap();
}

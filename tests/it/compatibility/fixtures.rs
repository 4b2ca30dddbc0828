//! Finds and records the folders in `tests/fixtures`.

use std::fs;
use std::path::{Path, PathBuf};

use super::{files, messages};

pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

/// A patch release changes no format, so it shares the folder of its minor version.
pub fn current() -> PathBuf {
    Path::new(ROOT).join(concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR")))
}

pub fn all() -> Vec<PathBuf> {
    let paths = fs::read_dir(ROOT).unwrap().map(|entry| entry.unwrap().path());
    let all = Vec::from_iter(paths.filter(|path| path.is_dir()));
    assert!(all.contains(&current()), "this version has no fixtures: see \"Change a format\" in CONTRIBUTING.md");
    all
}

#[tokio::test]
#[ignore = "writes files: run `just fixtures`"]
async fn record_the_fixtures_of_this_version() {
    let folder = current();
    assert!(folder.join(files::REQUESTS).exists(), "copy the last {} into {}", files::REQUESTS, folder.display());
    assert!(!folder.join(messages::FILE).exists(), "{} is recorded, and must not change", folder.display());
    files::record(&folder, "sled").await;
    files::record(&folder, "redb").await;
    fs::write(folder.join(messages::FILE), messages::lines()).unwrap();
}

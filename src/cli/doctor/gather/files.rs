//! Facts about the data directory and its file system. Only the file `FORMAT` is read. Of all other files, only the
//! metadata is read.

use std::collections::VecDeque;
use std::fs::{self, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use folkmoot_node::store;
use folkmoot_node::store::{OpenError, StoreFormat};
use folkmoot_system::files::mount_of;
use rustix::fs::Access;
use serde::Serialize;

use super::bounded::Probe;
use crate::settings::NodeSettings;

/// A node has a few hundred files. The limit matters if the setting names a wrong directory.
const ENTRIES_MAX: usize = 10_000;
/// The doctor reports the median of this many syncs, so two slow syncs do not count.
const SYNCS: usize = 5;

#[derive(Debug)]
pub struct Files {
    /// The user of this command.
    pub user: Owner,
    /// The data directory. If it does not exist, this is its nearest parent that exists.
    pub dir: FileInfo,
    pub exists: bool,
    /// An error if the user of this command cannot create files in `dir`.
    pub writable: Probe<()>,
    pub listing: Listing,
    /// The files of the settings that the node must read, such as `join_file`.
    pub inputs: Vec<FileInfo>,
    pub mount: Probe<Mount>,
    /// The file system of `checkpoint_to`, if that setting names a directory.
    pub checkpoint_mount: Option<Probe<Mount>>,
    /// The directory of `checkpoint_to`. If it does not exist, this is its nearest parent that exists.
    pub checkpoint_dir: Option<FileInfo>,
    pub format: Result<Option<StoreFormat>, OpenError>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Owner {
    pub uid: u32,
    /// The numeric id, if `/etc/passwd` does not have the user.
    pub name: String,
}

#[derive(Debug, Clone, Default)]
pub struct FileInfo {
    pub path: PathBuf,
    pub is_dir: bool,
    pub owner: Owner,
    pub mode: u32,
    pub bytes: u64,
    pub modified_s: i64,
}

/// The files below the data directory.
#[derive(Debug, Default)]
pub struct Listing {
    pub entries: Vec<FileInfo>,
    /// The reason why some files are missing.
    pub gap: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct Mount {
    /// The type of the file system, such as `ext4`.
    pub kind: String,
    pub point: PathBuf,
    pub device: u64,
    pub free_bytes: u64,
    pub total_bytes: u64,
}

impl Files {
    pub(super) fn read(settings: &NodeSettings) -> Probe<Self> {
        let users = Users(fs::read_to_string("/etc/passwd").unwrap_or_default());
        let (path, metadata, exists) = nearest(&settings.data_dir)?;
        let inputs = [&settings.join_file, &settings.psk, &settings.encryption_key_file, &settings.tls_key];
        let input = |path: &PathBuf| Some(users.entry(path, &fs::metadata(path).ok()?));
        let checkpoints = settings.checkpoint_to.as_deref().filter(|place| !place.contains("://"));
        let checkpoints = checkpoints.map(|dir| nearest(Path::new(dir)));
        Ok(Self {
            user: users.owner(rustix::process::geteuid().as_raw()),
            dir: users.entry(&path, &metadata),
            exists,
            writable: rustix::fs::access(&path, Access::WRITE_OK | Access::EXEC_OK).map_err(|error| error.to_string()),
            listing: if exists { Listing::read(&path, &users) } else { Listing::default() },
            inputs: inputs.into_iter().flatten().filter_map(input).collect(),
            mount: Mount::read(&path),
            checkpoint_mount: checkpoints.clone().map(|found| Mount::read(&found?.0)),
            checkpoint_dir: checkpoints.and_then(Result::ok).map(|(dir, metadata, _)| users.entry(&dir, &metadata)),
            format: store::format_of(&settings.data_dir),
        })
    }

    /// True if `checkpoint_to` is on the file system of the data directory.
    pub fn shares_mount(&self) -> bool {
        matches!((&self.mount, &self.checkpoint_mount), (Ok(data), Some(Ok(other))) if data.device == other.device)
    }
}

/// Returns `path`, or its nearest parent that this user can see. The flag is true for `path` itself.
fn nearest(path: &Path) -> Probe<(PathBuf, Metadata, bool)> {
    let full = std::path::absolute(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let found = full.ancestors().find_map(|dir| Some((dir.to_owned(), fs::metadata(dir).ok()?, dir == full)));
    found.ok_or_else(|| format!("cannot read {} or any of its parents", full.display()))
}

/// The text of `/etc/passwd`.
struct Users(String);

impl Users {
    fn owner(&self, uid: u32) -> Owner {
        let number = uid.to_string();
        let line = self.0.lines().find(|line| line.split(':').nth(2) == Some(&number));
        Owner { uid, name: line.and_then(|line| line.split(':').next()).map_or(number, str::to_owned) }
    }

    fn entry(&self, path: &Path, metadata: &Metadata) -> FileInfo {
        FileInfo {
            path: path.to_owned(),
            is_dir: metadata.is_dir(),
            owner: self.owner(metadata.uid()),
            mode: metadata.mode() & 0o777,
            bytes: metadata.len(),
            modified_s: metadata.mtime(),
        }
    }
}

impl Listing {
    /// Follows no symbolic link. A running node may delete files at any moment, so a missing file is no error.
    fn read(dir: &Path, users: &Users) -> Self {
        let mut listing = Self::default();
        let mut dirs = VecDeque::from([dir.to_owned()]);
        while let Some(dir) = dirs.pop_front() {
            let found = fs::read_dir(&dir).inspect_err(|error| {
                if error.kind() != io::ErrorKind::NotFound {
                    listing.gap = Some(format!("cannot list {}: {error}", dir.display()));
                }
            });
            // `lost+found` belongs to the file system, if the directory is a mount point.
            for entry in found.into_iter().flatten().flatten().filter(|entry| entry.file_name() != "lost+found") {
                if listing.entries.len() == ENTRIES_MAX {
                    listing.gap = Some(format!("the directory has more than {ENTRIES_MAX} files"));
                    dirs.clear();
                    break;
                }
                let Ok(metadata) = entry.metadata() else { continue };
                dirs.extend(metadata.is_dir().then(|| entry.path()));
                listing.entries.push(users.entry(&entry.path(), &metadata));
            }
        }
        listing.entries.sort_by(|a, b| a.path.cmp(&b.path));
        listing
    }
}

impl Mount {
    fn read(dir: &Path) -> Probe<Self> {
        let read = || -> io::Result<Self> {
            let space = rustix::fs::statvfs(dir)?;
            let (point, kind) = mount_of(dir)?.unwrap_or_default();
            let [free_bytes, total_bytes] = [space.f_bavail, space.f_blocks].map(|n| n.saturating_mul(space.f_frsize));
            Ok(Self { kind, point, device: fs::metadata(dir)?.dev(), free_bytes, total_bytes })
        };
        read().map_err(|error| format!("cannot inspect the file system of {}: {error}", dir.display()))
    }
}

/// Measures a write of 4 KiB with its sync. The file has no name, so even a crash leaves nothing behind.
pub(super) fn sync_time_ms(data_dir: &Path) -> Probe<f64> {
    let (dir, ..) = nearest(data_dir)?;
    let measure = || -> io::Result<f64> {
        let mut file = tempfile::tempfile_in(&dir)?;
        let mut times = [0.0; SYNCS];
        for time in &mut times {
            let start = Instant::now();
            file.write_all(&[1; 4_096])?;
            file.sync_data()?;
            *time = start.elapsed().as_secs_f64() * 1e3;
        }
        times.sort_by(f64::total_cmp);
        Ok(times[SYNCS / 2])
    };
    measure().map_err(|error| format!("cannot write an unnamed file in {}: {error}", dir.display()))
}

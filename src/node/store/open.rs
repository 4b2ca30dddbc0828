//! Opens a store. It has these files in the data directory:
//!
//! ```text
//! <data dir>/store/FORMAT    one line: folkmoot-store <version> <kind>; if encrypted, also key-<fingerprint>
//! <data dir>/store/FORMAT.copy  the same line, from which a start repairs a damaged FORMAT
//! <data dir>/store/WATERMARK the last durable batch (see `watermark`)
//! <data dir>/store/REDO      a large flush, while it runs (see `redo`)
//! <data dir>/store/copy/     a new store, while a rewrite runs (see `checked::rewrite`)
//! <data dir>/store/log/      the write-ahead log (see `log`)
//! <data dir>/store/…         the backend's files
//! ```
//!
//! `FORMAT` is written before the first file of the backend. So a directory that has files of the backend but no
//! `FORMAT` is damaged.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs};

use folkmoot_core::engine::members::gate::{FEATURE_LEVEL, LEVEL_OF_0_5};
use serde::{Deserialize, Serialize};

use super::checked::conversion::convert;
use super::checked::{Backend, Store};
use super::contract::StoreError;
use super::durable;
use super::encryption::Cipher;
use super::log::{self, LogDir};
use super::redb::Redb;
use super::sled::Sled;
use super::watermark::{self, Watermark};

/// The format of version 0.2, whose feature level is 0. Each level adds 1, so that a program refuses a store with
/// entries that it would misread.
const VERSION_MIN: u32 = 6;
const VERSION: u32 = version_for(FEATURE_LEVEL);
const MAGIC: &str = "folkmoot-store";
const FORMAT: &str = "FORMAT";
const FORMAT_COPY: &str = "FORMAT.copy";
/// A longer `FORMAT` file counts as damaged.
const FORMAT_BYTES_MAX: u64 = 256;

/// Opens the store in a data directory, or creates it there. A store of an older version is converted first. Fails for
/// [`StoreKind::Memory`], which has no files.
///
/// The caller holds the directory's lock, and passes its data key ([`super::DataDir`]).
pub fn open(data_dir: &Path, kind: StoreKind, cipher: Option<&Cipher>) -> Result<Store, OpenError> {
    let mut store = open_unconverted(data_dir, kind, cipher)?;
    convert(&mut store, data_dir, &mut |_| {})?;
    Ok(store)
}

/// Like [`open`], but a scan may miss the documents of an older store.
pub(super) fn open_unconverted(data_dir: &Path, kind: StoreKind, cipher: Option<&Cipher>) -> Result<Store, OpenError> {
    let dir = store_dir(data_dir);
    let found = read_format(&dir)?;
    if let Some(found) = found.as_ref().filter(|found| found.kind != kind) {
        return Err(OpenError::WrongKind { dir, found: found.kind, asked: kind });
    }
    // With another key, every record would look damaged.
    if found.as_ref().is_some_and(|found| found.key != cipher.map(Cipher::fingerprint)) {
        return Err(OpenError::WrongKey { dir });
    }
    let io = |cause| OpenError::from(StoreError::from_io(cause, super::WriteEffect::Nothing));
    if found.is_none() && kind != StoreKind::Memory {
        durable::create_dir(&dir, 0o700).map_err(io)?;
        watermark::create(&dir).map_err(io)?;
        LogDir::of(&dir, cipher).create().map_err(io)?;
        write_format(&dir, version_for(LEVEL_OF_0_5), kind, cipher.map(Cipher::fingerprint)).map_err(io)?;
    }
    super::redo::remove_unfinished(&dir);
    super::checked::rewrite::remove_unfinished(&dir);
    let mut store = open_files(&dir, kind, cipher)?;
    store.finish_flush(&dir)?;
    let watermark = Watermark::open(&dir).map_err(|cause| match cause.kind() {
        io::ErrorKind::NotFound => OpenError::Damaged { reason: "its WATERMARK is missing".to_owned() },
        _ => OpenError::Io { cause },
    })?;
    store.attach_watermark(watermark)?;
    store.watch_files(&dir, kind)?;
    Ok(store)
}

/// Makes the programs below this feature level refuse the store. Call this before the first write that they would
/// misread. The caller holds the directory's lock.
pub(crate) fn raise_format(data_dir: &Path, level: u64) -> Result<(), StoreError> {
    let io = |cause| StoreError::from_io(cause, super::WriteEffect::Nothing);
    let version = version_for(level);
    match format_of(data_dir) {
        Ok(Some(found)) if found.version < version => {
            write_format(&store_dir(data_dir), version, found.kind, found.key).map_err(io)
        }
        Ok(_) => Ok(()),
        Err(OpenError::Io { cause }) => Err(io(cause)),
        Err(error) => Err(StoreError::Damaged { what: error.to_string() }),
    }
}

const fn version_for(level: u64) -> u32 {
    VERSION_MIN + level as u32
}

fn write_format(dir: &Path, version: u32, kind: StoreKind, key: Option<String>) -> io::Result<()> {
    let line = match key {
        Some(key) => format!("{MAGIC} {version} {kind} key-{key}\n"),
        None => format!("{MAGIC} {version} {kind}\n"),
    };
    // The copy comes first, so that it never names an older format than the store has.
    durable::write_file(&dir.join(FORMAT_COPY), line.as_bytes(), 0o600)?;
    durable::write_file(&dir.join(FORMAT), line.as_bytes(), 0o600)
}

/// Restores a damaged `FORMAT` from its copy, and otherwise brings the copy up to date. The version is never guessed,
/// because a newer program may have written the store.
pub(super) fn repair_format(dir: &Path, cipher: Option<&Cipher>) -> io::Result<()> {
    let original = dir.join(FORMAT);
    let copy = dir.join(FORMAT_COPY);
    let fits_key = |format: &StoreFormat| format.key == cipher.map(Cipher::fingerprint);
    let of_copy = read_format_file(dir, FORMAT_COPY);
    let is_copy_newer = matches!(of_copy, Err(OpenError::NewerFormat { .. }));
    let of_copy = of_copy.ok().flatten().filter(fits_key);
    match read_format(dir) {
        Ok(Some(format)) if fits_key(&format) && of_copy.as_ref() == Some(&format) => Ok(()),
        Ok(Some(format)) if fits_key(&format) => durable::write_file(&copy, &read_start(&original)?, 0o600),
        Ok(Some(_)) | Err(OpenError::Damaged { .. }) if of_copy.is_some() || is_copy_newer => {
            tracing::warn!(path = %original.display(), "this file was damaged or missing. It is restored from its copy");
            durable::write_file(&original, &read_start(&copy)?, 0o600)
        }
        _ => Ok(()),
    }
}

/// True if the data directory has a store that says that it is encrypted.
pub(super) fn is_encrypted(data_dir: &Path) -> bool {
    matches!(format_of(data_dir), Ok(Some(StoreFormat { key: Some(_), .. })))
}

pub(super) fn store_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("store")
}

/// Returns an id of the store that stays the same across restarts. A copy of the store's files has a different id. A
/// block-by-block copy of the whole disk has the same id.
pub fn disk_id(data_dir: &Path) -> u64 {
    watermark::disk_id(&store_dir(data_dir))
}

/// Opens the files of a backend. Ignores the file `FORMAT`.
pub(super) fn open_files(dir: &Path, kind: StoreKind, cipher: Option<&Cipher>) -> Result<Store, OpenError> {
    let opener_dir = dir.to_owned();
    Ok(Store::open(Box::new(move || open_raw_backend(&opener_dir, kind)), Some(dir.to_owned()), cipher)?)
}

/// Opens the files of a backend, without the checks of [`Store`].
pub(super) fn open_raw_backend(dir: &Path, kind: StoreKind) -> Result<Box<dyn Backend>, StoreError> {
    Ok(match kind {
        StoreKind::Sled => Box::new(Sled::open(dir)?),
        StoreKind::Redb => Box::new(Redb::open(dir)?),
        StoreKind::Memory => {
            let cause = io::Error::other("a node that keeps everything in memory has no store");
            return Err(StoreError::Io { cause, changed: super::WriteEffect::Nothing });
        }
    })
}

/// The storage engine in which a node keeps its data: sled, redb, or only memory.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum StoreKind {
    /// sled, the default.
    #[default]
    Sled,
    /// redb.
    Redb,
    /// No store. All data is lost when the process ends.
    Memory,
}

impl StoreKind {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Sled, Self::Redb, Self::Memory];

    /// The name in the setting `store`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sled => "sled",
            Self::Redb => "redb",
            Self::Memory => "memory",
        }
    }
}

impl fmt::Display for StoreKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for StoreKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == text);
        found.ok_or_else(|| format!("`{text}` is not a store; choose sled, redb or memory"))
    }
}

/// The reason why a store does not open. Nothing was changed, unless a variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A newer version wrote the store.
    #[error("{dir} has the format {found}, but this version of folkmoot supports only formats up to {VERSION}; use \
             the newer version that wrote it", dir = dir.display())]
    NewerFormat {
        /// The directory of the store.
        dir: PathBuf,
        /// What the directory has.
        found: u32,
    },
    /// An older version wrote the store.
    #[error("{dir} has the format {found}, but this version of folkmoot needs at least {VERSION_MIN}; \
             nothing was changed. Start the older version, and save the data with `folkmoot export`. Then start this \
             version with an empty --data-dir, and run `folkmoot import`", dir = dir.display())]
    OlderFormat {
        /// The directory of the store.
        dir: PathBuf,
        /// What the directory has.
        found: u32,
    },
    /// The store has another kind.
    #[error("{dir} is a {found} store, not a {asked} store; use `--store {found}`, or choose another data directory", dir = dir.display())]
    WrongKind {
        /// The directory of the store.
        dir: PathBuf,
        /// What the directory has.
        found: StoreKind,
        /// The kind in the settings.
        asked: StoreKind,
    },
    /// The store does not belong to the data key.
    #[error("{dir} does not belong to the file data.key beside it; nothing was changed. Restore the whole data \
             directory from one backup, or start with an empty --data-dir and --join", dir = dir.display())]
    WrongKey {
        /// The directory of the store.
        dir: PathBuf,
    },
    /// The backend may have changed its files while it tried to recover.
    #[error("the store is damaged: {reason}; start this node with --join to rebuild the store from peers")]
    Damaged {
        /// What went wrong.
        reason: String,
    },
    /// The disk is full.
    #[error(
        "the disk is too full to open the store ({cause}); free some space. If nothing else can go, delete `history` in \
         the data directory, or move `checkpoints` to another disk. The node needs neither of them to start"
    )]
    Full {
        /// What went wrong.
        cause: String,
    },
    /// The store may be damaged, and the disk has no room for the copy on which a start finds that out.
    #[error(
        "the store may be damaged, and the disk is too full to check a copy of it; nothing was changed. Free \
         {missing_mib} MiB, or move the data directory to a larger disk, and start again. Keep `history` and \
         `checkpoints`, because a rescue may need them"
    )]
    NoRoomForCheck {
        /// How much space to free.
        missing_mib: u64,
    },
    /// The operating system reported an error.
    #[error("the store cannot be opened: {cause}; check the disk and the permissions of the data directory")]
    Io {
        /// What went wrong.
        cause: io::Error,
    },
}

impl From<StoreError> for OpenError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Full { cause, .. } => Self::Full { cause },
            StoreError::Io { cause, .. } => Self::Io { cause },
            StoreError::Damaged { what } => Self::Damaged { reason: what },
            error @ StoreError::KeyTooLong { .. } => Self::Damaged { reason: error.to_string() },
        }
    }
}

/// The contents of a store's file `FORMAT`: the version of the format, the backend, and the fingerprint of the key if
/// the store is encrypted.
#[derive(Debug, PartialEq, Eq)]
pub struct StoreFormat {
    /// The number of the format.
    pub version: u32,
    /// The backend.
    pub kind: StoreKind,
    /// The fingerprint of the data key, if the store is encrypted.
    key: Option<String>,
}

impl StoreFormat {
    /// True if the rows are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.key.is_some()
    }
}

/// Reads the format of the store in a data directory, without a lock. `None` if there is no store yet.
pub fn format_of(data_dir: &Path) -> Result<Option<StoreFormat>, OpenError> {
    read_format(&store_dir(data_dir))
}

/// Reads the format in the directory of a store. `None` if the directory has no store yet.
pub fn read_format(dir: &Path) -> Result<Option<StoreFormat>, OpenError> {
    match read_format_file(dir, FORMAT) {
        // The older versions wrote no copy, so a flipped bit has changed the number.
        Err(OpenError::OlderFormat { .. }) if dir.join(FORMAT_COPY).exists() => {
            Err(OpenError::Damaged { reason: format!("{} has a wrong version", dir.join(FORMAT).display()) })
        }
        found => found,
    }
}

fn read_format_file(dir: &Path, name: &str) -> Result<Option<StoreFormat>, OpenError> {
    let path = dir.join(name);
    let damaged = |reason: &str| OpenError::Damaged { reason: format!("{} {reason}", path.display()) };
    let text = match fs::metadata(&path) {
        Ok(file) if file.len() > FORMAT_BYTES_MAX => return Err(damaged("is too long")),
        Ok(file) if !file.is_file() => return Err(damaged("is not a file")),
        // Root may run this in a directory of another user. A link to a file in /proc can have any real size.
        Ok(_) => read_start(&path).map_err(|cause| OpenError::Io { cause })?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return if holds_files(dir)? { Err(damaged("is missing")) } else { Ok(None) };
        }
        Err(cause) => return Err(OpenError::Io { cause }),
    };
    let text = String::from_utf8(text).map_err(|_| damaged("is not text"))?;
    let mut words = text.strip_suffix('\n').unwrap_or(&text).split(' ').peekable();
    let (Some(MAGIC), Some(version), Some(kind)) = (words.next(), words.next(), words.next()) else {
        return Err(damaged("does not name a store"));
    };
    let version: u32 = version.parse().map_err(|_| damaged("has an invalid version"))?;
    let key = words.next_if(|word| word.starts_with("key-")).map(|word| word["key-".len()..].to_owned());
    match version {
        // Check the version first, because a newer format may have a kind that is unknown here.
        found if found > VERSION => Err(OpenError::NewerFormat { dir: dir.to_owned(), found }),
        found @ 1..VERSION_MIN => Err(OpenError::OlderFormat { dir: dir.to_owned(), found }),
        VERSION_MIN..=VERSION if words.next().is_none() => kind
            .parse()
            .map(|kind| Some(StoreFormat { version, kind, key }))
            .map_err(|_| damaged("names an unknown backend")),
        _ => Err(damaged("does not name a store")),
    }
}

fn read_start(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(FORMAT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn holds_files(dir: &Path) -> Result<bool, OpenError> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(cause) => return Err(OpenError::Io { cause }),
    };
    // A crash before `FORMAT` was written can leave these files.
    let early = ["FORMAT.tmp", FORMAT_COPY, "FORMAT.copy.tmp", "WATERMARK", "WATERMARK.tmp", log::DIR];
    Ok(entries.filter_map(Result::ok).any(|entry| !early.iter().any(|name| entry.file_name() == *name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Option<StoreFormat>, OpenError> {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FORMAT), text).unwrap();
        read_format(dir.path())
    }

    #[test]
    fn a_link_to_a_device_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/dev/null", dir.path().join(FORMAT)).unwrap();
        assert!(read_format(dir.path()).unwrap_err().to_string().contains("is not a file"));
    }

    #[test]
    fn a_newer_format_is_refused_by_its_number() {
        let error = parsed("folkmoot-store 99 granite key-1 extra\n").unwrap_err();
        assert!(matches!(error, OpenError::NewerFormat { found: 99, .. }), "{error}");
        assert!(error.to_string().contains("has the format 99"));
    }

    #[test]
    fn another_kind_is_refused_and_both_are_named() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path(), StoreKind::Redb, None).unwrap());
        for asked in [StoreKind::Sled, StoreKind::Memory] {
            let error = open(dir.path(), asked, None).err().unwrap().to_string();
            assert!(error.contains("is a redb store") && error.contains(&format!("a {asked} store")), "{error}");
        }
        open(dir.path(), StoreKind::Redb, None).unwrap();
    }

    #[test]
    fn a_store_with_another_data_key_is_refused_and_not_damaged() {
        let keys = [None, Some(Cipher::new(&[1; 32])), Some(Cipher::new(&[2; 32]))];
        for written in 0..2 {
            let dir = tempfile::tempdir().unwrap();
            drop(open(dir.path(), StoreKind::Redb, keys[written].as_ref()).unwrap());
            for (read, key) in keys.iter().enumerate() {
                match open(dir.path(), StoreKind::Redb, key.as_ref()) {
                    Err(OpenError::WrongKey { .. }) => assert_ne!(read, written),
                    opened => assert!(opened.is_ok() && read == written, "{opened:?}"),
                }
            }
        }
    }

    #[test]
    fn an_invalid_format_file_counts_as_damage() {
        let long = "x".repeat(300);
        for text in
            ["", "folkmoot-store", "folkmoot-store one sled", "folkmoot-store 0 sled", "folkmoot-store 6 tape", &long]
        {
            assert!(matches!(parsed(text), Err(OpenError::Damaged { .. })), "{text:?}");
        }
        assert!(matches!(
            parsed("folkmoot-store 6 sled\n"),
            Ok(Some(StoreFormat { version: 6, kind: StoreKind::Sled, key: None }))
        ));
    }

    #[test]
    fn a_missing_format_file_is_damage_only_if_backend_files_exist() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_dir(dir.path());
        fs::create_dir(&store).unwrap();
        fs::write(store.join("FORMAT.tmp"), "folk").unwrap();
        drop(open(dir.path(), StoreKind::Sled, None).unwrap());
        fs::remove_file(store.join(FORMAT)).unwrap();
        assert!(matches!(open(dir.path(), StoreKind::Sled, None), Err(OpenError::Damaged { .. })));
    }

    #[test]
    fn a_damaged_format_is_restored_from_its_copy_even_if_that_is_newer() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path(), StoreKind::Redb, None).unwrap());
        let store = store_dir(dir.path());
        let repaired = || {
            fs::write(store.join(FORMAT), "folkmoot-sto").unwrap();
            repair_format(&store, None).unwrap();
            read_format(&store)
        };
        assert!(matches!(repaired(), Ok(Some(StoreFormat { kind: StoreKind::Redb, .. }))));
        fs::write(store.join(FORMAT_COPY), "folkmoot-store 99 redb\n").unwrap();
        assert!(matches!(repaired(), Err(OpenError::NewerFormat { found: 99, .. })));
        fs::remove_file(store.join(FORMAT_COPY)).unwrap();
        assert!(matches!(repaired(), Err(OpenError::Damaged { .. })));
    }

    #[test]
    fn store_kinds_round_trip_through_text() {
        for kind in StoreKind::ALL {
            assert_eq!(kind.to_string().parse(), Ok(kind));
            assert_eq!(serde_json::to_string(&kind).unwrap(), format!("\"{kind}\""));
        }
        assert!("Sled".parse::<StoreKind>().is_err());
    }
}

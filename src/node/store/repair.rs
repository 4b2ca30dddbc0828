//! What a start repairs before it opens the store: files that can be derived from others, and the temporary files of a
//! process that was killed. The caller holds the lock of the data directory.

use std::fs;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use folkmoot_core::engine::rows::persist::StoreTree;

use super::contract::{StoreError, WriteEffect};
use super::open::{OpenError, StoreKind, open_unconverted, read_format, repair_format, store_dir};
use super::quarantine::{COPY_PREFIX, copy_files, dir_for_copy};
use super::sled_repair::{self, Finding, Purpose};
use super::watermark::{self, Watermark};
use super::{Cipher, durable, log};

/// The files in the data directory that [`durable::write_file`] writes. Other files there may belong to the operator.
const SMALL_FILES: [&str; 11] = [
    "ages",
    "cluster.id",
    "cluster.keys",
    "data.key",
    "folding",
    "forgotten",
    "namesakes",
    "node.key",
    "remote",
    "restored",
    "second-cluster",
];
/// A temporary directory has a prefix and this many random characters.
const RANDOM_CHARACTERS: usize = 6;
/// The room that sled gets beside a copy of its files, because it writes when it opens them.
const SPARE_BYTES: u64 = 32 << 20;

/// Deletes the copies of a damaged store, and the small files that were never finished.
pub(crate) fn remove_temporary_files(data_dir: &Path) {
    let store = store_dir(data_dir);
    for (dir, is_only_ours) in [(data_dir.to_owned(), false), (store.join(log::DIR), true), (store, true)] {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            let removed = if name.strip_prefix(COPY_PREFIX).is_some_and(|rest| rest.len() == RANDOM_CHARACTERS) {
                fs::remove_dir_all(entry.path())
            } else if name.strip_suffix(".tmp").is_some_and(|name| is_only_ours || SMALL_FILES.contains(&name)) {
                fs::remove_file(entry.path())
            } else {
                continue;
            };
            if let Err(error) = removed {
                tracing::warn!(%error, path = %entry.path().display(), "cannot delete a temporary file");
            }
        }
    }
}

/// Repairs what costs no data. Fails only if sled may erase acknowledged data when it opens, because a rescue needs
/// that data. Opening the store reports all other faults.
pub(crate) fn repair_derived_files(data_dir: &Path, cipher: Option<&Cipher>) -> Result<(), OpenError> {
    let dir = store_dir(data_dir);
    let warn = |error: &io::Error| tracing::warn!(%error, "cannot check the files of the store");
    if let Err(error) = repair_format(&dir, cipher) {
        warn(&error);
    }
    let is_sled = matches!(read_format(&dir), Ok(Some(format)) if format.kind == StoreKind::Sled);
    if !is_sled {
        return Ok(());
    }
    let finding = sled_repair::repair(&dir, Purpose::Start).inspect_err(warn).unwrap_or_default();
    if finding == Finding::Intact {
        return Ok(());
    }
    tracing::info!("the store may have a torn write or damage, so the node checks a copy of it first");
    match read_sled_copy(data_dir, cipher) {
        Err(error @ OpenError::Damaged { .. }) => Err(error),
        // An odd segment is too weak a sign to keep a node with a full disk from starting.
        Err(OpenError::Full { .. }) if finding == Finding::Gap => {
            let missing_bytes = missing_bytes(data_dir).unwrap_or_default().max(SPARE_BYTES);
            Err(OpenError::NoRoomForCheck { missing_mib: missing_bytes.div_ceil(1 << 20) })
        }
        Err(error @ OpenError::Io { .. }) if finding == Finding::Gap => Err(error),
        _ => Ok(()),
    }
}

/// Tells a torn write from damage: only damage leaves the store behind its watermark, or without some of its records.
fn read_sled_copy(data_dir: &Path, cipher: Option<&Cipher>) -> Result<(), OpenError> {
    let io = |cause| OpenError::from(StoreError::from_io(cause, WriteEffect::Nothing));
    if missing_bytes(data_dir).map_err(io)? > 0 {
        return Err(io(io::ErrorKind::StorageFull.into()));
    }
    let copy = dir_for_copy(data_dir).map_err(io)?;
    let files = store_dir(copy.path());
    durable::create_dir(&files, 0o700).map_err(io)?;
    copy_files(&store_dir(data_dir), &files).map_err(io)?;
    let store = open_unconverted(copy.path(), StoreKind::Sled, cipher)?;
    for tree in [StoreTree::Meta, StoreTree::Ballots, StoreTree::Cells, StoreTree::Runs] {
        store.scan_stored(tree, &mut |_, _| ControlFlow::Continue(()))?;
    }
    Ok(())
}

/// How much more free space a copy of the store needs.
fn missing_bytes(data_dir: &Path) -> io::Result<u64> {
    let needed = bytes_below(&store_dir(data_dir))?.saturating_add(SPARE_BYTES);
    Ok(needed.saturating_sub(durable::free_bytes(data_dir)?))
}

fn bytes_below(dir: &Path) -> io::Result<u64> {
    let mut sum = 0_u64;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        let bytes = if metadata.is_dir() { bytes_below(&entry.path())? } else { metadata.len() };
        sum = sum.saturating_add(bytes);
    }
    Ok(sum)
}

/// Replaces the watermarks that are damaged or missing, and returns their paths. Nobody can then tell whether the store
/// has lost its last votes, so the store also gets a new [disk id](super::disk_id).
pub(crate) fn renew_lost_watermarks(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let store = store_dir(data_dir);
    let log = store.join(log::DIR);
    // Whoever has emptied the folder has probably deleted acknowledged writes too.
    if !log.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        return Ok(Vec::new());
    }
    let read = |dir: &Path| match Watermark::open(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened?.read(),
    };
    let of_store = read(&store)?;
    let of_log = read(&log)?;
    let lost = [(&store, of_store), (&log, of_log)].into_iter().filter(|(_, number)| number.is_none());
    let lost = Vec::from_iter(lost.map(|(dir, _)| dir.join(watermark::NAME)));
    // The new id comes first, so that a crash cannot hide the loss from the voter.
    if !lost.is_empty() {
        watermark::create_with_new_disk_id(&store, of_store.unwrap_or(0))?;
    }
    if of_log.is_none() {
        watermark::create(&log)?;
    }
    Ok(lost)
}

/// Takes back [`renew_lost_watermarks`], so that a rescue does not trust the new files.
pub(crate) fn remove_watermarks(paths: &[PathBuf]) -> io::Result<()> {
    paths.iter().try_for_each(|path| durable::remove_if_present(path))
}

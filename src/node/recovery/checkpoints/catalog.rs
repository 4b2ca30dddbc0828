//! Names, lists and reads the checkpoints in a *destination*, which is a directory or an S3 bucket. It works from the
//! files alone, so there is no index that could be lost or outdated.
//!
//! An id is `cp-<milliseconds>-<series>`. A *series* is the checkpoints of one node in one cluster, so nodes that share
//! a destination never use the same name. A *chain* is a full checkpoint and the incremental ones that build on it.
//!
//! The id of a *manual* checkpoint, which somebody has asked for, has more digits after its series. They differ from
//! one checkpoint to the next. So version 0.5 takes each for the newest checkpoint of an unknown node, which it lists
//! and restores, but never prunes.

use folkmoot_contract::CheckpointView;
use folkmoot_core::clock::{ClusterId, NodeId};
use folkmoot_core::engine::checkpoint::{CheckpointHeader, HEADER_BYTES_MAX};
use futures::future::{join_all, try_join_all};
use xxhash_rust::xxh3::xxh3_64;

use super::destination::{Destination, FileListing};
use super::error::{CheckpointsError, Result};
use super::reader::ChainReader;
use crate::store::{CheckpointKeys, EnvelopeError};

/// The end of the name of a verified file.
pub(super) const VERIFIED_SUFFIX: &str = ".checkpoint";
/// The end of the name of a file that is being written or verified.
pub(super) const PARTIAL_SUFFIX: &str = ".partial";
/// The end of the name of a file of shipped changes.
pub(super) const CHANGES_SUFFIX: &str = ".changes";
/// The maximum number of checkpoints in a chain: four hours of the default schedule.
pub(super) const CHAIN_FILES_MAX: usize = 48;
pub(super) const REQUESTS_AT_ONCE: usize = 16;
const SERIES_DIGITS: usize = 12;
const MANUAL_DIGITS: usize = 6;

/// Why a checkpoint was written. A chain never mixes the two, so that neither holds on to the files of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Schedule,
    Manual,
}

impl Origin {
    pub fn of(id: &str) -> Self {
        let digits = id.rsplit('-').next().map_or(0, str::len);
        if digits == SERIES_DIGITS + MANUAL_DIGITS { Self::Manual } else { Self::Schedule }
    }

    pub fn new_id(self, ms: u64, series: &str) -> String {
        match self {
            Self::Schedule => new_id(ms, series),
            Self::Manual => format!("{}{:0MANUAL_DIGITS$x}", new_id(ms, series), ms % (1 << (4 * MANUAL_DIGITS))),
        }
    }
}

/// True if the text has the form of a checkpoint's id. Such a text is safe as the name of a file.
pub fn is_checkpoint_id(text: &str) -> bool {
    parse_id(text).is_some()
}

/// The time and the series in an id.
pub(super) fn parse_id(id: &str) -> Option<(u64, &str)> {
    let (ms, series) = id.strip_prefix("cp-")?.split_once('-')?;
    let is_valid = id.len() <= 64 && !series.is_empty() && series.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_valid.then_some((ms.parse().ok()?, series.get(..SERIES_DIGITS).unwrap_or(series)))
}

/// Ids sort by their time.
pub(super) fn new_id(ms: u64, series: &str) -> String {
    format!("cp-{ms:013}-{series}")
}

pub(super) fn series_id(cluster: ClusterId, node: NodeId) -> String {
    format!("{:0SERIES_DIGITS$x}", xxh3_64(format!("{cluster}{node}").as_bytes()) >> 16)
}

pub(super) fn series_of(id: &str) -> &str {
    parse_id(id).map_or("", |(_, series)| series)
}

/// The file of a checkpoint. Ids come from clients and from headers, so this function refuses all other text.
pub(super) fn file_name(id: &str) -> Result<String> {
    is_checkpoint_id(id).then(|| format!("{id}{VERIFIED_SUFFIX}")).ok_or_else(|| not_found_error(id))
}

pub(super) fn not_found_error(id: &str) -> CheckpointsError {
    CheckpointsError::NotFound(format!("there is no checkpoint `{id:.64}`: `folkmoot checkpoint ls` lists them"))
}

/// The ids of the files whose names end in `suffix`, the newest first.
pub(super) fn ids_in(files: &FileListing, suffix: &str) -> Vec<String> {
    let ids = files.keys().rev().filter_map(|name| name.strip_suffix(suffix)).filter(|id| is_checkpoint_id(id));
    ids.map(str::to_owned).collect()
}

impl Destination {
    /// The ids of all checkpoints, the newest first.
    pub async fn ids(&self) -> Result<Vec<String>> {
        Ok(ids_in(&self.list("").await?, VERIFIED_SUFFIX))
    }

    /// Reads the header of a file. A damaged header or a missing key is not an error: the result describes it.
    pub async fn describe(&self, name: &str) -> Result<CheckpointView> {
        Ok(self.read_header(name).await?.0)
    }

    /// Like [`Destination::describe`], and also returns the header. For merged changes, this is the first header.
    pub async fn read_header(&self, name: &str) -> Result<(CheckpointView, Option<CheckpointHeader>)> {
        let (start, bytes) = self.read(name, 0..CheckpointKeys::stored_prefix_bytes(HEADER_BYTES_MAX) as u64).await?;
        let id = name.trim_end_matches(VERIFIED_SUFFIX).trim_end_matches(CHANGES_SUFFIX).to_owned();
        let file = self.location_of(name);
        let encrypted = CheckpointKeys::is_encrypted(&start);
        let header = self.keys.decrypt_prefix(start, bytes as usize).map(|start| CheckpointHeader::read(&start));
        let needs_key = matches!(header, Err(EnvelopeError::NoKey | EnvelopeError::WrongKey));
        let reason = match header {
            Ok(Ok(header)) if is_checkpoint_id(&id) && header.id != id && !name.ends_with(CHANGES_SUFFIX) => {
                format!("the file contains {}", header.id)
            }
            Ok(Ok(header)) => {
                return Ok((CheckpointView { encrypted, ..view_of(header.clone(), file, bytes) }, Some(header)));
            }
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        let unreadable = Some(reason);
        Ok((CheckpointView { bytes, encrypted, needs_key, unreadable, ..view_of_name(id, file) }, None))
    }

    /// Reads several headers. Skips the files that their node has deleted in the meantime. A file that cannot
    /// be read does not hide the others.
    pub async fn describe_all(&self, ids: &[String]) -> Result<Vec<CheckpointView>> {
        let mut views = Vec::new();
        for ids in ids.chunks(REQUESTS_AT_ONCE) {
            for (id, view) in ids.iter().zip(join_all(ids.iter().map(|id| self.describe_id(id))).await) {
                match view {
                    Err(CheckpointsError::NotFound(_)) => {}
                    Err(CheckpointsError::Io { place: file, cause, .. }) => {
                        views.push(CheckpointView { unreadable: Some(cause), ..view_of_name(id.clone(), file) });
                    }
                    view => views.push(view?),
                }
            }
        }
        Ok(views)
    }

    pub async fn describe_id(&self, id: &str) -> Result<CheckpointView> {
        self.describe(&file_name(id)?).await
    }

    /// Deletes files of shipped changes.
    pub async fn delete_changes(&self, ids: &[String]) -> Result<()> {
        for ids in ids.chunks(REQUESTS_AT_ONCE) {
            let names = Vec::from_iter(ids.iter().map(|id| format!("{id}{CHANGES_SUFFIX}")));
            try_join_all(names.iter().map(|name| self.delete(name))).await?;
        }
        Ok(())
    }

    /// Prepares to read the chain that ends with a described checkpoint.
    pub async fn chain_reader(&self, view: &CheckpointView) -> Result<ChainReader> {
        let reading = ChainReader::new(self, file_name_of(view), &view.id);
        let Some(reason) = &view.unreadable else { return Ok(reading) };
        // A missing key or an older cipher is no damage. The decryption reports them with their own errors.
        reading.verify_single_file(u64::MAX).await?;
        Err(CheckpointsError::Unusable(format!("{} cannot be restored: {reason}", view.file)))
    }
}

/// The name of the file in its destination.
pub(super) fn file_name_of(view: &CheckpointView) -> &str {
    view.file.rsplit('/').next().unwrap_or_default()
}

/// Describes a file by its header, name and size.
pub(super) fn view_of(header: CheckpointHeader, file: String, bytes: u64) -> CheckpointView {
    let CheckpointHeader { id, parent, node, at_ms: at, documents, changed, missing, .. } = header;
    let cluster = header.cluster.to_string();
    let quorum = header.quorum;
    CheckpointView { bytes, parent, cluster, node, at, documents, changed, quorum, missing, ..view_of_name(id, file) }
}

fn view_of_name(id: String, file: String) -> CheckpointView {
    CheckpointView { manual: Origin::of(&id) == Origin::Manual, id, file, ..CheckpointView::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_cannot_name_a_file_outside_the_destination() {
        assert_eq!(file_name(&new_id(7, "ab")).unwrap(), "cp-0000000000007-ab.checkpoint");
        for text in ["", "../cp-1-a", "cp-1-a/../b", "cp-../1-a", "/etc/passwd", "cp-1-", "cp-1-a.checkpoint"] {
            assert!(file_name(text).is_err(), "{text}");
        }
    }
}

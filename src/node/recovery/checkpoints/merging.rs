//! Chooses which small backup files to merge. Between two checkpoints, a node *ships* its changes by uploading a small
//! incremental file several times a second, and a restore would be slow if it had to read each of them.
//!
//! A merged file is the concatenation of its parts, under the name of the last part. So a restore can still stop at
//! each part, and the next file keeps its parent.

use std::sync::Arc;
use std::time::Duration;

use super::catalog::CHANGES_SUFFIX;
use super::destination::{FileListing, PATIENCE};

/// Files up to this size are merged. Their content stays in memory until then.
pub(super) const SMALL_BYTES: usize = 512 << 10;
/// This many files of one level become a file of the next level.
const FAN_IN: usize = 8;
/// If merges fall behind by this much, new files stay unmerged.
const CONTENT_BYTES_MAX: usize = 16 << 20;
/// A longer run makes the next checkpoint due, so that a restore stays fast.
const RUN_FILES_MAX: usize = 256;
const RUN_BYTES_MAX: u64 = 512 << 20;

/// The incremental files that this node has uploaded (*shipped*) on top of one checkpoint, the oldest first. It keeps
/// the content of small files in memory, so that they can be merged.
#[derive(Clone, Debug, Default)]
pub(super) struct ShippedFiles {
    /// The id of the checkpoint.
    pub base: String,
    files: Vec<ShippedFile>,
}

#[derive(Clone, Debug)]
struct ShippedFile {
    id: String,
    bytes: u64,
    level: u32,
    content: Option<Arc<[u8]>>,
}

/// A planned merge of consecutive incremental backup files: their concatenated content, the id of the last file, which
/// this content replaces, and the ids of the others, which are then deleted.
pub(super) struct FileMergePlan {
    pub replaced: String,
    pub deleted: Vec<String>,
    pub content: Vec<u8>,
}

impl ShippedFiles {
    pub fn new(base: &str) -> Self {
        Self { base: base.to_owned(), files: Vec::new() }
    }

    /// Adds a shipped file. For a large file, `content` can be any prefix that is longer than [`SMALL_BYTES`].
    pub fn push(&mut self, id: &str, bytes: u64, content: &[u8]) {
        let kept: usize = self.files.iter().flat_map(|file| &file.content).map(|content| content.len()).sum();
        let content = (content.len() <= SMALL_BYTES && kept < CONTENT_BYTES_MAX).then(|| content.into());
        self.files.push(ShippedFile { id: id.to_owned(), bytes, level: 0, content });
    }

    /// A slow upload may have been sent twice, and the other request can still arrive. It would then replace a merged
    /// file with one of its parts, so this file is not merged any more.
    pub fn on_upload_took(&mut self, id: &str, took: Duration) {
        if took >= PATIENCE
            && let Some(file) = self.files.iter_mut().find(|file| file.id == id)
        {
            file.content = None;
        }
    }

    pub fn has_files(&self) -> bool {
        !self.files.is_empty()
    }

    pub fn is_too_long(&self) -> bool {
        self.files.len() > RUN_FILES_MAX || self.files.iter().map(|file| file.bytes).sum::<u64>() > RUN_BYTES_MAX
    }

    /// The first file that is missing, or has another size.
    pub fn lost_file(&self, listing: &FileListing) -> Option<String> {
        let mut files = self.files.iter().map(|file| (format!("{}{CHANGES_SUFFIX}", file.id), file.bytes));
        files.find(|(name, bytes)| listing.get(name).is_none_or(|listed| listed.bytes != *bytes)).map(|(name, _)| name)
    }

    /// The next files to merge, if any. The newest file is never merged, so that its first header shows other members
    /// how far this node has shipped.
    pub fn next_merge(&mut self) -> Option<FileMergePlan> {
        let (_, older) = self.files.split_last_mut()?;
        let fits =
            |parts: &&[ShippedFile]| parts.iter().all(|part| part.content.is_some() && part.level == parts[0].level);
        let Some(parts) = older.windows(FAN_IN).find(fits) else {
            // No merge reaches across a large file.
            let large = older.iter().rposition(|file| file.content.is_none())?;
            older[..large].iter_mut().for_each(|file| file.content = None);
            return None;
        };
        let mut deleted = Vec::from_iter(parts.iter().map(|part| part.id.clone()));
        let content = Vec::from_iter(parts.iter().filter_map(|part| part.content.as_deref())).concat();
        Some(FileMergePlan { replaced: deleted.pop()?, deleted, content })
    }

    pub fn on_merged(&mut self, merge: &FileMergePlan, bytes: u64) {
        self.files.retain(|file| !merge.deleted.contains(&file.id));
        if let Some(file) = self.files.iter_mut().find(|file| file.id == merge.replaced) {
            let content = (merge.content.len() <= SMALL_BYTES).then(|| merge.content[..].into());
            file.bytes = bytes;
            file.level += 1;
            file.content = content;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_may_arrive_again_is_not_overwritten() {
        let mut run = ShippedFiles::default();
        let slow = (FAN_IN - 1).to_string();
        for number in 0..=2 * FAN_IN {
            run.push(&number.to_string(), 1, b"x");
        }
        run.on_upload_took(&slow, PATIENCE);
        let merge = run.next_merge().unwrap();
        assert!(merge.replaced != slow && !merge.deleted.contains(&slow));
    }

    #[test]
    fn five_minutes_of_small_changes_end_in_few_files_in_their_order() {
        let mut run = ShippedFiles::default();
        let all = Vec::from_iter((0..1_200u16).flat_map(u16::to_le_bytes));
        for (number, content) in all.chunks(2).enumerate() {
            run.push(&number.to_string(), 2, content);
            while let Some(merge) = run.next_merge() {
                run.on_merged(&merge, merge.content.len() as u64);
            }
            assert!(run.files.len() < 3 * FAN_IN);
        }
        assert_eq!(Vec::from_iter(run.files.iter().filter_map(|file| file.content.as_deref())).concat(), all);
    }
}

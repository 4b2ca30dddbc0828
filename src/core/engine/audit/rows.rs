//! The audit's write buffer: the changes to the store's tree `audit` that wait for the next commit.

use std::collections::BTreeMap;

/// The maximum number of changes that may wait for the disk. It allows two changes for each remembered conflict, plus a
/// hundred thousand signed heads. Records have a separate, smaller limit: [`UNSTORED_MAX`](super::log::UNSTORED_MAX).
pub const WAITING_MAX: usize = 1 << 18;

/// The audit's writes that wait for the next commit. It keeps the latest value of each key, or `None` to remove the
/// key.
#[derive(Debug, Default)]
pub struct AuditWriteBuffer(BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl AuditWriteBuffer {
    pub(super) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.0.insert(key, Some(value));
    }

    pub(super) fn remove(&mut self, key: Vec<u8>) {
        self.0.insert(key, None);
    }

    /// Returns true if too many changes wait for the disk. While the buffer is full, callers may add only records.
    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= WAITING_MAX
    }

    pub(in crate::engine) fn take(&mut self) -> BTreeMap<Vec<u8>, Option<Vec<u8>>> {
        std::mem::take(&mut self.0)
    }
}

//! Encrypts a file in chunks, so that a reader can decrypt only the part that it needs.
//!
//! Each chunk is bound to the number of its file and to its position. The last one is also bound to the length of the
//! file. So a reader notices chunks that were moved or cut off.

use std::ops::Range;

use super::cipher::{Cipher, CipherContext, OVERHEAD_BYTES};

/// The size of a block of the history. A read of one block decrypts one or two chunks.
const CHUNK_BYTES: usize = 16 << 10;
const STORED_BYTES: usize = CHUNK_BYTES + OVERHEAD_BYTES;

/// Encrypts a file in chunks while it is written, so that a reader can later decrypt only the part that it needs.
/// Without a cipher, the data passes through unchanged.
#[derive(Debug, Default)]
pub struct Encryptor {
    cipher: Option<Cipher>,
    file: u64,
    index: usize,
    /// Comes before the first chunk.
    head: Vec<u8>,
    /// The content that may become the last chunk.
    rest: Vec<u8>,
}

impl Encryptor {
    pub(in crate::store) fn new(cipher: Option<Cipher>, file: u64, head: Vec<u8>) -> Self {
        Self { cipher, file, head, ..Self::default() }
    }

    /// Returns the next bytes to store.
    pub fn push(&mut self, content: Vec<u8>) -> Vec<u8> {
        let Some(cipher) = &self.cipher else { return content };
        let mut stored = std::mem::take(&mut self.head);
        self.rest.extend(content);
        let ready = self.rest.len().saturating_sub(1) / CHUNK_BYTES * CHUNK_BYTES;
        for chunk in self.rest[..ready].chunks(CHUNK_BYTES) {
            stored.extend(cipher.encrypt(place(self.file, self.index, usize::MAX), chunk));
            self.index += 1;
        }
        self.rest.drain(..ready);
        stored
    }

    /// Like [`Encryptor::push`], for the end of the content.
    pub fn finish(mut self, content: Vec<u8>) -> Vec<u8> {
        let mut stored = self.push(content);
        let file_bytes = self.index * STORED_BYTES + self.rest.len() + OVERHEAD_BYTES;
        if let Some(cipher) = &self.cipher {
            stored.extend(cipher.encrypt(place(self.file, self.index, file_bytes), &self.rest));
        }
        stored
    }
}

fn place(file: u64, index: usize, file_bytes: usize) -> CipherContext<'static> {
    let is_last = (index + 1) * STORED_BYTES >= file_bytes;
    CipherContext::Chunk { file, index: index as u64, file_bytes: if is_last { file_bytes as u64 } else { 0 } }
}

/// The length of the content of a file that has `file_bytes` on the disk.
pub(in crate::store) fn content_bytes(file_bytes: usize) -> usize {
    file_bytes / STORED_BYTES * CHUNK_BYTES + (file_bytes % STORED_BYTES).saturating_sub(OVERHEAD_BYTES)
}

/// The bytes on the disk that hold `len` bytes of the content, from `offset` on.
pub(in crate::store) fn stored_range(offset: usize, len: usize, file_bytes: usize) -> Range<usize> {
    let start_of = |chunk: usize| chunk.saturating_mul(STORED_BYTES).min(file_bytes);
    start_of(offset / CHUNK_BYTES)..start_of(offset.saturating_add(len).div_ceil(CHUNK_BYTES))
}

/// Decrypts the bytes in [`stored_range`]. Returns the content from `offset` to the end of the last chunk.
pub(in crate::store) fn decrypt(
    cipher: &Cipher,
    file: u64,
    file_bytes: usize,
    offset: usize,
    stored: &[u8],
) -> Option<Vec<u8>> {
    let mut content = Vec::with_capacity(stored.len());
    for (chunk, index) in stored.chunks(STORED_BYTES).zip(offset / CHUNK_BYTES..) {
        content.extend(cipher.decrypt(place(file, index, file_bytes), chunk)?);
    }
    content.drain(..content.len().min(offset % CHUNK_BYTES));
    Some(content)
}

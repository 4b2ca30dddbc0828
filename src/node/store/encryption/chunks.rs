//! Encrypts a file in chunks, so that a reader can decrypt only the part that it needs.
//!
//! Each chunk is bound to the number of its file, to its position, and to the length of the file. So a reader notices
//! chunks that were moved or cut off.

use std::ops::Range;

use super::cipher::{Cipher, OVERHEAD_BYTES, Place};

/// The size of a block of the history. A read of one block decrypts one or two chunks.
const CHUNK_BYTES: usize = 16 << 10;
const STORED_BYTES: usize = CHUNK_BYTES + OVERHEAD_BYTES;

/// Appends the chunks of a whole file to `stored`.
pub(in crate::store) fn encrypt(cipher: &Cipher, file: u64, content: &[u8], stored: &mut Vec<u8>) {
    let file_bytes = content.len() + content.len().div_ceil(CHUNK_BYTES) * OVERHEAD_BYTES;
    stored.reserve_exact(file_bytes);
    for (chunk, index) in content.chunks(CHUNK_BYTES).zip(0..) {
        stored.extend(cipher.encrypt(Place::Chunk { file, index, file_bytes: file_bytes as u64 }, chunk));
    }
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
    for (chunk, index) in stored.chunks(STORED_BYTES).zip((offset / CHUNK_BYTES) as u64..) {
        content.extend(cipher.decrypt(Place::Chunk { file, index, file_bytes: file_bytes as u64 }, chunk)?);
    }
    content.drain(..content.len().min(offset % CHUNK_BYTES));
    Some(content)
}

//! Compresses frames with LZ4 if this makes them smaller.

/// Frames up to this size are not compressed. The checksum and the overhead of LZ4 would outweigh the gain.
pub(super) const COMPRESS_BYTES_MIN: usize = 1_024;
/// A *miss* is a frame that shrinks by less than 10 %. After this many consecutive misses, the compressor skips most
/// frames. Signed and encrypted content never shrinks.
const MISSES_MAX: u32 = 8;
/// After `MISSES_MAX` misses, the compressor tries only one of every `TRY_EVERY` frames, until a frame shrinks again.
const TRY_EVERY: u32 = 32;

/// The result of an attempt to compress a frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CompressOutcome {
    /// Compression was skipped because the frame is too small, or recent frames did not shrink.
    Skipped,
    Incompressible,
    Compressed(Vec<u8>),
}

/// Compresses the frames of one link with LZ4. It remembers whether recent frames shrank, and rarely tries while they
/// do not.
#[derive(Debug, Default)]
pub(super) struct Compressor {
    misses: u32,
    skipped: u32,
}

impl Compressor {
    pub fn compress(&mut self, raw: &[u8]) -> CompressOutcome {
        if raw.len() <= COMPRESS_BYTES_MIN {
            return CompressOutcome::Skipped;
        }
        if self.misses >= MISSES_MAX && self.skipped + 1 < TRY_EVERY {
            self.skipped += 1;
            return CompressOutcome::Skipped;
        }
        self.skipped = 0;
        let block = lz4_flex::block::compress(raw);
        if block.len() <= raw.len() / 10 * 9 {
            self.misses = 0;
            CompressOutcome::Compressed(block)
        } else {
            self.misses = self.misses.saturating_add(1);
            CompressOutcome::Incompressible
        }
    }
}

/// The maximum size of an LZ4 block after decompression. Each compressed byte can expand to at most 255 bytes. A frame
/// that claims a larger size is refused before memory is allocated for it.
pub(super) fn decompressed_bytes_max(compressed: usize) -> usize {
    compressed.saturating_mul(255).saturating_add(64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(seed: u64) -> Vec<u8> {
        (0..512u64).flat_map(|i| xxhash_rust::xxh3::xxh3_64(&(seed * 1_000 + i).to_le_bytes()).to_le_bytes()).collect()
    }

    #[test]
    fn compression_is_rarely_tried_after_several_misses() {
        let mut compressor = Compressor::default();
        let outcomes: Vec<bool> =
            (0..100).map(|i| compressor.compress(&noise(i)) == CompressOutcome::Incompressible).collect();
        assert!(outcomes[..8].iter().all(|tried| *tried));
        assert_eq!(outcomes[8..].iter().filter(|tried| **tried).count(), 2);
    }

    #[test]
    fn compression_resumes_when_frames_shrink_again() {
        let mut compressor = Compressor::default();
        for i in 0..20 {
            compressor.compress(&noise(i));
        }
        let text = b"restarts=1 status=idle ".repeat(200);
        let first = (0..TRY_EVERY).find(|_| matches!(compressor.compress(&text), CompressOutcome::Compressed(_)));
        assert!(first.is_some());
        assert!(matches!(compressor.compress(&text), CompressOutcome::Compressed(_)), "compression stays on");
    }

    #[test]
    fn small_frames_are_never_compressed() {
        assert_eq!(Compressor::default().compress(&[0; COMPRESS_BYTES_MIN]), CompressOutcome::Skipped);
        assert!(matches!(Compressor::default().compress(&[0; COMPRESS_BYTES_MIN + 1]), CompressOutcome::Compressed(_)));
    }
}

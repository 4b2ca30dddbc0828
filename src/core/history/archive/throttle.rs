//! Cuts the archive's long background work, such as a merge of segments, into portions. The caller can pause between
//! them, so that the requests of clients get a CPU core.

/// The work of one portion, counted in bytes of ops. Other steps count as the bytes that take about as long.
const PORTION_BYTES: usize = 64 << 10;

/// Throttles background work: it counts the bytes that were processed, and calls a function that pauses after each
/// portion. The default never pauses.
#[derive(Default)]
pub(super) struct ArchiveThrottle<'a> {
    pause: Option<&'a dyn Fn()>,
    bytes: usize,
}

impl<'a> ArchiveThrottle<'a> {
    pub fn new(pause: &'a dyn Fn()) -> Self {
        Self { pause: Some(pause), bytes: 0 }
    }

    pub fn record_work(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= PORTION_BYTES {
            self.bytes = 0;
            self.pause.into_iter().for_each(|pause| pause());
        }
    }
}

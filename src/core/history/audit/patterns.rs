//! The input and the result of a [`PatternFinder`](super::PatternFinder), which searches the audit for frequent,
//! recurring and flapping conflicts.

pub use folkmoot_base::audit::{Count, FieldCount, Flapping, PairCount, Patterns};

/// The parameters of a search for patterns of conflicts in the audit: the time range of the records to examine, and the
/// thresholds from which a field counts as recurring or flapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Window {
    /// The start of the time range, inclusive.
    pub from_ms: u64,
    /// The end of the time range, exclusive.
    pub until_ms: u64,
    /// A field of a collection counts as recurring if it has at least this many conflicts.
    pub recurring: u64,
    /// A field is flapping if its resolved value changed back at least this many times in a row. In the series `a`,
    /// `b`, `a`, the value changes back once.
    pub flaps: u64,
    /// The maximum number of entries in each list.
    pub top: usize,
}

impl Window {
    /// A period in milliseconds since the Unix epoch, with the default thresholds.
    pub fn new(from_ms: u64, until_ms: u64) -> Self {
        Self { from_ms, until_ms, recurring: 3, flaps: 2, top: 20 }
    }
}

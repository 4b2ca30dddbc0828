//! Assigns each message to one of the two priority lanes of a link, so that small control messages, such as heartbeats
//! and votes, do not wait behind bulk data.

use super::*;

/// The priority class of a message on a link. The messages of one lane arrive in order. Control overtakes data that
/// waits for the link, but data never overtakes control. So hellos and announcements arrive before the messages that
/// need them. Messages with [related clocks](super::references) must share a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Votes, heartbeats, reports, requests and acknowledgements.
    Control,
    /// Large messages, and those that must stay behind them.
    Data,
}

/// The first byte of an encoded [`ConsensusMessage::Surveyed`].
const SURVEYED: u8 = 12;

impl Message<'_> {
    /// The lane of an encoded message.
    pub fn lane(bytes: &[u8]) -> Lane {
        let [FORMAT_VERSION, kind, ..] = *bytes else { return Lane::Control };
        match kind {
            BATCH | BATCH_PROMPT | DEPENDENT_BATCH | DEPENDENT_BATCH_PROMPT => Lane::Data,
            ARCHIVE | SHARD_DIGESTS | HOST_METRICS => Lane::Data,
            SYNC_START | PART | SYNC_CHUNK | SYNC_PIECE | SYNC_SYMBOLS | SYNC_FOUND => Lane::Data,
            // The receiver keeps only the latest clock report. Ahead of the batches, that one might never be covered.
            CLOCK_REPORT => Lane::Data,
            // A checkpoint reads all registers from several voters at once, which would fill a thin link for seconds.
            BALLOT if bytes.get(2) == Some(&SURVEYED) => Lane::Data,
            _ => Lane::Control,
        }
    }
}

//! The versions of the protocol between nodes. A version covers all that follows the greeting on a link.
//!
//! Each node offers a range of versions, and a link uses the highest version in both ranges. Without a common version
//! there is no link. The encoding of the offer must never change, so that any two releases can say why they refuse each
//! other.

use std::fmt;

use folkmoot_core::engine::message::{PROTOCOL, PROTOCOL_OF_0_5};

const MAGIC: [u8; 4] = *b"fkmv";
pub(super) const OFFER_BYTES: usize = 8;

/// The range of versions of the peer protocol that a node speaks, including both ends. Two nodes use the highest
/// version in both of their ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProtocolRange {
    /// The lowest version.
    pub oldest: u16,
    /// The highest version.
    pub newest: u16,
}

impl ProtocolRange {
    /// The versions that this program speaks.
    pub const SUPPORTED: Self = Self { oldest: PROTOCOL_OF_0_5, newest: PROTOCOL };

    /// Returns the highest version in both ranges.
    pub(super) fn negotiate(self, theirs: Self) -> Result<u16, ProtocolMismatch> {
        let highest = self.newest.min(theirs.newest);
        match highest >= self.oldest.max(theirs.oldest) {
            true => Ok(highest),
            false => Err(ProtocolMismatch::NoCommonVersion { ours: self, theirs }),
        }
    }

    pub(super) fn to_bytes(self) -> Vec<u8> {
        [&MAGIC[..], &self.oldest.to_le_bytes(), &self.newest.to_le_bytes()].concat()
    }

    /// `None` for anything that is not an offer.
    pub(super) fn parse(bytes: [u8; OFFER_BYTES]) -> Option<Self> {
        let [oldest, newest] = [4, 6].map(|at| u16::from_le_bytes([bytes[at], bytes[at + 1]]));
        (bytes.starts_with(&MAGIC) && oldest <= newest).then_some(Self { oldest, newest })
    }
}

impl fmt::Display for ProtocolRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.oldest == self.newest {
            true => write!(f, "protocol version {}", self.newest),
            false => write!(f, "protocol versions {} to {}", self.oldest, self.newest),
        }
    }
}

/// Why this node refuses a peer because of its offer. They have exchanged no data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolMismatch {
    /// The two offers have no version in common.
    #[error("it speaks {theirs}, but this node speaks {ours}: upgrade Folkmoot on {} host", older(.ours, .theirs))]
    NoCommonVersion {
        /// The offer of this node.
        ours: ProtocolRange,
        /// The offer of the peer.
        theirs: ProtocolRange,
    },
    /// The peer still admits nodes that cannot read what this node writes.
    #[error(
        "it runs version 0.5, and its gate is still closed: upgrade all members of version 0.4, and then run \
         `folkmoot members open-gate --yes` on that host"
    )]
    ClosedGate,
}

fn older(ours: &ProtocolRange, theirs: &ProtocolRange) -> &'static str {
    if ours.newest < theirs.newest { "this" } else { "that" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_an_offer_never_change() {
        let offer = ProtocolRange { oldest: 1, newest: 258 };
        let bytes = *b"fkmv\x01\x00\x02\x01";
        assert_eq!((offer.to_bytes(), ProtocolRange::parse(bytes)), (bytes.to_vec(), Some(offer)));
        assert_eq!(ProtocolRange::parse(*b"fkmv\x02\x00\x01\x00"), None);
        assert_eq!(ProtocolRange::parse([0; OFFER_BYTES]), None);
    }
}

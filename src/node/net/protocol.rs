//! The versions of the protocol between nodes. A version covers all that follows the greeting on a link.
//!
//! Each node offers a range of versions, and a link uses the highest version in both ranges. Without a common version
//! there is no link. The encoding of the offer must never change, so that any two releases can say why they refuse each
//! other.

use std::fmt;

use folkmoot_core::engine::message::{PROTOCOL, PROTOCOL_OF_0_4};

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
    pub const SUPPORTED: Self = Self { oldest: PROTOCOL_OF_0_4, newest: PROTOCOL };

    /// Returns the highest version in both ranges.
    pub(super) fn negotiate(self, theirs: Self) -> Result<u16, ProtocolMismatch> {
        let highest = self.newest.min(theirs.newest);
        match highest >= self.oldest.max(theirs.oldest) {
            true => Ok(highest),
            false => Err(ProtocolMismatch { ours: self, theirs }),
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

/// This node and a peer have no protocol version in common. They have exchanged no data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it speaks {theirs}, but this node speaks {ours}: upgrade Folkmoot on {} host", self.older())]
pub struct ProtocolMismatch {
    /// The offer of this node.
    pub ours: ProtocolRange,
    /// The offer of the peer.
    pub theirs: ProtocolRange,
}

impl ProtocolMismatch {
    fn older(&self) -> &'static str {
        if self.ours.newest < self.theirs.newest { "this" } else { "that" }
    }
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

//! The value of a document's consensus register: its lock, and its *decided* fields, which only a quorum can change.
//! They share one register, so that each write to these fields happens either before or after a change of the lock's
//! holder.

use folkmoot_base::session::{Entry, SessionToken};
use serde::{Deserialize, Serialize};

use super::acceptor::RegisterBytes;
use super::message::VALUE_MAX;
use super::{ChangeResult, ConfirmedWrites, DecidedFields, FieldsChange, FieldsOutcome, Handover, Lock, Warning};
use crate::clock::NodeId;
use crate::document::codec::{decode_serde, encode_serde};

/// The first byte names the format.
const FORMAT: u8 = 1;
/// Added to the first byte if the handover is incomplete. So this fits even into a full register.
const IS_INCOMPLETE: u8 = 4;
/// Added to the first byte if the handover's token, the holder's nodes and the warning follow the rest.
const HAS_SOURCES: u8 = 8;
/// Added to the first byte if the confirmed writes follow it, after their length in two bytes. They come first, because
/// a voter looks at them before each vote.
const HAS_CONFIRMED: u8 = 16;
/// Only read. Versions 0.4 and 0.5 added this to the first byte if nothing but the token followed the rest.
const HAS_WRITES: u8 = 2;
/// Only read. In such a token, this write stands for a warning that suspects every member.
const UNKNOWN_WRITE: Entry = Entry { key: 0, seq: 1, is_own: true };

/// The value of a document's consensus register, as the voters store it: the document's lock, and the fields that only
/// a quorum can change.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct DocumentRegister {
    /// The state of a lock: its holder, its fencing token and its queue.
    pub lock: Lock,
    /// The fields of a document that a quorum decides.
    pub fields: DecidedFields,
    /// The node that proposed the last change of the fields. It may be the only node that has the document.
    pub writer: Option<NodeId>,
}

/// The error for a register whose value cannot be decoded, because a newer version of this program wrote it. A node
/// that cannot read the value must not change it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnreadableRegister;

impl DocumentRegister {
    /// The bytes that are stored and sent.
    pub fn encode(&self) -> RegisterBytes {
        let mut value = self.encode_without_confirmed();
        if !self.lock.confirmed.last.is_empty() {
            let confirmed = encode_serde(&self.lock.confirmed);
            value[0] |= HAS_CONFIRMED;
            value.splice(1..1, (confirmed.len() as u16).to_le_bytes().into_iter().chain(confirmed));
        }
        value
    }

    /// True if the register exceeds its limit. The confirmed writes do not count, because they have their own room.
    pub(super) fn is_too_large(&self) -> bool {
        self.encode_without_confirmed().len() > VALUE_MAX
    }

    fn encode_without_confirmed(&self) -> RegisterBytes {
        let Handover { writes, is_incomplete, holder_nodes, warning } = &self.lock.handover;
        let format = if *is_incomplete { FORMAT | IS_INCOMPLETE } else { FORMAT };
        if writes.is_empty() && holder_nodes.is_empty() && warning.is_none() {
            return [&[format][..], &encode_serde(self)].concat();
        }
        let rest = encode_serde(&(self, writes.to_string(), holder_nodes, warning));
        [&[format | HAS_SOURCES][..], &rest].concat()
    }

    /// Reads a register. `None` stands for one that was never written.
    pub fn decode(value: Option<&[u8]>) -> Result<Self, UnreadableRegister> {
        let Some(value) = value else { return Ok(Self::default()) };
        let (format, confirmed, rest) = split_confirmed(value).ok_or(UnreadableRegister)?;
        let decoded = match format & !(IS_INCOMPLETE | HAS_CONFIRMED) {
            FORMAT => decode_serde(rest).map(|guard| (guard, String::new(), Vec::new(), None)),
            format if format == FORMAT | HAS_WRITES => {
                decode_serde::<(Self, String)>(rest).map(|(guard, writes)| (guard, writes, Vec::new(), None))
            }
            format if format == FORMAT | HAS_SOURCES => decode_serde(rest),
            _ => return Err(UnreadableRegister),
        };
        let (mut guard, writes, holder_nodes, mut warning): (Self, String, _, _) =
            decoded.map_err(|_| UnreadableRegister)?;
        let mut writes: SessionToken = writes.parse().map_err(|_| UnreadableRegister)?;
        if let Some(at) = writes.entries.iter().position(|entry| *entry == UNKNOWN_WRITE) {
            writes.entries.remove(at);
            warning = Some(Warning::anywhere());
        }
        guard.lock.handover = Handover { writes, is_incomplete: format & IS_INCOMPLETE != 0, holder_nodes, warning };
        guard.lock.confirmed = confirmed;
        Ok(guard)
    }

    /// Reads only the confirmed writes of a register. `None` if it has none.
    pub fn confirmed_in(value: &[u8]) -> Option<ConfirmedWrites> {
        split_confirmed(value).map(|(_, confirmed, _)| confirmed).filter(|confirmed| !confirmed.last.is_empty())
    }

    /// The initial value of a register that is new or was freed. Its tokens start above `floor`, so they are higher
    /// than all earlier tokens.
    pub fn rebuild(floor: u64, mut published: DecidedFields) -> Self {
        published.version = published.version.max(floor);
        Self { lock: Lock { token: floor, ..Lock::default() }, fields: published, writer: None }
    }

    /// Applies a change. All new tokens and versions are above `floor`.
    pub fn change<V>(mut self, floor: u64, change: impl FnOnce(&mut Self) -> V) -> ChangeResult<V> {
        self.lock.floor = self.lock.floor.max(floor);
        let before = self.clone();
        let verdict = change(&mut self);
        if self == before { ChangeResult::Keep(verdict) } else { ChangeResult::Write(self.encode(), verdict) }
    }

    /// Applies a change of fields completely, or not at all.
    pub fn apply_fields_change(&mut self, change: &FieldsChange) -> FieldsOutcome {
        let mut after = self.clone();
        match change.apply(&mut after) {
            FieldsOutcome::Done if after.is_too_large() => FieldsOutcome::TooLarge,
            FieldsOutcome::Done => {
                *self = after;
                FieldsOutcome::Done
            }
            outcome => outcome,
        }
    }
}

/// The first byte of a register, its confirmed writes, and the bytes after them.
fn split_confirmed(value: &[u8]) -> Option<(u8, ConfirmedWrites, &[u8])> {
    let (&format, rest) = value.split_first()?;
    if format & HAS_CONFIRMED == 0 {
        return Some((format, ConfirmedWrites::default(), rest));
    }
    let (len, rest) = rest.split_first_chunk()?;
    let (confirmed, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
    Some((format, decode_serde(confirmed).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_in_a_newer_format_is_not_changed() {
        let guard = DocumentRegister { lock: Lock { token: 7, ..Lock::default() }, ..DocumentRegister::default() };
        let written = guard.encode();
        assert_eq!(DocumentRegister::decode(Some(&written)), Ok(guard));
        assert_eq!(DocumentRegister::decode(None), Ok(DocumentRegister::default()));
        for other in [&[][..], &[2, 0, 0], &written[..written.len() - 1]] {
            assert_eq!(DocumentRegister::decode(Some(other)), Err(UnreadableRegister), "{other:?}");
        }
    }
}

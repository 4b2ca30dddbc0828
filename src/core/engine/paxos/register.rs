//! The value of a document's consensus register: its lock, and its *decided* fields, which only a quorum can change.
//! They share one register, so that each write to these fields happens either before or after a change of the lock's
//! holder.

use serde::{Deserialize, Serialize};

use super::acceptor::RegisterBytes;
use super::message::VALUE_MAX;
use super::{ChangeResult, DecidedFields, FieldsChange, FieldsOutcome, Handover, Lock};
use crate::clock::NodeId;
use crate::document::codec::{decode_serde, encode_serde};

/// The first byte names the format. Version 0.3 reads only this one.
const FORMAT: u8 = 1;
/// Added to the first byte if the token of the lock's handover follows the rest.
const HAS_WRITES: u8 = 2;
/// Added to the first byte if the handover is incomplete. So this fits even into a full register.
const IS_INCOMPLETE: u8 = 4;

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
        let Handover { writes, is_incomplete } = &self.lock.handover;
        let format = if *is_incomplete { FORMAT | IS_INCOMPLETE } else { FORMAT };
        match writes.is_empty() {
            true => [&[format][..], &encode_serde(self)].concat(),
            false => [&[format | HAS_WRITES][..], &encode_serde(&(self, writes.to_string()))].concat(),
        }
    }

    /// Reads a register. `None` stands for one that was never written.
    pub fn decode(value: Option<&[u8]>) -> Result<Self, UnreadableRegister> {
        let Some(value) = value else { return Ok(Self::default()) };
        let (&format, rest) = value.split_first().ok_or(UnreadableRegister)?;
        let decoded = match format & !IS_INCOMPLETE {
            FORMAT => decode_serde(rest).map(|guard| (guard, String::new())),
            format if format == FORMAT | HAS_WRITES => decode_serde(rest),
            _ => return Err(UnreadableRegister),
        };
        let (mut guard, writes): (Self, String) = decoded.map_err(|_| UnreadableRegister)?;
        let writes = writes.parse().map_err(|_| UnreadableRegister)?;
        guard.lock.handover = Handover { writes, is_incomplete: format & IS_INCOMPLETE != 0 };
        Ok(guard)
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
            FieldsOutcome::Done if after.encode().len() > VALUE_MAX => FieldsOutcome::TooLarge,
            FieldsOutcome::Done => {
                *self = after;
                FieldsOutcome::Done
            }
            outcome => outcome,
        }
    }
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

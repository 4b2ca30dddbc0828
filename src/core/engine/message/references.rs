//! Delta encoding for the vector clocks in messages. Each clock is sent as its difference from a *reference*: a clock
//! that both sides of the link know, usually the last one that was sent for the same purpose (its *role*).
//!
//! ```text
//! reference u8 (0 the empty clock, 1 the last clock of this role, 2 the last clock of the related role)
//!   | count | (slot, seq)…
//! ```
//!
//! A row of a difference can also be lower than in the reference. Both sides must handle the clocks of related roles in
//! the same order. So their messages share a lane of the link, and none of them may be lost.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::presence::{IncarnationKeys, read_keys, write_keys};
use super::{read_nodes, read_pairs, write_nodes, write_pairs};
use crate::clock::{Clock, NodeId, Slot};
use crate::document::batch::PeerSlots;
use crate::document::codec::{ByteReader, ByteWriter, DecodeError};

/// Far more nodes than a voter can have links to. Without a bound, differences could add up for ever.
pub(super) const REACHED_MAX: usize = 1 << 16;

/// The purpose of a vector clock in a message. A link remembers the last clock of each role, so that the next one can
/// be sent as a difference from it.
#[derive(Clone, Copy, Debug)]
pub enum ClockRole {
    /// The sender's clock in a request.
    Request,
    Cleanup,
    Stable,
    Freed,
    /// The ops whose copies a voter counts.
    Counted,
    /// The sender's clock in an answer or a clock report.
    Present,
    Floor,
}

impl ClockRole {
    const COUNT: usize = Self::Floor as usize + 1;

    /// The role whose last clock is probably similar.
    fn related(self) -> Self {
        match self {
            Self::Request | Self::Stable | Self::Counted => Self::Cleanup,
            Self::Cleanup | Self::Freed => Self::Request,
            Self::Present | Self::Floor => Self::Present,
        }
    }
}

/// The state of the delta encoding in one direction of a link: the last clock of each role, and the last set of nodes
/// that a voter reached. Sender and receiver keep equal copies, so a message carries only the differences.
#[derive(Clone, Debug, Default)]
pub struct DeltaReferences {
    clocks: [Clock; ClockRole::COUNT],
    /// The nodes that a voter reached in its last overview.
    reached: Arc<BTreeSet<NodeId>>,
    /// The incarnations that they ran.
    incarnations: Arc<IncarnationKeys>,
}

impl DeltaReferences {
    /// The references of a new link with this [base](crate::engine::wire::base).
    pub fn new(base: &Clock) -> Self {
        Self { clocks: std::array::from_fn(|_| base.clone()), ..Self::default() }
    }

    pub fn set(&mut self, role: ClockRole, clock: &Clock) {
        self.clocks[role as usize].clone_from(clock);
    }

    /// Writes the shortest difference, and adds its slots to `named`.
    pub fn write(&mut self, w: &mut ByteWriter, role: ClockRole, clock: &Clock, named: &mut Vec<Slot>) {
        let empty = Clock::new();
        let choices = [&empty, &self.clocks[role as usize], &self.clocks[role.related() as usize]];
        let choice = shortest(choices.map(|reference| clock.differences(reference)));
        let rows = Vec::from_iter(clock.differences(choices[choice]).map(|(slot, seq, _)| (slot, seq)));
        w.u8(choice as u8);
        write_pairs(w, &rows);
        named.extend(rows.iter().map(|(slot, _)| *slot));
        self.set(role, clock);
    }

    pub fn read(&mut self, r: &mut ByteReader<'_>, role: ClockRole, names: &PeerSlots) -> Result<Clock, DecodeError> {
        let mut clock = match r.u8()? {
            0 => Clock::new(),
            1 => self.clocks[role as usize].clone(),
            2 => self.clocks[role.related() as usize].clone(),
            _ => return Err(DecodeError::Bounds("the reference of a clock")),
        };
        read_pairs(r, names)?.into_iter().for_each(|(slot, seq)| clock.set(slot, seq));
        self.set(role, &clock);
        Ok(clock)
    }

    /// Writes only the nodes that were added or removed since the last overview.
    pub fn write_reached(&mut self, w: &mut ByteWriter, reached: &Arc<BTreeSet<NodeId>>) {
        let before = std::mem::replace(&mut self.reached, reached.clone());
        write_nodes(w, &if Arc::ptr_eq(&before, reached) { BTreeSet::new() } else { &*before ^ &**reached });
    }

    pub fn read_reached(&mut self, r: &mut ByteReader<'_>) -> Result<Arc<BTreeSet<NodeId>>, DecodeError> {
        let changed = read_nodes(r)?;
        if !changed.is_empty() {
            self.reached = Arc::new(&*self.reached ^ &changed);
        }
        if self.reached.len() > REACHED_MAX {
            return Err(DecodeError::Bounds("the nodes that a voter reaches"));
        }
        Ok(self.reached.clone())
    }

    /// Writes only the incarnations that were added or removed since the last overview.
    pub fn write_incarnations(&mut self, w: &mut ByteWriter, keys: &Arc<IncarnationKeys>) {
        let before = std::mem::replace(&mut self.incarnations, keys.clone());
        write_keys(w, &if Arc::ptr_eq(&before, keys) { BTreeSet::new() } else { &*before ^ &**keys });
    }

    pub fn read_incarnations(&mut self, r: &mut ByteReader<'_>) -> Result<Arc<IncarnationKeys>, DecodeError> {
        let changed = read_keys(r)?;
        if !changed.is_empty() {
            self.incarnations = Arc::new(&*self.incarnations ^ &changed);
        }
        if self.incarnations.len() > REACHED_MAX {
            return Err(DecodeError::Bounds("the incarnations that a voter reaches"));
        }
        Ok(self.incarnations.clone())
    }
}

/// The position of the iterator that ends first. The others are not read further.
fn shortest(mut iterators: [impl Iterator; 3]) -> usize {
    loop {
        if let Some(at) = iterators.iter_mut().position(|items| items.next().is_none()) {
            return at;
        }
    }
}

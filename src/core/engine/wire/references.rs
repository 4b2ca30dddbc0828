//! Encodes each clock as a difference from a *reference*: a clock that both sides of the link know.
//!
//! ```text
//! reference u8 (0 the empty clock, 1 the last clock of this role, 2 the last clock of the related role)
//!   | count | (slot, seq)…
//! ```
//!
//! A row of a difference can also be lower than in the reference. Both sides must handle the clocks of related roles in
//! the same order. So their messages share a lane of the link, and none of them may be lost.

use crate::clock::{Clock, Slot};
use crate::document::batch::PeerSlots;
use crate::document::codec::{DecodeError, Reader, Writer};
use crate::engine::message::{read_pairs, write_pairs};

/// The meaning of a clock in a message.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    /// The sender's clock in a request.
    Asked,
    Cleanup,
    Stable,
    Freed,
    /// The ops whose copies a voter counts.
    Counted,
    /// The sender's clock in an answer or a clock report.
    Present,
    Floor,
}

impl Role {
    const COUNT: usize = Self::Floor as usize + 1;

    /// The role whose last clock is probably similar.
    fn related(self) -> Self {
        match self {
            Self::Asked | Self::Stable | Self::Counted => Self::Cleanup,
            Self::Cleanup | Self::Freed => Self::Asked,
            Self::Present | Self::Floor => Self::Present,
        }
    }
}

/// The last clock of each role, in one direction of a link.
#[derive(Clone, Debug, Default)]
pub struct References([Clock; Role::COUNT]);

impl References {
    /// The references of a new link with this [base](super::base).
    pub fn new(base: &Clock) -> Self {
        Self(std::array::from_fn(|_| base.clone()))
    }

    pub fn set(&mut self, role: Role, clock: &Clock) {
        self.0[role as usize].clone_from(clock);
    }

    /// Writes the shortest difference, and adds its slots to `named`.
    pub fn write(&mut self, w: &mut Writer, role: Role, clock: &Clock, named: &mut Vec<Slot>) {
        let empty = Clock::new();
        let choices = [&empty, &self.0[role as usize], &self.0[role.related() as usize]];
        let choice = shortest(choices.map(|reference| clock.differences(reference)));
        let rows = Vec::from_iter(clock.differences(choices[choice]).map(|(slot, seq, _)| (slot, seq)));
        w.u8(choice as u8);
        write_pairs(w, &rows);
        named.extend(rows.iter().map(|(slot, _)| *slot));
        self.set(role, clock);
    }

    pub fn read(&mut self, r: &mut Reader<'_>, role: Role, names: &PeerSlots) -> Result<Clock, DecodeError> {
        let mut clock = match r.u8()? {
            0 => Clock::new(),
            1 => self.0[role as usize].clone(),
            2 => self.0[role.related() as usize].clone(),
            _ => return Err(DecodeError::Bounds("the reference of a clock")),
        };
        read_pairs(r, names)?.into_iter().for_each(|(slot, seq)| clock.set(slot, seq));
        self.set(role, &clock);
        Ok(clock)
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

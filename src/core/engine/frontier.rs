//! Finds the dependencies of this node's batches, so that no peer shows a write before its causes (rule R1).
//!
//! A batch depends on everything that its writer had applied. The whole clock would be too large to send with each
//! batch. But a node that has an op also has that op's own causes. So it is enough to list the *frontier*: the applied
//! ops that no other applied batch depends on (the "direct dependencies" of Prakash, Raynal and Singhal, "An adaptive
//! causal ordering algorithm suited to mobile computing environments", 1997). Even among hundreds of members, it has
//! only a few dots.
//!
//! A frontier with too many dots is only longer. So where this node does not know what an op depends on, as after a
//! start, it keeps the dots.

use super::limits::FRONTIER_DOTS_MAX;
use super::{Config, Mutant};
use crate::clock::{Clock, Dot};
use crate::document::batch::Dots;

/// Dots that together imply this node's whole clock. A replica has at most one of them.
#[derive(Debug)]
pub struct Frontier(Clock);

impl Frontier {
    /// The frontier is not stored, so after a start it has every row of the clock.
    pub fn at_start(clock: &Clock) -> Self {
        Self(clock.clone())
    }

    /// Returns `None` if there are more dots than [`Limits::frontier_dots`](crate::engine::Limits::frontier_dots).
    pub fn dots(&self, config: &Config) -> Option<Dots> {
        let most = config.limits.frontier_dots.min(FRONTIER_DOTS_MAX);
        let mut dots = self.0.iter().map(|(slot, seq)| Dot::new(slot, seq));
        let listed = dots.by_ref().take(most).collect();
        (dots.next().is_none() || config.planted(Mutant::FrontierTruncated)).then_some(listed)
    }

    /// Returns the dependencies of the own batch that ends at `last`. That batch is then the whole frontier.
    ///
    /// If they are too many, the batch depends on itself. No peer can apply it, so each gets it by a catch-up.
    pub fn take_dependencies(&mut self, last: Dot, config: &Config) -> Dots {
        // The batches of one replica are applied in order anyway.
        self.0.set(last.slot(), 0);
        let dependencies = self.dots(config).unwrap_or_else(|| Dots::from_slice(&[last]));
        self.0 = Clock::from_iter([(last.slot(), last.seq())]);
        dependencies
    }

    /// Adds an applied batch that ends at `last`.
    pub fn add_batch(&mut self, last: Dot, dependencies: &[Dot]) {
        for dot in dependencies {
            if self.0.get(dot.slot()) == dot.seq() {
                self.0.set(dot.slot(), 0);
            }
        }
        self.0.set(last.slot(), last.seq());
    }

    /// Adds a catch-up. `ours` is this node's clock before it. `theirs` and `their_frontier` are those of the sender.
    pub fn add_catch_up(&mut self, ours: &Clock, theirs: &Clock, their_frontier: Option<&[Dot]>) {
        let Some(their_frontier) = their_frontier else {
            return theirs.above(ours).for_each(|(slot, seq)| self.0.set(slot, seq));
        };
        // A dot stays if the other side lacks it, or if it is in both frontiers.
        let mut joined = Clock::from_iter(self.0.above(theirs));
        for dot in their_frontier.iter().filter(|dot| theirs.covers(**dot)) {
            if !ours.covers(*dot) || self.0.get(dot.slot()) == dot.seq() {
                joined.raise(dot.slot(), dot.seq());
            }
        }
        self.0 = joined;
    }
}

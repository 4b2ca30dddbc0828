//! Decides whether this node *ships* (uploads the changes between checkpoints), or stands by while another member does.
//!
//! The members need no vote for this, because two shippers do no harm: each builds on its own checkpoints. A member
//! ships unless the files in the destination show that another one keeps up. This also works without a quorum, and if
//! the same path leads to a different disk on each host. Members take over in the order of their ids, because otherwise
//! all of them would flood a slow destination.

use folkmoot_core::clock::NodeId;

/// This many members take over as soon as the shipper is lost. The second one helps if the first is lost too.
const SUCCESSORS: usize = 2;
/// Before a member takes over, it waits this many checks for each member that is ahead of it in the order.
const CHECKS_PER_RANK: usize = 2;

/// Decides whether this node uploads recent changes to the place where the checkpoints are kept. It need not, as long
/// as the uploads of another member are up to date.
#[derive(Debug, Default)]
pub(super) struct ShipperElection {
    /// The member that ships instead of this one.
    pub other_shipper: Option<NodeId>,
    /// The number of checks since anybody has shipped a file, if changes are missing.
    pub misses: usize,
    last: OtherShippers,
}

/// What one check of the backup destination has shown about the uploads of the other live members. From this, the node
/// decides whether it must upload the changes itself.
#[derive(Debug, Default)]
pub(super) struct OtherShippers {
    /// The first member that has shipped the expected change.
    pub keeps_up: Option<NodeId>,
    /// The id of the newest file that any of these members has shipped.
    pub newest: Option<String>,
    /// The members that use the destination, and have a lower id than this node.
    pub earlier: Vec<NodeId>,
}

impl ShipperElection {
    pub fn on_check(&mut self, found: OtherShippers, can_ship: bool) {
        let has_progress = found.newest > self.last.newest;
        self.last = found;
        if let Some(other) = self.last.keeps_up {
            let yields = self.other_shipper.is_some() || !can_ship || self.last.earlier.contains(&other);
            self.follow(yields.then_some(other));
        } else if self.other_shipper.is_some() {
            self.misses = if has_progress { 1 } else { self.misses + 1 };
            let rank = self.last.earlier.iter().filter(|other| self.other_shipper != Some(**other)).count();
            if self.misses > CHECKS_PER_RANK * rank {
                self.follow(None);
            }
        }
    }

    /// `alive` is sorted.
    pub fn on_members(&mut self, alive: &[NodeId]) {
        let is_alive = |id: &&NodeId| alive.binary_search(id).is_ok();
        if !self.other_shipper.iter().all(|id| is_alive(&id))
            && self.last.earlier.iter().filter(is_alive).count() < SUCCESSORS
        {
            self.follow(None);
        }
    }

    fn follow(&mut self, other: Option<NodeId>) {
        self.misses = 0;
        match (std::mem::replace(&mut self.other_shipper, other), other) {
            (Some(_), None) => tracing::info!("this node takes over the shipping of changes"),
            (None, Some(other)) => tracing::info!(member = %other.short(), "another member ships the changes"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The members 1 to 39 follow member 0. Returns how many of them ship after `event`.
    fn shippers(event: impl Fn(&mut ShipperElection, &dyn Fn(u8) -> OtherShippers)) -> usize {
        let ships = |own: &u8| {
            let earlier = Vec::from_iter((0..*own).map(|n| NodeId([n; 32])));
            let late =
                |file: u8| OtherShippers { keeps_up: None, newest: Some(file.to_string()), earlier: earlier.clone() };
            let mut standby = ShipperElection::default();
            standby.on_check(OtherShippers { keeps_up: Some(earlier[0]), ..late(0) }, true);
            event(&mut standby, &late);
            standby.other_shipper.is_none()
        };
        (1..40).filter(ships).count()
    }

    #[test]
    fn few_of_forty_members_take_over_from_a_lost_slow_or_silent_shipper() {
        let alive_from = |first| Vec::from_iter((first..40).map(|n| NodeId([n; 32])));
        assert_eq!(shippers(|standby, _| standby.on_members(&alive_from(0))), 0);
        assert_eq!(shippers(|standby, _| standby.on_members(&alive_from(1))), 2);
        assert_eq!(shippers(|standby, late| (1..=9).for_each(|file| standby.on_check(late(file), true))), 1);
        assert_eq!(shippers(|standby, late| (1..=5).for_each(|_| standby.on_check(late(0), true))), 3);
    }
}

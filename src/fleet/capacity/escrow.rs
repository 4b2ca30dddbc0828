//! The part of a worker's capacity that a quorum decides. It consists of the limits, the rights, and the settled
//! placements. A *right* is the share of the limits that one replica may reserve without a quorum. A *placement* is
//! such a reservation, and it is *settled* once a quorum has recorded it after the death of its replica.
//!
//! A method that makes a change returns a new value. The caller sends the new value to the quorum as a compare-and-set.
//! In every value, rights and settled placements together are within the limits.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::{Amounts, CapacityError, RIGHTS_MAX, SETTLED_MAX, check_amounts};

/// How a quorum has divided the capacity of a worker among the replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Escrow {
    /// How much the worker has of each resource.
    #[serde(default)]
    pub limits: Amounts,
    /// The right of each replica. The key is the full replica id.
    #[serde(default)]
    pub rights: BTreeMap<String, Right>,
    /// Placements that stay after their replica died. The outer key is the replica, and the inner key is the thing.
    #[serde(default)]
    pub settled: BTreeMap<String, BTreeMap<String, Placement>>,
}

/// A replica's share of a worker's capacity, granted by a quorum. The replica may reserve up to these amounts without
/// asking anybody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Right {
    /// The number of the first placement under this right. A replica can lose its right and get a new one. The new
    /// right starts at a higher number, so the old placements stay void.
    pub from: u64,
    /// The amount of each resource.
    pub amounts: Amounts,
}

/// A reservation of capacity on a worker for one thing, such as a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Placement {
    /// The number of the placement. Each replica numbers its own placements.
    pub n: u64,
    /// How much the thing uses of each resource.
    pub amounts: Amounts,
    /// True if the start of a VM has made the placement, which then ends with that run. Any other placement stays until
    /// somebody releases it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub for_run: bool,
}

impl Escrow {
    /// Reads the decided value. Without one, the worker has no capacity.
    pub fn of(decided: Option<&Json>) -> Result<Self, CapacityError> {
        decided.map_or(Ok(Self::default()), |json| Self::deserialize(json).map_err(|_| CapacityError::Unreadable))
    }

    /// The placements that the escrow itself holds, each with its replica and its thing.
    pub fn settled(&self) -> impl Iterator<Item = (&str, &str, &Placement)> {
        let of = |(replica, things)| {
            let things: &BTreeMap<String, Placement> = things;
            let replica: &String = replica;
            things.iter().map(move |(thing, placement)| (replica.as_str(), thing.as_str(), placement))
        };
        self.settled.iter().flat_map(of)
    }

    /// The sum of all rights and settled placements. No other replica can get these amounts.
    pub fn allotted(&self) -> Amounts {
        let rights = self.rights.values().map(|right| &right.amounts);
        rights.chain(self.settled().map(|(_, _, placement)| &placement.amounts)).sum()
    }

    /// The capacity that is not allotted.
    pub fn free(&self) -> Amounts {
        self.limits.minus(&self.allotted())
    }

    /// A copy with new limits. Fails if more than that is already allotted.
    pub fn set_limits(&self, limits: &Amounts) -> Result<Self, CapacityError> {
        check_amounts(limits)?;
        let allotted = self.allotted();
        match allotted.beyond(limits) {
            Some(resource) => Err(CapacityError::TooLow {
                resource: resource.to_owned(),
                limit: limits.get(resource),
                cause: format!("{} are allotted to nodes", allotted.get(resource)),
            }),
            None => Ok(Self { limits: limits.clone(), ..self.clone() }),
        }
    }

    /// Grants a replica the needed amount. If enough capacity is free, the replica gets at least a fair share, so that
    /// it does not have to ask again for each thing. `unspent` is the sum of the unused rights of other replicas. It
    /// appears only in the error message.
    pub fn grant(
        &self,
        to: &str,
        from: u64,
        needed: &Amounts,
        sharers: usize,
        unspent: &Amounts,
    ) -> Result<Self, CapacityError> {
        let free = self.free();
        if let Some((resource, _)) = needed.iter().find(|(resource, _)| !self.limits.has(resource)) {
            return Err(CapacityError::NoSuchResource(resource.to_owned()));
        }
        if let Some(resource) = needed.beyond(&free) {
            let needed = needed.get(resource);
            let free = free.get(resource);
            let others = unspent.get(resource);
            return Err(CapacityError::NoRoom { resource: resource.to_owned(), needed, free, others });
        }
        if self.rights.len() >= RIGHTS_MAX && !self.rights.contains_key(to) {
            return Err(CapacityError::TooMany { what: "replicas with a right", most: RIGHTS_MAX });
        }
        let held = self.rights.get(to).filter(|right| right.from == from).cloned();
        let held = held.map(|right| right.amounts).unwrap_or_default();
        let parts = 2 * sharers.max(1) as u64;
        let share = |(resource, needed): (&str, u64)| {
            let fair = self.limits.get(resource) / parts;
            (resource.to_owned(), needed.max(fair).min(free.get(resource)))
        };
        let more: Amounts = needed.iter().filter(|(_, needed)| *needed > 0).map(share).collect();
        let mut next = self.clone();
        next.rights.insert(to.to_owned(), Right { from, amounts: held.plus(&more) });
        Ok(next)
    }

    /// Reduces the right of a replica to `keep`. The replica must not use the rest any more.
    pub fn give_back(&self, of: &str, from: u64, keep: &Amounts) -> Self {
        let mut next = self.clone();
        if let Some(right) = next.rights.get_mut(of).filter(|right| right.from == from) {
            right.amounts = right.amounts.minus(&right.amounts.minus(keep));
            if right.amounts.is_nothing() {
                next.rights.remove(of);
            }
        }
        next
    }

    /// Takes back the right of a dead replica. The placements in `placed` are kept.
    pub fn settle(&self, gone: &str, placed: BTreeMap<String, Placement>) -> Result<Self, CapacityError> {
        let mut next = self.clone();
        let right = next.rights.remove(gone).ok_or_else(|| CapacityError::NoRight(gone.to_owned()))?;
        let within: Amounts = placed.values().map(|placement| &placement.amounts).sum();
        if !within.fits(&right.amounts) || placed.values().any(|placement| placement.n < right.from) {
            return Err(CapacityError::NoRight(gone.to_owned()));
        }
        if next.settled().count() + placed.len() > SETTLED_MAX {
            return Err(CapacityError::TooMany { what: "reservations of lost replicas", most: SETTLED_MAX });
        }
        if !placed.is_empty() {
            // If the replica also placed a thing under an earlier right, both placements count until they are released.
            let things = next.settled.entry(gone.to_owned()).or_default();
            for (thing, placement) in placed {
                let twice = things.get(&thing).map(|earlier| earlier.amounts.clone()).unwrap_or_default();
                let for_run = placement.for_run && things.get(&thing).is_none_or(|earlier| earlier.for_run);
                things.insert(thing, Placement { amounts: placement.amounts.plus(&twice), for_run, ..placement });
            }
        }
        Ok(next)
    }

    /// Releases a thing that a dead replica placed.
    pub fn forget(&self, gone: &str, thing: &str) -> Self {
        let mut next = self.clone();
        if let Some(things) = next.settled.get_mut(gone) {
            things.remove(thing);
            if things.is_empty() {
                next.settled.remove(gone);
            }
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::capacity::mb;

    fn thing(n: u64, amount: u64) -> Placement {
        Placement { n, amounts: mb(amount), for_run: false }
    }

    fn hundred() -> Escrow {
        Escrow::default().set_limits(&mb(100)).unwrap()
    }

    fn grant(escrow: &Escrow, to: &str, needed: u64) -> Result<Escrow, CapacityError> {
        escrow.grant(to, 1, &mb(needed), 2, &mb(7))
    }

    #[test]
    fn a_replica_gets_the_needed_amount_and_a_fair_share_if_there_is_room() {
        let first = grant(&hundred(), "a", 10).unwrap();
        assert_eq!(first.rights["a"].amounts, mb(25), "a quarter of the limit for each of two replicas");
        let second = grant(&first, "b", 60).unwrap();
        assert_eq!((second.rights["b"].amounts.clone(), second.free()), (mb(60), mb(15)));
        let third = grant(&second, "a", 5).unwrap();
        assert_eq!((third.rights["a"].amounts.clone(), third.free()), (mb(40), Amounts::default()));
        let none = grant(&third, "c", 1).unwrap_err();
        assert_eq!(none, CapacityError::NoRoom { resource: "memory_mb".into(), needed: 1, free: 0, others: 7 });
        let gpus = [("gpus", 1)].into_iter().collect();
        assert_eq!(third.grant("c", 1, &gpus, 2, &mb(0)), Err(CapacityError::NoSuchResource("gpus".into())));
    }

    #[test]
    fn a_new_right_is_independent_of_a_lost_right() {
        let first = grant(&hundred(), "a", 40).unwrap();
        let again = first.grant("a", 5, &mb(30), 2, &mb(0)).unwrap();
        assert_eq!(again.rights["a"], Right { from: 5, amounts: mb(30) });
        assert_eq!(again.give_back("a", 1, &mb(0)), again, "placement number 1 belongs to an earlier right");
    }

    #[test]
    fn limits_never_fall_below_what_is_allotted() {
        let granted = grant(&hundred(), "a", 40).unwrap();
        let low = granted.set_limits(&mb(39)).unwrap_err();
        let cause = "40 are allotted to nodes".into();
        assert_eq!(low, CapacityError::TooLow { resource: "memory_mb".into(), limit: 39, cause });
        assert_eq!(granted.set_limits(&mb(40)).unwrap().free(), mb(0).minus(&mb(0)));
    }

    #[test]
    fn giving_back_frees_capacity_and_never_increases_a_right() {
        let granted = grant(&hundred(), "a", 40).unwrap();
        assert_eq!(granted.give_back("a", 1, &mb(30)).rights["a"].amounts, mb(30));
        assert_eq!(granted.give_back("a", 1, &mb(90)).rights["a"].amounts, mb(40));
        assert!(granted.give_back("a", 1, &mb(0)).rights.is_empty());
    }

    #[test]
    fn settling_keeps_the_placements_of_a_dead_replica_and_frees_the_rest() {
        let granted = grant(&hundred(), "a", 40).unwrap();
        let gone = granted.settle("a", [("vms/7".to_owned(), thing(1, 30))].into()).unwrap();
        assert_eq!((gone.rights.len(), gone.free()), (0, mb(70)));
        assert_eq!(gone.settle("a", BTreeMap::new()), Err(CapacityError::NoRight("a".into())));
        let beyond = granted.settle("a", [("vms/7".to_owned(), thing(1, 41))].into());
        assert!(beyond.is_err(), "more than its right is never settled");
        assert_eq!(gone.forget("a", "vms/7").free(), mb(100));
        assert_eq!(gone.forget("a", "vms/8"), gone);
        let again = gone.grant("a", 2, &mb(5), 50, &mb(0)).unwrap();
        let twice = again.settle("a", [("vms/7".to_owned(), thing(2, 5))].into()).unwrap();
        assert_eq!(twice.free(), mb(65), "both stay");
    }

    #[test]
    fn an_escrow_round_trips_and_an_unknown_format_is_refused() {
        let granted = grant(&hundred(), "a", 40).unwrap();
        let settled = granted.settle("a", [("vms/7".to_owned(), thing(1, 30))].into()).unwrap();
        assert_eq!(Escrow::of(Some(&json!(settled))), Ok(settled));
        assert_eq!(Escrow::of(None), Ok(Escrow::default()));
        assert_eq!(Escrow::of(Some(&json!({ "limits": 5 }))), Err(CapacityError::Unreadable));
    }
}

//! Computes the used capacity of a worker from this node's copy of its document. Each reservation (*placement*) in the
//! document is either valid or void, depending on the share of the capacity (*right*) that a quorum has granted to the
//! replica that made it.
//!
//! A placement is valid if it fits into its replica's right, together with the replica's earlier valid placements. A
//! settled placement is also valid: a quorum recorded it after its replica died. All other placements are void. For
//! example, a replica that is cut off may continue to place things after its right was reclaimed. Or this node may not
//! have learned of the right yet.
//!
//! So the valid placements never use more than the rights plus the settled placements. Every decision of the quorum
//! keeps that total within the limits. It does not matter which placements this node has received.

use std::collections::{BTreeMap, BTreeSet};

pub use folkmoot_base::capacity::Placed;
use folkmoot_core::document::Edit;
use serde::Deserialize;
use serde_json::{Map, Value as Json};

use super::{Amounts, CapacityError, ESCROW, Escrow, FREED, PLACED, Placement, RECALLS};

/// A request to release a reservation (*placement*) that another replica has made. While that replica has a right on
/// the worker, only it may remove the placement, so the request waits in the field `freed` until the replica sees it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Freed {
    /// The replica that made the placement.
    pub replica: String,
    /// The number of the placement. A thing that is placed again gets a new number.
    pub n: u64,
    /// The name of what was placed, such as a VM.
    pub thing: String,
}

/// The capacity of a worker, as this node reads it from the worker's capacity document: the limits on its resources,
/// each replica's share of them, and the reservations for things such as VMs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The name of the worker.
    pub worker: String,
    /// How a quorum has divided the capacity of a worker among the replicas.
    pub escrow: Escrow,
    /// The placements that are marked as released.
    pub freed: BTreeSet<Freed>,
    /// True if this node reaches no quorum, so the limits and rights may be outdated.
    pub stale: bool,
    /// Changes when a replica needs the unused rights of the others.
    pub(super) recalls: u64,
    /// The placements from the field `placed`. The key is the replica and the thing.
    cells: BTreeMap<(String, String), Placement>,
}

/// The plan for releasing capacity that other replicas have reserved for a thing, such as a VM: the edits to write, and
/// the reservations that only a quorum can remove.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReleasePlan {
    /// Edits that ask the replica to drop the thing, or that remove a void placement.
    pub edits: Vec<Edit>,
    /// Dead replicas that had placed the thing. A quorum must remove their placements.
    pub settled: Vec<String>,
    /// True if the capacity becomes free only after another replica has learned of the release.
    pub needs_other_replica: bool,
}

impl Freed {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(4, '/');
        let replica = format!("{}/{}", parts.next()?, parts.next()?);
        Some(Self { replica, n: parts.next()?.parse().ok()?, thing: parts.next()?.to_owned() })
    }

    fn element(&self) -> Json {
        format!("{}/{}/{}", self.replica, self.n, self.thing).into()
    }

    fn add_edit(&self) -> Edit {
        Edit::Add { field: FREED.into(), value: self.element() }
    }

    pub(super) fn remove_edit(&self) -> Edit {
        Edit::Remove { field: FREED.into(), value: self.element() }
    }
}

impl Capacity {
    /// Reads the fields of a capacity document.
    pub fn of(worker: &str, fields: &Map<String, Json>, stale: bool) -> Result<Self, CapacityError> {
        let cell = |(key, value): (&String, &Json)| {
            let (replica, thing) = split_key(key)?;
            Some(((replica.to_owned(), thing.to_owned()), Placement::deserialize(value).ok()?))
        };
        let freed = fields.get(FREED).and_then(Json::as_array);
        Ok(Self {
            worker: worker.to_owned(),
            escrow: Escrow::of(fields.get(ESCROW))?,
            freed: freed.into_iter().flatten().filter_map(Json::as_str).filter_map(Freed::parse).collect(),
            stale,
            recalls: fields.get(RECALLS).and_then(Json::as_u64).unwrap_or_default(),
            cells: fields.get(PLACED).and_then(Json::as_object).into_iter().flatten().filter_map(cell).collect(),
        })
    }

    /// Returns the valid placements and the void placements. The valid ones are sorted by thing.
    pub fn placements(&self) -> (Vec<Placed>, Vec<Placed>) {
        let settled = self.escrow.settled().map(|(replica, thing, placement)| placed(replica, thing, placement, true));
        let mut counts: Vec<Placed> = settled.collect();
        let mut void = Vec::new();
        for (replica, cells) in self.by_replica() {
            let right = self.escrow.rights.get(replica);
            let mut left = right.map(|right| right.amounts.clone()).unwrap_or_default();
            for (thing, placement) in cells {
                let under = right.is_some_and(|right| placement.n >= right.from);
                if under && placement.amounts.fits(&left) {
                    left = left.minus(&placement.amounts);
                    counts.push(placed(replica, thing, placement, false));
                } else if !self.is_settled(replica, thing, placement.n) {
                    void.push(placed(replica, thing, placement, false));
                }
            }
        }
        counts.sort_by(|a, b| (&a.thing, &a.by).cmp(&(&b.thing, &b.by)));
        (counts, void)
    }

    /// The placements of each replica, in the order in which they were made.
    fn by_replica(&self) -> BTreeMap<&str, Vec<(&str, &Placement)>> {
        let mut all: BTreeMap<&str, Vec<(&str, &Placement)>> = BTreeMap::new();
        for ((replica, thing), placement) in &self.cells {
            all.entry(replica).or_default().push((thing, placement));
        }
        all.values_mut().for_each(|cells| cells.sort_by_key(|(_, placement)| placement.n));
        all
    }

    fn is_settled(&self, replica: &str, thing: &str, n: u64) -> bool {
        let settled = self.escrow.settled.get(replica).and_then(|things| things.get(thing));
        settled.is_some_and(|settled| settled.n >= n)
    }

    /// True if the request is about a settled placement. A request for an earlier placement of the same thing is not.
    fn names_settled(&self, freed: &Freed) -> bool {
        let settled = self.escrow.settled.get(&freed.replica).and_then(|things| things.get(&freed.thing));
        settled.is_some_and(|settled| settled.n == freed.n)
    }

    /// The sum of the placements.
    pub fn used(&self) -> Amounts {
        self.placements().0.iter().map(|placed| &placed.amounts).sum()
    }

    /// The unused rights of other replicas, as far as this node knows.
    pub fn unspent_by_others(&self, me: &str) -> Amounts {
        self.unspent_by(|replica| replica != me)
    }

    /// The unused rights of the selected replicas.
    pub(super) fn unspent_by(&self, is_meant: impl Fn(&str) -> bool) -> Amounts {
        let (counts, _) = self.placements();
        let rights: Amounts =
            self.escrow.rights.iter().filter(|(by, _)| is_meant(by)).map(|(_, right)| &right.amounts).sum();
        let spent = counts.iter().filter(|placed| !placed.settled && is_meant(&placed.by));
        rights.minus(&spent.map(|placed| &placed.amounts).sum())
    }

    /// Selects which placements of a dead replica are kept. A placement is kept if it is valid on this node and was not
    /// released.
    pub fn left_by(&self, gone: &str) -> BTreeMap<String, Placement> {
        let (counts, _) = self.placements();
        let left = counts.into_iter().filter(|placed| placed.by == gone && !placed.settled);
        let stays = |placed: &Placed| {
            let freed = Freed { replica: gone.to_owned(), n: placed.n, thing: placed.thing.clone() };
            !self.freed.contains(&freed)
        };
        let left = left.filter(stays);
        left.map(|Placed { thing, n, amounts, for_run, .. }| (thing, Placement { n, amounts, for_run })).collect()
    }

    /// The number of a placement.
    pub fn n_of(&self, replica: &str, thing: &str) -> Option<u64> {
        Some(self.cells.get(&(replica.to_owned(), thing.to_owned()))?.n)
    }

    /// True if somebody asked the replica to drop this placement.
    pub fn is_asked_to_drop(&self, placed: &Placed) -> bool {
        let replica = placed.by.clone();
        let thing = placed.thing.clone();
        self.freed.contains(&Freed { replica, n: placed.n, thing })
    }

    /// True if a replica other than `me` has placed the thing.
    pub fn is_placed_by_others(&self, thing: &str, me: &str) -> bool {
        self.cells.keys().any(|(by, of)| of == thing && by != me)
            || self.escrow.settled().any(|(_, settled, _)| settled == thing)
    }

    /// Plans the release of a thing, except for placements of the replica `me`. `sure` is true if a quorum has just
    /// reported the rights. If `sure` is false, a replica may have a right that this node does not know. So every
    /// replica that placed the thing is asked to drop it.
    pub fn release(&self, thing: &str, me: &str, sure: bool) -> ReleasePlan {
        let mut release = ReleasePlan::default();
        let cells = self.cells.iter().filter(|((by, of), _)| of == thing && by != me);
        let cells = cells.map(|((by, _), placement)| (by.as_str(), placement.n));
        let settled = self.escrow.settled().filter(|(_, of, _)| *of == thing);
        let settled: Vec<(&str, u64)> = settled.map(|(by, _, placement)| (by, placement.n)).collect();
        for (by, n) in cells.chain(settled.iter().copied().filter(|_| !sure)) {
            let freed = Freed { replica: by.to_owned(), n, thing: thing.to_owned() };
            if sure && !self.escrow.rights.contains_key(by) {
                // The placement is void or settled. Settled placements are collected below.
                release.edits.push(drop_cell(by, thing));
                continue;
            }
            release.needs_other_replica = true;
            let ask = freed.add_edit();
            if !self.freed.contains(&freed) && !release.edits.contains(&ask) {
                release.edits.push(ask);
            }
        }
        release.settled = settled.into_iter().map(|(by, _)| by.to_owned()).collect();
        release
    }

    /// Returns the placements that a quorum kept although they were released. This happens if the node that reclaimed
    /// the right did not know of the release.
    pub fn settled_though_freed(&self) -> Vec<(String, String)> {
        let is = |freed: &&Freed| self.names_settled(freed);
        self.freed.iter().filter(is).map(|freed| (freed.replica.clone(), freed.thing.clone())).collect()
    }

    /// A request to drop a placement is obsolete if the replica no longer has a right. Returns the edits that remove
    /// these requests and their placements. Call this only with rights that a quorum just reported.
    pub fn obsolete_drop_requests(&self) -> Vec<Edit> {
        let is_idle = |freed: &&Freed| !self.escrow.rights.contains_key(&freed.replica) && !self.names_settled(freed);
        self.freed.iter().filter(is_idle).flat_map(|freed| self.fulfil(freed)).collect()
    }

    /// The edits with which a dead replica would have dropped the placements that were released.
    pub(super) fn drops_owed_by(&self, gone: &str) -> Vec<Edit> {
        let is_owed = |freed: &&Freed| freed.replica == gone && !self.names_settled(freed);
        self.freed.iter().filter(is_owed).flat_map(|freed| self.fulfil(freed)).collect()
    }

    /// The edits that remove a request to drop a placement, together with that placement.
    fn fulfil(&self, freed: &Freed) -> impl Iterator<Item = Edit> {
        let is_it = self.n_of(&freed.replica, &freed.thing) == Some(freed.n);
        is_it.then(|| drop_cell(&freed.replica, &freed.thing)).into_iter().chain([freed.remove_edit()])
    }
}

impl Capacity {
    /// Returns the edits that are still valid after the quorum was asked. In the meantime, a replica may have got a new
    /// right and placed the thing again. An edit that would remove this new placement is left out. `now` is the current
    /// state.
    pub fn still_valid(&self, edits: Vec<Edit>, now: &Self) -> Vec<Edit> {
        let is_same = |edit: &Edit| match edit {
            Edit::UnsetKey { key, .. } => {
                split_key(key).is_some_and(|(replica, thing)| self.n_of(replica, thing) == now.n_of(replica, thing))
            }
            _ => true,
        };
        edits.into_iter().filter(is_same).collect()
    }
}

pub(super) fn drop_cell(by: &str, thing: &str) -> Edit {
    Edit::UnsetKey { field: PLACED.into(), key: format!("{by}/{thing}") }
}

/// The name of a replica contains one slash. The name of a thing may contain any number of slashes.
fn split_key(key: &str) -> Option<(&str, &str)> {
    let (slash, _) = key.match_indices('/').nth(1)?;
    Some((&key[..slash], &key[slash + 1..]))
}

pub(super) fn placed(replica: &str, thing: &str, placement: &Placement, settled: bool) -> Placed {
    Placed {
        thing: thing.to_owned(),
        amounts: placement.amounts.clone(),
        by: replica.to_owned(),
        n: placement.n,
        for_run: placement.for_run,
        settled,
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::document::builtin;
    use serde_json::json;

    use super::*;
    use crate::capacity::{COLLECTION, Right, mb};

    fn cell(n: u64, amount: u64) -> Json {
        json!({ "n": n, "amounts": { "memory_mb": amount } })
    }

    fn escrow(rights: &[(&str, u64, u64)]) -> Escrow {
        let right =
            |(by, from, amount): &(&str, u64, u64)| ((*by).to_owned(), Right { from: *from, amounts: mb(*amount) });
        Escrow { limits: mb(100), rights: rights.iter().map(right).collect(), ..Escrow::default() }
    }

    fn read(escrow: &Escrow, placed: &Json, freed: &[&str]) -> Capacity {
        let fields = json!({ "escrow": escrow, "placed": placed, "freed": freed });
        Capacity::of("ash", fields.as_object().unwrap(), false).unwrap()
    }

    fn things(placed: &[Placed]) -> Vec<&str> {
        placed.iter().map(|placed| placed.thing.as_str()).collect()
    }

    #[test]
    fn every_field_is_declared() {
        let schema = builtin(COLLECTION).unwrap();
        assert!([ESCROW, PLACED, FREED].iter().all(|name| schema.field(name).is_some()));
    }

    #[test]
    fn placements_count_in_order_until_the_right_is_used_up() {
        let cells = json!({ "n/a/vms/2": cell(1, 30), "n/a/vms/1": cell(2, 20), "n/a/vms/0": cell(3, 10), "n/b/x": cell(1, 1) });
        let (counts, void) = read(&escrow(&[("n/a", 1, 45)]), &cells, &[]).placements();
        assert_eq!((things(&counts), things(&void)), (vec!["vms/0", "vms/2"], vec!["vms/1", "x"]));
        let (counts, _) = read(&escrow(&[("n/a", 3, 45)]), &cells, &[]).placements();
        assert_eq!(things(&counts), ["vms/0"], "the others belong to an earlier right");
    }

    #[test]
    fn placements_before_a_reclaim_are_settled_and_later_placements_are_void() {
        let cells = json!({ "n/a/x": cell(1, 30), "n/a/y": cell(2, 20), "n/a/z": cell(3, 20) });
        let before = read(&escrow(&[("n/a", 1, 60)]), &cells, &["n/a/2/y"]);
        let left = before.left_by("n/a");
        assert_eq!(left.keys().collect::<Vec<_>>(), ["x"], "y was released, and z is beyond the right");
        let after = read(&before.escrow.settle("n/a", left).unwrap(), &cells, &["n/a/2/y"]);
        let (counts, void) = after.placements();
        assert_eq!((things(&counts), things(&void)), (vec!["x"], vec!["y", "z"]));
        assert_eq!((after.used(), counts[0].settled), (mb(30), true));
        assert_eq!(after.obsolete_drop_requests().len(), 2, "the request to drop `y`, and the placement of `y`");
    }

    #[test]
    fn a_release_reaches_every_replica_that_placed_the_thing() {
        let rights = escrow(&[("n/a", 1, 30), ("n/b", 1, 30), ("n/c", 1, 30)]);
        let cells = json!({ "n/a/x": cell(1, 30), "n/b/x": cell(1, 30), "n/c/x": cell(7, 1), "n/d/x": cell(1, 1) });
        let gone = read(&rights, &cells, &[]).left_by("n/b");
        let capacity = read(&rights.settle("n/b", gone).unwrap(), &cells, &["n/a/1/x"]);
        let release = capacity.release("x", "n/a", true);
        let drop = |key: &str| Edit::UnsetKey { field: PLACED.into(), key: key.into() };
        let asked = Edit::Add { field: FREED.into(), value: "n/c/7/x".into() };
        assert_eq!(release.edits, [drop("n/b/x"), asked, drop("n/d/x")]);
        assert_eq!(release.settled, ["n/b"]);
        assert_eq!(capacity.release("x", "n/a", false).edits.len(), 3, "it only asks the other replicas");
        assert_eq!(capacity.release("y", "n/a", true), ReleasePlan::default());
        let late = read(&capacity.escrow, &cells, &["n/b/1/x"]);
        assert_eq!(late.settled_though_freed(), [("n/b".to_owned(), "x".to_owned())]);
    }

    #[test]
    fn an_old_request_to_drop_does_not_release_a_later_placement() {
        let rights = escrow(&[("n/a", 1, 30)]);
        let cells = json!({ "n/a/x": cell(8, 30) });
        let left = read(&rights, &cells, &["n/a/3/x"]).left_by("n/a");
        let capacity = read(&rights.settle("n/a", left).unwrap(), &cells, &["n/a/3/x"]);
        assert_eq!((capacity.used(), capacity.settled_though_freed()), (mb(30), vec![]));
        assert_eq!(capacity.obsolete_drop_requests().len(), 1, "only the request goes");
    }

    #[test]
    fn a_thing_that_was_placed_again_meanwhile_is_not_removed_as_void() {
        let rights = escrow(&[("n/a", 1, 30)]);
        let then = read(&rights, &json!({ "n/b/x": cell(1, 10), "n/c/x": cell(1, 10) }), &[]);
        let release = then.release("x", "n/a", true);
        let now = read(&rights, &json!({ "n/b/x": cell(7, 10), "n/c/x": cell(1, 10) }), &[]);
        assert_eq!(then.still_valid(release.edits, &now), [drop_cell("n/c", "x")], "n/b got a new right");
    }

    #[test]
    fn a_node_computes_the_unused_rights_of_other_replicas() {
        let rights = escrow(&[("n/a", 1, 30), ("n/b", 1, 30)]);
        let capacity = read(&rights, &json!({ "n/b/x": cell(1, 10) }), &[]);
        assert_eq!((capacity.unspent_by_others("n/a"), capacity.unspent_by_others("n/b")), (mb(20), mb(30)));
    }
}

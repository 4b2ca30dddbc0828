//! One replica's local bookkeeping of the capacity of one worker. An *account* has the replica's *right*, which is the
//! share of the capacity that a quorum has granted to it, and its *placements*, which are the reservations that it has
//! made within that share.
//!
//! Only this replica changes the account, and a replica ends with its process. So an account is not stored on the disk,
//! and starts empty.
//!
//! The account never claims more than the quorum granted. The right grows only after the quorum has granted the
//! increase. But the right shrinks before the quorum is asked to reduce it.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::document::Edit;
use serde_json::json;

use super::{
    Amounts, Capacity, CapacityError, Escrow, Freed, PLACED, PLACED_MAX, Placement, check_amounts, check_thing,
};

/// One replica's local record of its share (*right*) of a worker's capacity, and of the reservations (*placements*)
/// that it has made within that share. It tells whether a new reservation fits without asking the quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EscrowAccount {
    pub(super) replica: String,
    pub(super) right: Amounts,
    /// The right before this replica asked to reduce it. It is `Some` while the outcome of that request is unknown.
    lowered: Option<Amounts>,
    /// The number of the first placement under the current right.
    pub(super) from: u64,
    /// The number of the next placement.
    next: u64,
    /// The version of the last decision that this replica knows.
    version: u64,
    pub(super) placed: BTreeMap<String, Placement>,
    /// False only if the simulator planted the bug that ignores the right.
    enforced: bool,
}

impl EscrowAccount {
    /// `enforced` is false only if the simulator planted the bug that ignores the right.
    pub fn new(replica: String, enforced: bool) -> Self {
        Self {
            replica,
            right: Amounts::default(),
            lowered: None,
            from: 1,
            next: 1,
            version: 0,
            placed: BTreeMap::new(),
            enforced,
        }
    }

    /// The sum of the placements.
    pub fn used(&self) -> Amounts {
        self.placed.values().map(|placement| &placement.amounts).sum()
    }

    /// The amount that this replica can still place without asking the quorum.
    pub fn unspent(&self) -> Amounts {
        self.right.minus(&self.used())
    }

    /// True if the right is more than twice the amount in use.
    pub fn is_idle(&self) -> bool {
        let used = self.used();
        self.right.iter().any(|(resource, amount)| amount > used.get(resource).saturating_mul(2))
    }

    /// Returns how much the right must grow before the thing can be placed. The result is empty if the thing fits.
    pub fn shortfall(&self, thing: &str, amounts: &Amounts) -> Result<Amounts, CapacityError> {
        check_thing(thing)?;
        check_amounts(amounts)?;
        if amounts.is_nothing() {
            return Err(CapacityError::Nothing);
        }
        let before = self.placed.get(thing);
        if before.is_none() && self.placed.len() >= PLACED_MAX {
            return Err(CapacityError::TooMany { what: "reservations of one replica", most: PLACED_MAX });
        }
        let freed = before.map(|placement| placement.amounts.clone()).unwrap_or_default();
        Ok(if self.enforced { amounts.minus(&self.unspent().plus(&freed)) } else { Amounts::default() })
    }

    /// The next placement of a thing. The start of a VM does not take over what somebody has reserved by hand.
    pub fn next_placement(&self, thing: &str, amounts: &Amounts, for_run: bool) -> Placement {
        let for_run = for_run && self.placed.get(thing).is_none_or(|earlier| earlier.for_run);
        Placement { n: self.next, amounts: amounts.clone(), for_run }
    }

    /// Returns the edits that place a thing. The thing must fit into the right. Call [`EscrowAccount::record_placed`]
    /// after the write.
    pub fn place(&self, thing: &str, placement: &Placement) -> Vec<Edit> {
        vec![Edit::SetKey { field: PLACED.into(), key: format!("{}/{thing}", self.replica), value: json!(placement) }]
    }

    /// Records the result of [`EscrowAccount::next_placement`].
    pub fn record_placed(&mut self, thing: &str, placement: Placement) {
        self.next = placement.n + 1;
        self.placed.insert(thing.to_owned(), placement);
    }

    /// Returns the edits that release a thing, if this replica placed it. Call [`EscrowAccount::record_released`] after
    /// the write.
    pub fn release(&self, thing: &str, freed: &BTreeSet<Freed>) -> Option<Vec<Edit>> {
        self.placed.contains_key(thing).then(|| {
            let mut edits = vec![Edit::UnsetKey { field: PLACED.into(), key: format!("{}/{thing}", self.replica) }];
            let asked = freed.iter().filter(|freed| freed.replica == self.replica && freed.thing == thing);
            edits.extend(asked.map(Freed::remove_edit));
            edits
        })
    }

    /// Forgets a placement, which frees its amounts.
    pub fn record_released(&mut self, thing: &str) {
        self.placed.remove(thing);
    }

    /// Returns the things that this replica must still drop at the request of other replicas.
    pub fn to_drop<'f>(&'f self, freed: &'f BTreeSet<Freed>) -> impl Iterator<Item = &'f str> {
        let has = |freed: &&Freed| {
            freed.replica == self.replica && self.placed.get(&freed.thing).is_some_and(|placed| placed.n == freed.n)
        };
        freed.iter().filter(has).map(|freed| freed.thing.as_str())
    }

    /// Forgets placements that are no longer in the document. Other replicas remove a placement if they consider it
    /// void.
    pub fn forget_missing(&mut self, read: &Capacity) {
        let replica = &self.replica;
        self.placed.retain(|thing, placement| read.n_of(replica, thing) == Some(placement.n));
    }

    /// Applies an answer of the quorum. This replica sends one request at a time. Answers older than the last known
    /// decision are ignored.
    pub fn on_quorum_reply(&mut self, version: u64, escrow: &Escrow) {
        if version < self.version {
            return;
        }
        self.version = version;
        self.lowered = None;
        match escrow.rights.get(&self.replica).filter(|right| right.from == self.from) {
            Some(right) => self.right = right.amounts.clone(),
            None => self.lose_right(),
        }
    }

    /// Applies a decision that was read from the document. Such a decision may be outdated. So it can end the right of
    /// this replica, but cannot increase the right.
    pub fn on_replicated_decision(&mut self, version: u64, escrow: &Escrow) {
        let has_some = !self.right.is_nothing() || self.lowered.is_some();
        if version > self.version && has_some && !escrow.rights.contains_key(&self.replica) {
            self.version = version;
            self.lose_right();
        }
    }

    /// Removes the right and all placements from this account. Placements that the quorum has recorded stay valid.
    fn lose_right(&mut self) {
        self.right = Amounts::default();
        self.lowered = None;
        self.from = self.next;
        self.placed.clear();
    }

    /// Reduces the right to the amount in use, before the quorum is asked to do the same. Returns the difference.
    pub fn lower_right(&mut self) -> Amounts {
        let used = self.used();
        let had = std::mem::replace(&mut self.right, used);
        let less = had.minus(&self.right);
        self.lowered = Some(had);
        less
    }

    /// Undoes [`EscrowAccount::lower_right`]. Call it only if the quorum certainly did not reduce the right. A right
    /// that was lost in the meantime is not restored.
    pub fn restore_right(&mut self) {
        if let Some(had) = self.lowered.take() {
            self.right = had;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::capacity::mb;

    fn granted(account: &EscrowAccount, escrow: &Escrow, needed: u64) -> Escrow {
        escrow.grant(&account.replica, account.from, &mb(needed), 50, &mb(0)).unwrap()
    }

    /// An account with a right to 40 of 100.
    fn account() -> (EscrowAccount, Escrow) {
        let escrow = Escrow::default().set_limits(&mb(100)).unwrap();
        let mut account = EscrowAccount::new("a/1".into(), true);
        let escrow = granted(&account, &escrow, 40);
        account.on_quorum_reply(1, &escrow);
        (account, escrow)
    }

    /// Places a thing if it fits, and returns the missing amount.
    fn place(account: &mut EscrowAccount, thing: &str, amount: u64) -> Amounts {
        let lacks = account.shortfall(thing, &mb(amount)).unwrap();
        if lacks.is_nothing() {
            account.record_placed(thing, account.next_placement(thing, &mb(amount), false));
        }
        lacks
    }

    #[test]
    fn a_placement_must_fit_into_the_right() {
        let mut fresh = EscrowAccount::new("a/1".into(), true);
        assert_eq!(place(&mut fresh, "x", 1), mb(1), "a new process has no right");
        let (mut account, _) = account();
        assert_eq!(place(&mut account, "x", 30), Amounts::default());
        assert_eq!(place(&mut account, "x", 30), Amounts::default(), "the new placement replaces the old one");
        assert_eq!(place(&mut account, "y", 15), mb(5));
        assert_eq!(place(&mut account, "x", 10), Amounts::default(), "`x` becomes smaller");
        assert_eq!(place(&mut account, "y", 30), Amounts::default());
        assert_eq!(account.unspent(), Amounts::default());
        account.record_released("x");
        assert_eq!(account.unspent(), mb(10));
        assert_eq!(account.shortfall("z", &mb(0)), Err(CapacityError::Nothing));
    }

    #[test]
    fn losing_a_right_removes_its_placements_from_the_account() {
        let (mut account, escrow) = account();
        place(&mut account, "x", 30);
        let gone = escrow.settle("a/1", BTreeMap::new()).unwrap();
        account.on_replicated_decision(1, &gone);
        assert_eq!(account.unspent(), mb(10), "a known version changes nothing");
        account.on_replicated_decision(2, &gone);
        assert_eq!((account.unspent(), account.placed.len(), account.from), (Amounts::default(), 0, 2));
        let again = granted(&account, &gone, 20);
        account.on_replicated_decision(3, &again);
        assert_eq!(account.right, Amounts::default(), "a decision from the document never increases the right");
        account.on_quorum_reply(3, &again);
        assert_eq!((&account.right, again.rights["a/1"].from), (&mb(20), 2));
    }

    #[test]
    fn a_right_shrinks_before_the_request_and_grows_only_after_the_decision() {
        let (mut account, escrow) = account();
        place(&mut account, "x", 30);
        assert_eq!((account.lower_right(), account.right.clone()), (mb(10), mb(30)));
        // The outcome is unknown until a later answer.
        account.on_quorum_reply(2, &escrow);
        assert_eq!(account.right, mb(40));
        account.lower_right();
        account.on_quorum_reply(3, &escrow.give_back("a/1", 1, &account.right));
        assert_eq!(account.right, mb(30));
        account.on_quorum_reply(2, &escrow);
        assert_eq!(account.right, mb(30), "an older answer is ignored");
        account.lower_right();
        account.restore_right();
        assert_eq!(account.right, mb(30));
        account.lower_right();
        account.on_replicated_decision(4, &Escrow::default());
        account.restore_right();
        assert_eq!(account.right, Amounts::default(), "the right was reclaimed meanwhile");
    }

    #[test]
    fn a_thing_released_by_another_node_is_dropped_unless_it_was_placed_again() {
        let (mut account, _) = account();
        place(&mut account, "x", 30);
        let freed: BTreeSet<Freed> = [Freed { replica: "a/1".into(), n: 1, thing: "x".into() }].into();
        assert_eq!(account.to_drop(&freed).collect::<Vec<_>>(), ["x"]);
        assert_eq!(account.release("x", &freed).map(|edits| edits.len()), Some(2), "also removes the request");
        place(&mut account, "x", 20);
        assert_eq!(account.to_drop(&freed).count(), 0);
        assert_eq!(account.release("y", &freed), None);
    }

    #[test]
    fn the_account_forgets_placements_that_others_removed() {
        let (mut account, escrow) = account();
        place(&mut account, "x", 10);
        place(&mut account, "y", 20);
        let placed = json!({ "a/1/x": { "n": 1, "amounts": { "memory_mb": 10 } } });
        let fields = json!({ "escrow": escrow, "placed": placed });
        account.forget_missing(&Capacity::of("ash", fields.as_object().unwrap(), false).unwrap());
        assert_eq!(account.placed.keys().collect::<Vec<_>>(), ["x"]);
    }

    #[test]
    fn an_account_is_idle_if_it_uses_less_than_half_of_its_right() {
        let (mut account, _) = account();
        place(&mut account, "x", 19);
        assert!(account.is_idle());
        place(&mut account, "x", 20);
        assert!(!account.is_idle());
    }
}

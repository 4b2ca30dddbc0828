use super::*;
use crate::crdt::live::entry;

fn check(kind: FieldKind, overflow: Overflow, others: i128, by: i128) -> Result<Option<i128>, CountError> {
    let counter = Counter { kind, overflow };
    let value = share(others).encode();
    let me = entry(1, 1, 1, b"").replica;
    let theirs = entry(2, 1, 1, &value);
    let state = CellState { live: [theirs].into_iter().collect(), ..CellState::default() };
    Ok(match counter.apply_overflow_policy(&state, ShareOrigin::new(me, 1), 0, by)? {
        IncrementPlan::Nothing => None,
        IncrementPlan::Share(change) => {
            assert!(change.supersedes.is_empty(), "a share of another replica was superseded");
            Some(counter.bounded(others + net(&change.value.unwrap())))
        }
        IncrementPlan::Restart(change) => Some(counter.bounded(net(&change.value.unwrap()))),
    })
}

const MAX: i128 = i64::MAX as i128;
use FieldKind::{GCounter, PnCounter};

#[test]
fn an_increment_past_the_bound_follows_the_policy() {
    assert_eq!(check(PnCounter, Overflow::Saturate, MAX - 1, 5), Ok(Some(MAX)));
    assert_eq!(check(PnCounter, Overflow::Saturate, MAX, 5), Ok(None));
    assert_eq!(check(PnCounter, Overflow::Reset, MAX - 1, 5), Ok(Some(0)));
    assert_eq!(check(PnCounter, Overflow::Error, MAX - 1, 5), Err(CountError::Overflow(MAX + 4)));
    assert_eq!(check(PnCounter, Overflow::Error, MAX - 5, 5), Ok(Some(MAX)));
    assert_eq!(check(GCounter, Overflow::Saturate, 3, -1), Err(CountError::Shrinks(-1)));
}

#[test]
fn a_sum_past_the_bound_reads_within_bounds_and_can_be_decremented() {
    for (policy, shown) in [(Overflow::Saturate, MAX), (Overflow::Error, MAX), (Overflow::Reset, 0)] {
        assert_eq!(Counter { kind: PnCounter, overflow: policy }.bounded(MAX + 10), shown);
    }
    assert_eq!(check(PnCounter, Overflow::Saturate, MAX + 10, 5), Ok(None));
    assert_eq!(check(PnCounter, Overflow::Saturate, MAX + 10, -20), Ok(Some(MAX - 10)));
    assert_eq!(check(PnCounter, Overflow::Error, MAX + 10, -20), Ok(Some(MAX - 10)));
    assert_eq!(check(PnCounter, Overflow::Error, MAX + 10, 1), Err(CountError::Overflow(MAX + 11)));
    assert_eq!(check(PnCounter, Overflow::Reset, MAX + 10, 7), Ok(Some(7)));
    assert_eq!(check(PnCounter, Overflow::Reset, MAX + 10, -20), Ok(Some(-20)));
}

#[test]
fn a_share_stores_only_the_difference_if_it_would_overflow() {
    let value = Value::Count { up: u64::MAX, down: u64::MAX - 3 }.encode();
    let mine = entry(1, 4, 1, &value);
    let state = CellState { live: [mine].into_iter().collect(), ..CellState::default() };
    let change = own_share(&state, ShareOrigin::new(mine.replica, 5), 5);
    assert_eq!(net(&change.value.unwrap()), 8);
    assert_eq!(change.supersedes, [mine.dot]);
}

/// A share of the node 1, in its start number `start`.
fn copy(start: u8, seq: u64, net: i128) -> Share {
    let value = share(net).encode();
    let mut entry = entry(1, seq, 1, &value);
    entry.replica.incarnation.0[0] = start;
    Share::of(FieldKind::PnCounter, &entry)
}

#[test]
fn a_share_that_an_earlier_version_has_taken_over_does_not_count_as_growth() {
    let reset = CounterAssignment { value: 0, seen: vec![copy(1, 1, 100), copy(2, 1, 5)] };
    assert_eq!(reset.count(&[copy(1, 1, 100), copy(2, 2, 7)], &[]), 2);
    assert_eq!(reset.count(&[copy(2, 2, 107)], &[]), 2);
    // Here the first share is gone because it was removed.
    assert_eq!(reset.count(&[copy(2, 2, 7)], &reset.seen), 2);
}

/// Like [`copy`], for a share that began at the seq `began`.
fn begun(start: u8, began: u64, net: i128, has_inherited: bool) -> Share {
    let mut entry = entry(1, began + 1, 1, b"");
    entry.replica.incarnation.0[0] = start;
    let value = ShareOrigin { has_inherited, ..ShareOrigin::new(entry.replica, began) }.share(net).encode();
    Share::of(FieldKind::PnCounter, &LiveEntry { value: &value, ..entry })
}

#[test]
fn without_the_copies_of_a_removal_an_assignment_subtracts_no_share_that_began_again() {
    let reset = CounterAssignment { value: 0, seen: vec![copy(1, 5, 100)] };
    for added in [1, 100, 150, -7] {
        assert_eq!(reset.count(&[begun(1, 5, 100 + added, false)], &[]), added, "the share that the reset saw");
        assert_eq!(reset.count(&[begun(1, 6, added, false)], &[]), added, "a later share of the same start");
        assert_eq!(reset.count(&[begun(2, 1, added, false)], &[]), added, "the share of a later start");
        assert_eq!(reset.count(&[begun(2, 1, 100 + added.abs(), true)], &[]), added.abs(), "the share of its heir");
    }
    assert_eq!(reset.count(&[begun(3, 1, 4, true)], &[]), 4, "the heir of a later share");
}

#[test]
fn an_empty_copy_shows_that_a_share_began_again_in_the_transaction_that_removed_it() {
    let again = [begun(1, 6, 7, false)];
    let removed = Share { version: 2 * 6, ..copy(1, 6, 100) };
    let empty = Share { net: 0, ..removed };
    assert!(again[0].continues(&removed), "the origin cannot tell the two shares apart");
    assert_eq!(CounterAssignment::default().count(&again, &[removed, empty]), 7);
    assert!(are_needless(&[removed, empty], &again, &[]) && !are_needless(&[removed], &again, &[]));
}

#[test]
fn a_share_of_an_earlier_version_has_no_origin() {
    let replica = entry(1, 1, 1, b"").replica;
    for (up, down) in [(0, 0), (9, 4), (1 << 62, 1 << 62), (u64::MAX, (1 << 62) + 5)] {
        assert_eq!(ShareOrigin::of(replica, &Value::Count { up, down }.encode()), None);
    }
}

#[test]
fn copies_are_needed_while_a_share_or_an_assignment_builds_on_them() {
    let removed = [copy(1, 1, 100)];
    let assigned = |seen| [CounterAssignment { value: 0, seen: vec![seen] }];
    assert!(are_needless(&removed, &[], &[]));
    assert!(!are_needless(&removed, &[copy(1, 2, 104)], &[]));
    assert!(!are_needless(&removed, &[], &assigned(removed[0])));
    assert!(are_needless(&removed, &[copy(1, 2, 104)], &assigned(copy(1, 2, 104))));
}

#[test]
fn readers_of_a_register_see_the_assigned_value() {
    let assignment = CounterAssignment { value: 7, seen: vec![copy(1, 1, 100)] };
    let bytes = assignment.encode().unwrap();
    assert_eq!(Value::decode(&bytes), Ok(Value::Int(7)));
    assert_eq!(CounterAssignment::decode(&bytes), Some(assignment));
}

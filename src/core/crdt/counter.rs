//! Counters: `gcounter` and `pncounter`. One cell holds the whole counter. In this cell, each replica has its own
//! entry, called its *share*. A replica increments only its own share, so concurrent increments never touch the same
//! entry. The count is the sum of the shares. Concurrent increments can push this sum past the bound of the counter.
//! [`assignment`](super::assignment) explains how a counter is set and removed.
//!
//! | policy | an increment past the bound | a sum past the bound |
//! |---|---|---|
//! | `saturate` | stops at the bound | reads as the bound |
//! | `reset` | starts the count again at 0 | reads as 0; the next increment starts from 0 |
//! | `error` | is refused | reads as the bound; increments away from the valid range are refused |

use super::kind::FieldKind;
use super::live::{Change, Live, State};
use super::named::named;
use super::value::Value;
use crate::clock::ReplicaId;

named! {
    /// The behaviour of a counter at its bound. A `gcounter` has the range of `u64`, and a `pncounter` has the range of
    /// `i64`.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub enum Overflow as "overflow policy" {
        /// The counter stays at the bound.
        #[default]
        Saturate => "saturate",
        /// The counter goes back to 0.
        Reset => "reset",
        /// The write is refused.
        Error => "error",
    }
}

/// The reason why an increment is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CountError {
    /// A counter that only grows cannot change by this negative amount.
    #[error("a gcounter only grows: it cannot change by {0}; declare the field as a pncounter to count down")]
    Shrinks(i128),
    /// The counter would reach this value, which is beyond its bound.
    #[error("the counter would become {0}, which is beyond its limit, and its overflow policy is `error`")]
    Overflow(i128),
}

/// The rules of one counter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Counter {
    pub grows_only: bool,
    pub overflow: Overflow,
}

impl Counter {
    pub fn new(kind: FieldKind, overflow: Overflow) -> Self {
        Self { grows_only: kind == FieldKind::GCounter, overflow }
    }

    /// Converts a sum of shares to the count that readers see.
    pub fn read(self, sum: i128) -> i128 {
        let (low, high) = self.bounds();
        match self.overflow {
            Overflow::Reset if sum < low || sum > high => 0,
            _ => sum.clamp(low, high),
        }
    }

    /// Plans an increment by `by`. `base` is a number that the field had before it became a counter. This number is
    /// part of the count, but is not stored in this cell.
    pub fn increment(self, state: &State<'_>, me: ReplicaId, base: i128, by: i128) -> Result<Step, CountError> {
        if self.grows_only && by < 0 {
            return Err(CountError::Shrinks(by));
        }
        let sum = base + sum(&state.live);
        let (low, high) = self.bounds();
        let beyond = |n: i128| n.abs_diff(n.clamp(low, high));
        let wanted = sum + by;
        if self.overflow == Overflow::Reset && (beyond(sum) > 0 || beyond(wanted) > 0) {
            let start = if beyond(sum) > 0 { by } else { 0 };
            return Ok(Step::Restart(state.replace(share(start).encode())));
        }
        let step = match self.overflow {
            _ if beyond(wanted) == 0 || beyond(wanted) < beyond(sum) => by,
            Overflow::Error => return Err(CountError::Overflow(wanted)),
            // Concurrent increments can push the sum past the bound. The stored sum is not corrected, but `read` limits
            // its result to the bound.
            _ if by > 0 => (high - sum).max(0),
            _ => (low - sum).min(0),
        };
        Ok(if step == 0 { Step::Nothing } else { Step::Share(own_share(state, me, step)) })
    }

    fn bounds(self) -> (i128, i128) {
        if self.grows_only { (0, i128::from(u64::MAX)) } else { (i128::from(i64::MIN), i128::from(i64::MAX)) }
    }
}

/// The result of an increment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    Nothing,
    /// Only this replica's share changes.
    Share(Change),
    /// The whole count starts again. The earlier `base` no longer counts.
    Restart(Change),
}

/// The sum of the shares. It may exceed the bounds of the counter.
pub fn sum(live: &[Live<'_>]) -> i128 {
    live.iter().map(|entry| net(entry.value)).sum()
}

/// One share with the counts of both. `None` if it would overflow.
pub fn add_shares(a: &[u8], b: &[u8]) -> Option<Vec<u8>> {
    let (Ok(Value::Count { up, down }), Ok(Value::Count { up: u, down: d })) = (Value::decode(a), Value::decode(b))
    else {
        return None;
    };
    Some(Value::Count { up: up.checked_add(u)?, down: down.checked_add(d)? }.encode())
}

/// The count of one share.
pub fn net(value: &[u8]) -> i128 {
    match Value::decode(value) {
        Ok(Value::Count { up, down }) => i128::from(up) - i128::from(down),
        _ => 0,
    }
}

/// Creates a share that adds `net` to the count.
pub fn share(net: i128) -> Value {
    let clamped = |n: i128| u64::try_from(n.max(0)).unwrap_or(u64::MAX);
    Value::Count { up: clamped(net), down: clamped(-net) }
}

/// Writes this replica's share again, with the same count. This renews the time of the field's last write.
pub fn renew(state: &State<'_>, me: ReplicaId) -> Change {
    own_share(state, me, 0)
}

/// Adds `step` to the share of `me`, whatever the bounds.
pub fn own_share(state: &State<'_>, me: ReplicaId, step: i128) -> Change {
    let (mut up, mut down, mut supersedes) = (0i128, 0i128, state.records.to_vec());
    for entry in state.live.iter().filter(|entry| entry.replica == me) {
        if let Ok(Value::Count { up: u, down: d }) = Value::decode(entry.value) {
            up += i128::from(u);
            down += i128::from(d);
        }
        supersedes.push(entry.dot);
    }
    if step > 0 {
        up += step
    } else {
        down -= step
    }
    let value = match (u64::try_from(up), u64::try_from(down)) {
        (Ok(up), Ok(down)) => Value::Count { up, down },
        // `up` or `down` no longer fits into 64 bits, so store only their difference. This is safe because only this
        // replica writes its share.
        _ => share(up - down),
    };
    Change { value: Some(value.encode()), supersedes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::live::entry;

    fn check(kind: FieldKind, overflow: Overflow, others: i128, by: i128) -> Result<Option<i128>, CountError> {
        let counter = Counter::new(kind, overflow);
        let value = share(others).encode();
        let (me, theirs) = (entry(1, 1, 1, b"").replica, entry(2, 1, 1, &value));
        let state = State { live: [theirs].into_iter().collect(), ..State::default() };
        Ok(match counter.increment(&state, me, 0, by)? {
            Step::Nothing => None,
            Step::Share(change) => {
                assert!(change.supersedes.is_empty(), "a share of another replica was superseded");
                Some(counter.read(others + net(&change.value.unwrap())))
            }
            Step::Restart(change) => Some(counter.read(net(&change.value.unwrap()))),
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
            assert_eq!(Counter::new(PnCounter, policy).read(MAX + 10), shown);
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
        let state = State { live: [mine].into_iter().collect(), ..State::default() };
        let change = own_share(&state, mine.replica, 5);
        assert_eq!(net(&change.value.unwrap()), 8);
        assert_eq!(change.supersedes, [mine.dot]);
    }
}

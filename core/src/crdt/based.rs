//! Stores a value together with its *base*. Recent writes to a register may not have reached all members yet. The base
//! is the value that the register had before these writes. A merge compares each sibling with the base to find the
//! sibling's changes.
//!
//! The encoding is `kind u8 | length of the base u32, little-endian | base | value`. Base and value have no base of
//! their own. [`Value::decode`](super::Value::decode) ignores the base and returns the value.

use super::live::{Change, Live, State};
use super::value::VALUE_BYTES_MAX;
use crate::clock::Dot;

/// The kind byte of a value with a base. [`value`](super::value) defines the other kind bytes.
pub(super) const BASED: u8 = 8;
const HEADER: usize = 5;

/// Splits the bytes of an entry into its value and its base, if it has one.
pub fn split(bytes: &[u8]) -> (&[u8], Option<&[u8]>) {
    let parts = || {
        let (header, rest) = bytes.split_at_checked(HEADER)?;
        let len = u32::from_le_bytes(header[1..].try_into().ok()?) as usize;
        let (base, value) = rest.split_at_checked(len)?;
        let plain = [base, value].iter().all(|part| part.first().is_some_and(|kind| *kind != BASED));
        (header[0] == BASED && plain).then_some((value, Some(base)))
    };
    parts().unwrap_or((bytes, None))
}

/// Combines value and base. If together they are too long for one entry, the base is left out.
fn join(value: Vec<u8>, base: &[u8]) -> Vec<u8> {
    if HEADER + value.len() + base.len() > VALUE_BYTES_MAX {
        return value;
    }
    let mut bytes = Vec::with_capacity(HEADER + base.len() + value.len());
    bytes.push(BASED);
    bytes.extend_from_slice(&(base.len() as u32).to_le_bytes());
    bytes.extend_from_slice(base);
    bytes.extend_from_slice(&value);
    bytes
}

/// Sets a value, with its base. If every member has the old entry, or if the old entry has no base, the old value
/// becomes the base. Otherwise the new entry keeps the base of the old entry. This is needed because a member that
/// lacks the old entry may still overwrite that base.
pub fn set(state: &State<'_>, value: Vec<u8>, stable: impl Fn(Dot) -> bool) -> Option<Change> {
    let base = |entry: &Live<'_>| match split(entry.value) {
        (_, Some(base)) if !stable(entry.dot) => base.to_vec(),
        (value, _) => value.to_vec(),
    };
    let newest = state.live.iter().max_by_key(|entry| entry.rank());
    if let [only] = &state.live[..]
        && split(only.value).0 == value
    {
        return None;
    }
    Some(state.replace(match newest {
        Some(newest) => join(value, &base(newest)),
        None => value,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::Value;
    use crate::crdt::live::entry;

    fn state(value: &[u8]) -> State<'_> {
        State { live: [entry(1, 1, 1, value)].into_iter().collect(), ..State::default() }
    }

    fn written(change: Option<Change>) -> Vec<u8> {
        change.unwrap().value.unwrap()
    }

    #[test]
    fn the_base_stays_until_every_member_has_the_newer_value() {
        let [one, two, three] = [1, 2, 3].map(|n| Value::Int(n).encode());
        let second = written(set(&state(&one), two.clone(), |_| false));
        assert_eq!(split(&second), (&two[..], Some(&one[..])));
        assert_eq!(Value::decode(&second), Ok(Value::Int(2)), "other readers ignore the base");
        let third = written(set(&state(&second), three.clone(), |_| false));
        assert_eq!(split(&third), (&three[..], Some(&one[..])));
        let third = written(set(&state(&second), three.clone(), |_| true));
        assert_eq!(split(&third), (&three[..], Some(&two[..])));
        assert_eq!(set(&state(&second), two, |_| false), None, "an equal value is not written");
    }

    #[test]
    fn malformed_bytes_have_no_base_and_do_not_decode() {
        for bytes in
            [&[][..], &[BASED], &[BASED, 9, 0, 0, 0, 1], &[BASED, 1, 0, 0, 0, BASED, 1], &[BASED, 0, 0, 0, 0, 1]]
        {
            assert_eq!(split(bytes), (bytes, None));
            assert!(Value::decode(bytes).is_err());
        }
    }
}

//! Tests the parts that need no replica. The scenario `fleet-at-work` tests the rest.

use std::time::Duration;

use folkmoot_core::clock::Clock;

use super::copies::{CleanupCandidate, beyond_limits};
use super::entries::{CachedValue, LruEntries};
use super::fills::Fills;
use super::*;

fn key(text: &str) -> Key {
    Key::new("search", text).unwrap()
}

fn entry(bytes: usize) -> CachedValue {
    let json = "1".repeat(bytes).into();
    CachedValue { json, tags: Vec::new().into(), digest: 0, copy_version: 0, age_ms: 0, since_ms: 0, ttl_ms: 100 }
}

fn keys(entries: &LruEntries) -> Vec<&str> {
    entries.most_recent_first().map(|(key, _)| key.text()).collect()
}

#[test]
fn the_least_recently_used_entry_is_evicted() {
    let mut entries = LruEntries::default();
    let limits = CacheLimits { entries: 3, ..CacheLimits::default() };
    assert_eq!(["a", "b", "c", "c"].map(|text| entries.insert(&key(text), entry(1), &limits)), [0; 4]);
    entries.touch(&key("a"));
    assert_eq!(entries.insert(&key("d"), entry(1), &limits), 1);
    assert_eq!(keys(&entries), ["d", "a", "c"]);
    assert_eq!((entries.remove_matching(|_, _| true), entries.bytes(), keys(&entries).len()), (3, 0, 0));
}

#[test]
fn a_large_entry_evicts_several_and_an_oversized_entry_evicts_none() {
    let mut entries = LruEntries::default();
    let limits = CacheLimits { bytes: 4_000, ..CacheLimits::default() };
    assert_eq!(["a", "b", "c"].map(|text| entries.insert(&key(text), entry(1_000), &limits)), [0; 3]);
    assert_eq!(entries.insert(&key("d"), entry(2_000), &limits), 2);
    assert_eq!(entries.insert(&key("e"), entry(4_000), &limits), 0);
    assert_eq!(keys(&entries), ["d", "c"]);
}

#[test]
fn a_copy_lives_only_for_the_rest_of_its_time() {
    let copy = CachedValue { age_ms: 70, since_ms: 1_000, ..entry(1) };
    assert_eq!((copy.is_expired(1_029), copy.is_expired(1_030)), (false, true));
    assert_eq!((copy.hit(1_010).age_ms, copy.hit(1_010).expires_in_ms), (80, 20));
}

#[test]
fn a_lease_stays_valid_after_its_end_until_another_caller_takes_over() {
    let mut fills = Fills::default();
    let key = key("a");
    let clock = Clock::new();
    assert!(fills.begin(&key, FillLease(1), 100, &clock, 0));
    assert!(fills.current(&key, 99).is_some() && fills.current(&key, 100).is_none());
    assert!(fills.get_if_held(&key, FillLease(1)).is_some());
    assert!(fills.begin(&key, FillLease(2), 100, &clock, 100));
    assert!(fills.release(&key, FillLease(1)).is_none() && fills.release(&key, FillLease(2)).is_some());
}

#[test]
fn the_number_of_leases_is_bounded_and_old_ones_make_room() {
    let mut fills = Fills::default();
    let clock = Clock::new();
    assert!((0..FILLS_MAX).all(|n| fills.begin(&key(&n.to_string()), FillLease(1), 100, &clock, 0)));
    assert!(!fills.begin(&key("more"), FillLease(1), 100, &clock, 99));
    assert!(fills.begin(&key("more"), FillLease(1), 100, &clock, 100));
    assert_eq!(fills.running_count(100), 1);
}

#[test]
fn expired_copies_make_room_first_and_then_the_oldest() {
    let deleted = |count_max, bytes_max| {
        let copies = [("cache/old", 90, 100), ("cache/expired", 20, 10), ("cache/new", 30, 100)];
        let copies = copies.map(|(name, age_ms, ttl_ms)| CleanupCandidate { name, age_ms, ttl_ms, bytes: 10 });
        beyond_limits(copies.into(), count_max, bytes_max)
    };
    assert_eq!(deleted(3, 30), [""; 0]);
    assert_eq!(deleted(2, 30), ["cache/expired"]);
    assert_eq!(deleted(3, 19), ["cache/old", "cache/expired"]);
}

#[test]
fn bad_names_and_limits_are_refused() {
    for tool in ["", "a/b", "..", "a\n"] {
        assert!(Key::new(tool, "k").is_err(), "{tool}");
    }
    assert_eq!(
        Key::new("t", &"k".repeat(KEY_BYTES_MAX + 1)).unwrap_err().downcast_ref(),
        Some(&CacheError::Key(KEY_BYTES_MAX + 1))
    );
    assert_eq!(EntryOptions::default().ttl(Duration::ZERO).unwrap_err().downcast_ref(), Some(&CacheError::Ttl));
    let tagged = (0..=TAGS_MAX).try_fold(EntryOptions::default(), |options, n| options.tag(&n.to_string()));
    assert_eq!(tagged.unwrap_err().downcast_ref(), Some(&CacheError::Tags));
    assert!(Invalidation::Tag { tool: None, tag: String::new() }.check().is_err());
}

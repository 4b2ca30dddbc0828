//! Removes expired messages. Reads already skip them. Nobody renews a message, so it needs no expiry mark.

use std::time::Duration;

use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::messages::{COLLECTION, is_over};

use super::ages::Ages;
use crate::data::sweep::{Step, held_ms};

/// The pause between two sweeps of the mailboxes.
pub(super) const PAUSE: Duration = Duration::from_secs(2);

/// Selects the next messages after the name `after` that expired at least `delay_ms` ago.
pub(super) fn next_expired(replica: &Replica, ages: &Ages, after: Option<&str>, delay_ms: u64, now: Now) -> Step {
    Step::in_collection(replica, COLLECTION, after, |_, document| {
        is_over(document, |field| {
            let age_ms = held_ms(replica, document, field, now)?.max(ages.of(replica, document, field, now));
            Some(age_ms.saturating_sub(delay_ms))
        })
    })
}

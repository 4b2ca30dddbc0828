//! Deletes the records of old idempotency keys. Every node reads all records in small steps, so no record depends on
//! the node that wrote it.
//!
//! A record that is deleted too early lets a repeat count twice. A record that is deleted too late only takes memory.
//! So a node deletes a record only in these cases:
//!
//! - The node itself has had the record for the whole time, by its monotonic clock. No wall clock can change that.
//! - The node has had the record for a shorter time, because it restarted or caught up. Then the wall clocks of this
//!   node and of all reachable members must say that the time is over.

use std::time::Duration;

use folkmoot_core::clock::HybridTime;
use folkmoot_core::document::Document;
use folkmoot_core::document::collections::IDEMPOTENCY;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::{Liveness, Now, Replica};

use super::UpkeepHost;
use super::sweep::{STEP_EVERY, SweepStep, delete, local_age_ms, stagger_rank, sweep};

/// The field of a record with the fingerprint of its request.
pub const REQUEST: &str = "request";
/// The field with the time of the request, in ms since the Unix epoch.
pub const AT_MS: &str = "at_ms";

/// The longest pause after the node has read all records.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Each member waits longer than the previous member, by the maximum age divided by this number. So usually only the
/// first member deletes a record, and the others take over if it cannot. With 24 hours, the difference is 14 minutes.
const STAGGER_DIVISOR: u64 = 100;

pub(super) async fn delete_expired<H: UpkeepHost>(host: H, age: Duration) {
    loop {
        host.sleep((age / 4).clamp(STEP_EVERY, PAUSE_MAX)).await;
        sweep(&host, |replica, after, now| next_expired(replica, after, age, now), delete).await;
    }
}

/// Selects the expired records among the next ones after the name `after`.
pub fn next_expired(replica: &Replica, after: Option<&str>, age: Duration, now: Now) -> SweepStep {
    let age = if replica.config().hooks.planted(Mutant::KeyEndsEarly) { age / 2 } else { age };
    let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    let age_ms = age_ms.saturating_add((age_ms / STAGGER_DIVISOR).saturating_mul(stagger_rank(replica)));
    SweepStep::in_collection(replica, IDEMPOTENCY, after, |name, record| is_expired(replica, name, record, age_ms, now))
}

fn is_expired(replica: &Replica, name: &str, record: &Document, age_ms: u64, now: Now) -> bool {
    let is_old = |age: Option<u64>| age.is_some_and(|age| age >= age_ms);
    let at_ms = || replica.view(name)?.fields.get(AT_MS)?.as_u64();
    is_old(local_age_ms(replica, record, REQUEST, now))
        || is_old(replica.arrival_times().age_ms(record, REQUEST, now))
            && at_ms().is_some_and(|at_ms| have_clocks_passed(replica, at_ms.saturating_add(age_ms), now))
}

/// True if the clocks of this host and of all reachable members are past `ms`. A node that is cut off from all other
/// members does not trust its own clock.
fn have_clocks_passed(replica: &Replica, ms: u64, now: Now) -> bool {
    if now.wall_ms < ms || !replica.membership().has_caught_up() {
        return false;
    }
    let others = replica.members().present().filter(|member| *member != replica.id().node).count();
    let silent: Vec<_> = replica.members_with_unknown_ops(HybridTime::from_ms(ms)).collect();
    let are_down = silent.iter().all(|member| replica.membership().liveness(member) == Liveness::Down);
    are_down && (others == 0 || silent.len() < others)
}

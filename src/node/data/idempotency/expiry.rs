//! Deletes old records. Every node reads all records in small steps, so no record depends on the node that wrote it.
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
use folkmoot_core::engine::{Liveness, Now, Replica};

use super::record::{AT_MS, REQUEST};
use crate::data::DataNode;
use crate::data::sweep::{STEP_EVERY, Step, delete, held_ms, sweep_step, turn};

/// The longest pause after the node has read all records.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Each member waits longer than the previous member, by the maximum age divided by this number. So usually only the
/// first member deletes a record, and the others take over if it cannot. With 24 hours, the difference is 14 minutes.
const TURNS_PER_AGE: u64 = 100;

/// Says how long nodes remember idempotency keys, and how many. Use the same values on all nodes: a key is forgotten
/// everywhere when one node deletes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyRetention {
    /// A key is remembered for at least this long. Choose more than the time for which your clients repeat a write.
    pub age: Duration,
    /// With this many keys, the node refuses writes with new keys. It never forgets a key to make room. Concurrent
    /// requests and the other nodes can add keys above the limit.
    pub keys_max: usize,
}

impl Default for KeyRetention {
    /// The default allows 5 new keys in each second, all day.
    fn default() -> Self {
        Self { age: Duration::from_secs(24 * 3_600), keys_max: 500_000 }
    }
}

/// Runs until the node stops.
pub(crate) async fn delete_expired(node: DataNode) {
    let age = node.state.idempotency.retention.age;
    let pause = (age / 4).clamp(STEP_EVERY, PAUSE_MAX);
    let mut after: Option<String> = None;
    loop {
        tokio::select! {
            () = tokio::time::sleep(if after.is_some() { STEP_EVERY } else { pause }) => {}
            () = node.stopping() => return,
        }
        let select = |replica: &Replica, now| next_expired(replica, after.as_deref(), age, now);
        after = sweep_step(&node, select, delete);
    }
}

/// Selects the expired records among the next ones after the name `after`.
pub(super) fn next_expired(replica: &Replica, after: Option<&str>, age: Duration, now: Now) -> Step {
    let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    let age_ms = age_ms.saturating_add((age_ms / TURNS_PER_AGE).saturating_mul(turn(replica)));
    Step::in_collection(replica, IDEMPOTENCY, after, |name, record| is_expired(replica, name, record, age_ms, now))
}

fn is_expired(replica: &Replica, name: &str, record: &Document, age_ms: u64, now: Now) -> bool {
    let is_old = |age: Option<u64>| age.is_some_and(|age| age >= age_ms);
    let at_ms = || replica.view(name)?.fields.get(AT_MS)?.as_u64();
    is_old(held_ms(replica, record, REQUEST, now))
        || is_old(replica.arrivals().age_ms(record, REQUEST, now))
            && at_ms().is_some_and(|at_ms| have_clocks_passed(replica, at_ms.saturating_add(age_ms), now))
}

/// True if the clocks of this host and of all reachable members are past `ms`. A node that is cut off from all other
/// members does not trust its own clock.
fn have_clocks_passed(replica: &Replica, ms: u64, now: Now) -> bool {
    if now.wall_ms < ms || !replica.membership().has_caught_up() {
        return false;
    }
    let others = replica.members().present().filter(|member| *member != replica.id().node).count();
    let silent: Vec<_> = replica.unheard(HybridTime::from_ms(ms)).collect();
    let are_down = silent.iter().all(|member| replica.membership().liveness(member) == Liveness::Down);
    are_down && (others == 0 || silent.len() < others)
}

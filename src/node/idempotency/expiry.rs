//! Deletes old records. Every node reads all records in small steps, so no record depends on the node that wrote it.
//!
//! A record that is deleted too early lets a repeat count twice. A record that is deleted too late only takes memory.
//! So a node deletes a record only in these cases:
//!
//! - The node itself has had the record for the whole time, by its monotonic clock. No wall clock can change that.
//! - The node has had the record for a shorter time, because it restarted or caught up. Then the wall clocks of this
//!   node and of all reachable members must say that the time is over.

use std::ops::Bound;
use std::time::Duration;

use super::record::{AT_MS, REQUEST, is_record};
use crate::clock::HybridTime;
use crate::document::{Address, Document, Write};
use crate::engine::conflicts::IDEMPOTENCY;
use crate::engine::members::detector::Liveness;
use crate::engine::{Now, Replica};
use crate::node::Node;

/// The number of records that one step reads and may delete. Their deletion holds the lock for about a millisecond.
const RECORDS_AT_ONCE: usize = 128;
/// The time between two steps. So a node reads 6,400 records in a second, and a million in three minutes.
const STEP_EVERY: Duration = Duration::from_millis(20);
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
pub(in crate::node) async fn delete_expired(node: Node) {
    let pause = (node.inner.key_retention.age / 4).clamp(STEP_EVERY, PAUSE_MAX);
    let mut after = None;
    loop {
        tokio::select! {
            () = tokio::time::sleep(if after.is_some() { STEP_EVERY } else { pause }) => {}
            () = node.stopping() => return,
        }
        after = node.delete_some_expired(after.as_deref());
    }
}

impl Node {
    /// Deletes the expired records among the next ones after the name `after`. Returns the last name that it read, or
    /// `None` at the end.
    fn delete_some_expired(&self, after: Option<&str>) -> Option<String> {
        let age = self.inner.key_retention.age;
        let (expired, last) = next_expired(&self.inner.replica.read(), after, age, self.now());
        if expired.is_empty() || self.check_writable().is_err() {
            return last;
        }
        // Select again under the write lock: since the read, a record may have been deleted and its key used again.
        let deleted = self.inner.with_replica(|replica, now| {
            let (expired, _) = next_expired(replica, after, age, now);
            let deletions: Vec<_> = expired.into_iter().map(|address| (address, Write::Delete)).collect();
            replica.write(&deletions, false, now)
        });
        if let Err(error) = deleted {
            tracing::debug!(%error, "expired idempotency keys stay for now");
        }
        last
    }
}

/// Reads the next records after the name `after`. Returns the expired ones, and the last name that it read.
pub(super) fn next_expired(
    replica: &Replica,
    after: Option<&str>,
    age: Duration,
    now: Now,
) -> (Vec<Address>, Option<String>) {
    let first = format!("{IDEMPOTENCY}/");
    let names = replica.state().names_from(after.map_or(Bound::Included(first.as_str()), Bound::Excluded));
    let records: Vec<_> = names.take_while(|(name, _)| is_record(name)).take(RECORDS_AT_ONCE).collect();
    let age_ms = own_age_ms(replica, age);
    let expired = records.iter().filter(|(name, record)| is_expired(replica, name, record, age_ms, now));
    let expired = expired.filter_map(|(name, _)| Address::parse(name).ok()).collect();
    (expired, records.last().map(|(name, _)| name.to_string()))
}

/// The age at which this node deletes a record. See [`TURNS_PER_AGE`].
fn own_age_ms(replica: &Replica, age: Duration) -> u64 {
    let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    let earlier = replica.members().present().filter(|member| *member < replica.id().node);
    let turn = earlier.filter(|member| replica.liveness(member) != Liveness::Down).count() as u64;
    age_ms.saturating_add((age_ms / TURNS_PER_AGE).saturating_mul(turn))
}

fn is_expired(replica: &Replica, name: &str, record: &Document, age_ms: u64, now: Now) -> bool {
    let is_old = |now| replica.age_ms(record, REQUEST, now).is_some_and(|age| age >= age_ms);
    let at_ms = || replica.view(name)?.fields.get(AT_MS)?.as_u64();
    // With a wall clock of 0, the age is the time since the record arrived in this process.
    is_old(Now { wall_ms: 0, ..now })
        || is_old(now) && at_ms().is_some_and(|at_ms| have_clocks_passed(replica, at_ms.saturating_add(age_ms), now))
}

/// True if the clocks of this host and of all reachable members are past `ms`. A node that is cut off from all other
/// members does not trust its own clock.
fn have_clocks_passed(replica: &Replica, ms: u64, now: Now) -> bool {
    if now.wall_ms < ms || !replica.has_met() {
        return false;
    }
    let others = replica.members().present().filter(|member| *member != replica.id().node).count();
    let silent: Vec<_> = replica.unheard(HybridTime::from_ms(ms)).collect();
    let are_down = silent.iter().all(|member| replica.liveness(member) == Liveness::Down);
    are_down && (others == 0 || silent.len() < others)
}

//! Guards against a wall clock that is far in the future, as a host can have after its start. It checks the time
//! against the times that the other members report, so that nothing expires early.

use folkmoot_core::engine::{Now, Replica};

/// Two times that differ by more than this show a wrong clock. A clock report is up to about a minute old.
pub(crate) const WRONG_MS: u64 = 600_000;

/// The wall clock of this host. But if it is far ahead of all other members, the latest time that they have reported.
/// So on a node that is cut off, this time falls behind. Use it only where a late time is safe.
pub fn plausible_ms(replica: &Replica, now: Now) -> u64 {
    let others = replica.members().present().filter(|member| *member != replica.id().node);
    let reported_ms = others.map(|member| replica.clock_reports().reported_until(&member).ms()).max();
    reported_ms.filter(|ms| *ms > 0 && now.wall_ms > ms.saturating_add(WRONG_MS)).unwrap_or(now.wall_ms)
}

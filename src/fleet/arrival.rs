//! Waits for the writes that other members have acknowledged, but that have not arrived here yet. A workflow needs this
//! before it answers with something that it has only read, or removes something, because no merge can make up for a
//! write that was never made.

use std::time::Duration;

use folkmoot_core::clock::HybridTime;
use folkmoot_core::engine::{Liveness, Replica};

use crate::host::Host;

/// A member that is slow or has just been lost delays a request at most this long.
const WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A link that opens later has missed the request for a clock report, so the request is repeated.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// True if no member that can answer has unknown ops with stamps up to `at`.
pub fn has_ops_of_reachable_members(replica: &Replica, at: HybridTime) -> bool {
    let can_answer = |node| {
        replica.membership().liveness(&node) == Liveness::Alive
            && (replica.peers().established_ids().any(|other| other == node)
                || replica.membership().voters_reached().0 > 0)
    };
    !replica.members_with_unknown_ops(at).any(can_answer)
}

/// Waits until this node has what the reachable members have written so far. A node that has just started also waits
/// until it reaches somebody.
pub(crate) async fn wait_for_earlier_writes<H: Host>(host: &H) {
    let at = HybridTime::end_of_ms(host.now().wall_ms);
    let has_them =
        |replica: &Replica| replica.membership().has_caught_up() && has_ops_of_reachable_members(replica, at);
    let mut next_request = host.monotonic_now();
    let deadline = next_request + WAIT_MAX;
    while !host.read_replica(has_them) && host.monotonic_now() < deadline {
        if host.monotonic_now() >= next_request {
            host.request_clock_reports(at);
            next_request = host.monotonic_now() + ASK_EVERY;
        }
        host.sleep(POLL_INTERVAL).await;
    }
}

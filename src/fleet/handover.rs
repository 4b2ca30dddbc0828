//! Makes sure that the new holder of a lock or a task can read what the earlier holders wrote. The grant comes from the
//! voters, but ordinary writes spread by gossip, so they could arrive later than the grant.
//!
//! A renewal or a release therefore stores a session token, which names the holder's writes, at the voters. The node
//! that gets the next grant waits until it has these writes, and only then tells its client. So a program without a
//! session reads them too. If the writes do not come in time, or if a lease has run out, the grant says that writes may
//! be missing.

use std::time::Duration;

use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::lock::LockChange;
use folkmoot_core::engine::paxos::{Handover, HandoverChange, Lock, QuorumRequest};
use folkmoot_core::engine::session::{Dropped, SessionToken};

use crate::host::{Host, timeout_at};
use crate::leases::{Grant, renew};
use crate::vms;

/// The longest wait for earlier writes. It covers a catch-up through a third node, and ends before the 6 s that the
/// clients allow for a decision.
pub const WAIT: Duration = Duration::from_secs(4);
/// A waiting node checks this often, because it can catch up without a change of any document.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The request for a change of a lock. A renewal or a release carries the writes of the host's session.
pub(crate) fn lock_request<H: Host>(host: &H, name: &str, change: LockChange) -> QuorumRequest {
    let is_vm = name.split_once('/').is_some_and(|(collection, _)| collection == vms::COLLECTION);
    let handover = match change {
        _ if is_vm => return QuorumRequest::Lock(change),
        LockChange::Renew { .. } | LockChange::Release { .. } => host.read_replica(|replica| {
            let replaces = replica.consensus().last_seen_lock(name).unwrap_or_default().handover.writes;
            let mut next = replica.sessions().hand_over(&replaces, host.session());
            // If this node lacks some of the holder's writes, the release can still confirm them. So only a release
            // marks the handover as incomplete. Without a release, the next holder is warned anyway.
            next.is_incomplete &= matches!(change, LockChange::Release { .. });
            HandoverChange { replaces, next }
        }),
        _ => HandoverChange::default(),
    };
    QuorumRequest::Handover(change, handover)
}

/// The writes of the host's session and those in `earlier`, for a field of a task.
pub(crate) fn session_token<H: Host>(host: &H, earlier: &SessionToken) -> SessionToken {
    let Handover { mut writes, is_incomplete } =
        host.read_replica(|it| it.sessions().hand_over(earlier, host.session()));
    if is_incomplete {
        writes.merge(&SessionToken::INCOMPLETE);
    }
    writes
}

/// Makes the grant of a lock that was requested at the time `asked`, once this node has the earlier writes.
pub async fn complete_grant<H: Host>(host: &H, name: &str, lock: Lock, asked: H::Time) -> Grant<H::Time> {
    let (holder, lease_ms) = lock.held.map(|held| (held.holder, held.lease_ms)).unwrap_or_default();
    let lease = Duration::from_millis(lease_ms);
    let mut clock = lock.handover.writes;
    if lock.handover.is_incomplete && !host.planted(Mutant::ExpiryNotTold) {
        clock.merge(&SessionToken::INCOMPLETE);
    }
    wait_for_earlier_writes(host, Grant { clock, ..Grant::new(name, &holder, lock.token, asked + lease) }, lease).await
}

/// Waits for the writes in the clock of a new grant, and renews its lease meanwhile.
pub(crate) async fn wait_for_earlier_writes<H: Host>(
    host: &H,
    mut grant: Grant<H::Time>,
    lease: Duration,
) -> Grant<H::Time> {
    let deadline = host.monotonic_now() + WAIT;
    let mut wanted = std::mem::take(&mut grant.clock);
    let is_incomplete = wanted.dropped.take_if(|dropped| *dropped == Dropped::Writes).is_some();
    let has_all = || {
        let now = host.now();
        // The register may be new, because the voters have freed it together with its handover.
        host.read_replica(|it| {
            it.sessions().has_handover(&wanted, now) && it.state().clock().covers_all(it.consensus().freed_clock())
        }) || host.planted(Mutant::WritesNotAwaited)
    };
    while !wait_until(host, deadline.min(grant.expires - lease * 2 / 3), has_all).await
        && host.monotonic_now() < deadline
    {
        let Some(Ok(renewed)) = timeout_at(host, deadline, renew(host, &grant.name, grant.token)).await else { break };
        grant.expires = renewed.expires;
    }
    grant.writes_may_be_missing = is_incomplete || !has_all();
    let mut present = host.read_replica(|replica| replica.sessions().present_part(&wanted));
    if present != wanted && host.monotonic_now() >= deadline {
        // The writes may be on a lost disk, and the later holders must not all wait for them.
        let next = Handover { writes: present.clone(), is_incomplete: true };
        let change = HandoverChange { replaces: wanted, next };
        let request = QuorumRequest::Handover(LockChange::Renew { token: grant.token }, change);
        timeout_at(host, host.monotonic_now() + lease.min(WAIT) / 4, host.propose(&grant.name, request)).await;
    }
    // For the new holder's session, these are the writes of others.
    present.entries.iter_mut().for_each(|entry| entry.is_own = false);
    Grant { clock: SessionToken { dropped: None, ..present }, ..grant }
}

/// Returns false if the condition still does not hold at the deadline.
pub(crate) async fn wait_until<H: Host>(host: &H, deadline: H::Time, holds: impl Fn() -> bool) -> bool {
    loop {
        let changes = host.change_count();
        let is_so = holds();
        if is_so || host.monotonic_now() >= deadline {
            return is_so;
        }
        timeout_at(host, deadline.min(host.monotonic_now() + POLL_INTERVAL), host.wait_for_change(changes)).await;
    }
}

//! Makes sure that the new holder of a lock or a task can read what the earlier holders wrote. The grant comes from the
//! voters, but ordinary writes spread by gossip, so they could arrive later than the grant.
//!
//! A renewal or a release therefore stores a session token, which names the holder's writes, at the voters. The node
//! that gets the next grant waits until it has these writes, and only then tells its client. So a program without a
//! session reads them too. If the writes do not come in time, or if a lease has run out, the grant says that writes may
//! be missing. The lock then keeps a [`Warning`] for the later holders, until the writes have arrived.
//!
//! The writes that were [confirmed](crate::locked_writes) under a lock are never given up like this. A node that lacks
//! them makes no grant.

use std::time::Duration;

use folkmoot_core::clock::Clock;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::lock::{LockChange, LockVerdict};
use folkmoot_core::engine::paxos::{
    ConfirmedWrites, FieldsChange, Handover, HandoverChange, Lock, QuorumError, QuorumReply, QuorumRequest, Warning,
    WarningChange,
};
use folkmoot_core::engine::session::{Dropped, SessionToken};
use folkmoot_core::engine::{Now, Replica};

use crate::host::{Host, timeout_at};
use crate::leases::{Grant, propose_lock_change, renew};
use crate::{locked_writes, vms};

/// The longest wait for earlier writes. It covers a catch-up through a third node, and ends before the 6 s that the
/// clients allow for a decision.
pub const WAIT: Duration = Duration::from_secs(4);
/// A waiting node checks this often, because it can catch up without a change of any document.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The first pause between two requests that look for the end of a warning. Each further pause is half as long again.
const WARNING_PAUSE: Duration = Duration::from_millis(100);

/// The request for a change of a lock. A renewal or a release carries the writes of the host's session.
pub(crate) fn lock_request<H: Host>(host: &H, name: &str, change: LockChange) -> QuorumRequest {
    let handover = match change {
        _ if is_vm(name) => return QuorumRequest::Lock(change),
        LockChange::Acquire { .. } => of_new_holder(host),
        LockChange::Renew { .. } => {
            let mut handover = of_holder(host, name);
            // If this node lacks some of the holder's writes, the release can still confirm them. Without a release,
            // the next holder is warned anyway.
            handover.next.is_incomplete = false;
            handover.next.warning = None;
            handover
        }
        LockChange::Release { .. } if host.planted(Mutant::ReleaseEndsWarning) => dismissing(host, name),
        LockChange::Release { .. } => of_holder(host, name),
        LockChange::Read | LockChange::Withdraw { .. } => HandoverChange::default(),
    };
    QuorumRequest::Handover(change, handover)
}

/// Proposes a release that also ends the lock's warning.
pub async fn release_and_dismiss<H: Host>(host: &H, name: &str, token: u64) -> Result<LockVerdict, QuorumError> {
    match host.propose(name, QuorumRequest::Handover(LockChange::Release { token }, dismissing(host, name))).await? {
        QuorumReply::Lock(verdict) => Ok(verdict),
        _ => Err(QuorumError::Unknown),
    }
}

/// The update of the handover for a decision that takes or releases a lock, such as the claim of a task. A task names
/// its writes in its document, so its register only has to learn of those that may be missing.
pub(crate) fn of_decision<H: Host>(host: &H, name: &str, change: &FieldsChange) -> Option<Box<HandoverChange>> {
    if is_vm(name) {
        None
    } else if change.take.is_some() {
        Some(Box::new(of_new_holder(host)))
    } else if change.release && host.session().is_some() {
        Some(of_holder(host, name)).filter(|handover| handover.next.is_incomplete).map(Box::new)
    } else {
        None
    }
}

fn is_vm(name: &str) -> bool {
    name.split_once('/').is_some_and(|(collection, _)| collection == vms::COLLECTION)
}

fn of_new_holder<H: Host>(host: &H) -> HandoverChange {
    let node = host.read_replica(|replica| replica.id().node);
    let next = Handover { holder_nodes: vec![node], ..Handover::default() };
    HandoverChange { next, ..HandoverChange::default() }
}

fn of_holder<H: Host>(host: &H, name: &str) -> HandoverChange {
    host.read_replica(|replica| {
        let replaces = replica.consensus().last_seen_lock(name).unwrap_or_default().handover.writes;
        let mut next = replica.sessions().hand_over(&replaces, host.session());
        next.warning = host.session().and_then(|session| warning_of_missing(replica, session));
        // The holder may still be using the node at which it made a write that has not arrived.
        let table = replica.state().replica_table();
        let slots = next.warning.iter().flat_map(|it| it.writes.keys()).filter_map(|key| table.slot_of_key(*key));
        next.holder_nodes = slots.map(|slot| table.id(slot).node).chain([replica.id().node]).collect();
        HandoverChange { replaces, next, earlier_warning: WarningChange::Keep }
    })
}

fn dismissing<H: Host>(host: &H, name: &str) -> HandoverChange {
    HandoverChange { earlier_warning: WarningChange::Dismiss, ..of_holder(host, name) }
}

/// The warning about the writes that the token's holders have made themselves, and that this node lacks.
fn warning_of_missing(replica: &Replica, token: &SessionToken) -> Option<Box<Warning>> {
    let present = replica.sessions().present_part(token);
    let missing =
        token.entries.iter().filter(|entry| entry.is_own && entry.seq > 0 && !present.entries.contains(entry));
    let warning = Warning { writes: missing.map(|entry| (entry.key, entry.seq)).collect(), ..Warning::default() };
    (!warning.writes.is_empty()).then(|| Box::new(warning))
}

/// The writes of the host's session and those in `earlier`, for a field of a task.
pub(crate) fn session_token<H: Host>(host: &H, earlier: &SessionToken) -> SessionToken {
    let Handover { mut writes, is_incomplete, .. } =
        host.read_replica(|it| it.sessions().hand_over(earlier, host.session()));
    if is_incomplete {
        writes.merge(&SessionToken::INCOMPLETE);
    }
    writes
}

/// Makes the grant of a lock that was requested at the time `asked`, once this node has the earlier writes. If it lacks
/// confirmed ones, it passes the lock on, and fails with [`QuorumError::Behind`].
pub async fn complete_grant<H: Host>(
    host: &H,
    name: &str,
    lock: Lock,
    asked: H::Time,
) -> Result<Grant<H::Time>, QuorumError> {
    let deadline = host.monotonic_now() + WAIT;
    let (holder, lease_ms) = lock.held.map(|held| (held.holder, held.lease_ms)).unwrap_or_default();
    let lease = Duration::from_millis(lease_ms);
    let mut grant = Grant::new(name, &holder, lock.token, asked + lease);
    if !has_confirmed(host, &lock.confirmed) && !host.planted(Mutant::ConfirmedNotAwaited) {
        wait_for_confirmed(host, &mut grant, &lock.confirmed, lease, deadline).await?;
    }
    // The node may restart within the lease, and a holder without a session would then read old values. A node whose
    // disk fails takes no writes, so it may still make the grant.
    let now = host.now();
    if !host.read_replica(|replica| covers_confirmed(replica, replica.disk().durable(), &lock.confirmed, now)) {
        timeout_at(host, deadline, host.wait_state_durable()).await;
    }
    let confirmed = SessionToken { entries: lock.confirmed.entries().collect(), dropped: None };
    grant.clock = host.read_replica(|replica| replica.sessions().present_part(&confirmed));
    grant.confirmed = locked_writes::writes_for_mark(host, name, &grant.clock);
    if lock.handover.is_incomplete {
        grant.clock.merge(&SessionToken::INCOMPLETE);
    }
    Ok(wait_for_handover(host, grant, lock.handover, lease, deadline).await)
}

/// True if this node has the confirmed writes of a lock. They include those from before the voters freed its register.
pub(crate) fn has_confirmed<H: Host>(host: &H, confirmed: &ConfirmedWrites) -> bool {
    let now = host.now();
    host.read_replica(|replica| covers_confirmed(replica, replica.state().clock(), confirmed, now))
}

fn covers_confirmed(replica: &Replica, clock: &Clock, confirmed: &ConfirmedWrites, now: Now) -> bool {
    replica.missing_confirmed(confirmed, clock, now).is_empty() && clock.covers_all(replica.consensus().freed_clock())
}

async fn wait_for_confirmed<H: Host>(
    host: &H,
    grant: &mut Grant<H::Time>,
    confirmed: &ConfirmedWrites,
    lease: Duration,
    deadline: H::Time,
) -> Result<(), QuorumError> {
    wait_and_renew(host, grant, lease, deadline, || has_confirmed(host, confirmed)).await;
    // A client may have repeated its request, and got the same grant from the other one. This renewal shows whether
    // another node has made the grant, and keeps another request at this node from passing the lock on.
    let asked = host.monotonic_now();
    let renewal = propose_lock_change(host, &grant.name, LockChange::Renew { token: grant.token }).await;
    let LockVerdict::Current(lock) = renewal.map_err(|_| QuorumError::Unknown)? else {
        return Err(QuorumError::Behind);
    };
    if has_confirmed(host, confirmed) {
        grant.expires = asked + lease;
        return Ok(());
    }
    let is_only_here = lock.handover.holder_nodes == [host.read_replica(|replica| replica.id().node)];
    if let Some(held) = lock.held.filter(|_| is_only_here) {
        // If this fails, the end of the lease frees the lock.
        _ = host.propose(&grant.name, QuorumRequest::PassOn(held.as_expired(lock.token))).await;
    }
    Err(QuorumError::Behind)
}

/// Waits until `holds` is true or the deadline has passed, and renews the lease meanwhile.
async fn wait_and_renew<H: Host>(
    host: &H,
    grant: &mut Grant<H::Time>,
    lease: Duration,
    deadline: H::Time,
    holds: impl Fn() -> bool + Copy,
) {
    while !wait_until(host, deadline.min(grant.expires - lease * 2 / 3), holds).await && host.monotonic_now() < deadline
    {
        let Some(Ok(renewed)) = timeout_at(host, deadline, renew(host, &grant.name, grant.token)).await else { break };
        grant.expires = renewed.expires;
    }
}

/// Waits for the writes in the clock of a new grant and in the handover of its lock, and renews the lease meanwhile.
pub(crate) async fn wait_for_earlier_writes<H: Host>(
    host: &H,
    grant: Grant<H::Time>,
    handover: Handover,
    lease: Duration,
) -> Grant<H::Time> {
    wait_for_handover(host, grant, handover, lease, host.monotonic_now() + WAIT).await
}

async fn wait_for_handover<H: Host>(
    host: &H,
    mut grant: Grant<H::Time>,
    mut handover: Handover,
    lease: Duration,
    deadline: H::Time,
) -> Grant<H::Time> {
    // The successor of a dead holder is warned in any case, and should not lose time.
    if grant.clock.dropped != Some(Dropped::Writes) {
        wait_for_end_of_warning(host, &mut grant, &mut handover, lease, deadline).await;
    }
    let mut wanted = std::mem::take(&mut grant.clock);
    wanted.merge(&handover.writes);
    let is_incomplete = wanted.dropped.take_if(|dropped| *dropped == Dropped::Writes).is_some();
    let is_warned = (is_incomplete || handover.warning.is_some()) && !host.planted(Mutant::ExpiryNotTold);
    let has_all = || {
        let now = host.now();
        // The register may be new, because the voters have freed it together with its handover.
        host.read_replica(|it| {
            it.sessions().has_handover(&wanted, now) && it.state().clock().covers_all(it.consensus().freed_clock())
        }) || host.planted(Mutant::WritesNotAwaited)
    };
    wait_and_renew(host, &mut grant, lease, deadline, has_all).await;
    grant.writes_may_be_missing = is_warned || !has_all();
    let (mut present, warning) =
        host.read_replica(|it| (it.sessions().present_part(&wanted), warning_of_missing(it, &wanted)));
    if present != wanted && host.monotonic_now() >= deadline {
        // The writes may be on a lost disk, so the later holders are warned of them, and do not wait.
        let next = Handover { writes: present.clone(), warning, ..Handover::default() };
        let change = HandoverChange { replaces: wanted, next, earlier_warning: WarningChange::Keep };
        let request = QuorumRequest::Handover(LockChange::Renew { token: grant.token }, change);
        timeout_at(host, host.monotonic_now() + lease.min(WAIT) / 4, host.propose(&grant.name, request)).await;
    }
    // For the new holder's session, these are the writes of others.
    present.entries.iter_mut().for_each(|entry| entry.is_own = false);
    Grant { clock: SessionToken { dropped: None, ..present }, ..grant }
}

/// If the lock has a warning that this node or a voter is about to end, renews the lease until the answer is without
/// it. Updates `handover` from the answers.
async fn wait_for_end_of_warning<H: Host>(
    host: &H,
    grant: &mut Grant<H::Time>,
    handover: &mut Handover,
    lease: Duration,
    deadline: H::Time,
) {
    let ends_soon = |warning: &Warning| host.read_replica(|replica| replica.sessions().can_confirm_soon(warning));
    let mut pause = WARNING_PAUSE;
    while handover.warning.as_deref().is_some_and(ends_soon) && host.monotonic_now() + pause < deadline {
        host.sleep_until((host.monotonic_now() + pause).min(grant.expires - lease * 2 / 3)).await;
        pause = (pause * 3 / 2).min(WAIT / 8);
        let asked = host.monotonic_now();
        let renewal = propose_lock_change(host, &grant.name, LockChange::Renew { token: grant.token });
        let Some(Ok(LockVerdict::Current(lock))) = timeout_at(host, deadline, renewal).await else { return };
        grant.expires = asked + lease;
        *handover = lock.handover;
    }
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

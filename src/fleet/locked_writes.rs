//! Writes under a lock: every later holder sees each write that was acknowledged under the lock, or gets no grant.
//!
//! A write names the locks that its writer holds, and takes three steps:
//!
//! 1. [`admit`] raises the *fence* of each lock to the holder's token, once the voters have vouched for that token. The
//!    fence is a replicated document, so a node that has a holder's write also has its fence.
//! 2. [`check_fences`] runs in the step that applies the write, and refuses lower tokens. So a holder that was paused
//!    never overwrites its successor, not even at a node that does not vote.
//! 3. [`confirm`] lets a majority of the voters store the write, and decide that the lock is still held.
//!
//! The next holder waits for the confirmed writes in [`handover`]. It may read at any node, so the mark of its grant
//! names these writes too, and a node answers only if it [has them](may_read).
//!
//! The upkeep deletes the fences from time to time, and counts these clean-ups. A fence is valid only until the next
//! one, because that may have deleted the fence of a later holder. No clock takes part.
//!
//! # Known limits
//!
//! - A write can be under at most 32 locks. One with an unknown outcome may turn up later as a concurrent write, and
//!   win the merge. A recovery of the majority, a restore and a discard can lose confirmed ones.
//! - A mark names the writes of the earlier holders, and not those of its own. A holder that writes through one client,
//!   and reads through another one at another node, can miss its write.

use std::time::Duration;

use folkmoot_core::document::collections::LOCK_FENCES;
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::members::gate::LEVEL_OF_0_6;
use folkmoot_core::engine::paxos::lock::LockVerdict;
use folkmoot_core::engine::paxos::{
    Confirmation, ConfirmedWrite, ConfirmedWrites, QuorumError, QuorumReply, QuorumRequest,
};
use folkmoot_core::engine::session::SessionToken;
use futures::future::try_join_all;
use serde_json::{Map, Value as Json};

use crate::handover::{self, wait_until};
use crate::host::Host;
use crate::write::WriteError;

/// The document that counts the clean-ups. The ids of the fences are hashes, so none has this name.
pub const CLEANUPS: &str = "lock_fences/cleanups";
/// The number of hex digits in the id of a fence.
const ID_DIGITS: usize = 32;
const COUNT: &str = "count";
const TOKEN: &str = "token";
const CHECKED_AFTER: &str = "checked_after";

/// A confirmation that fails is repeated for this long.
const CONFIRM_TIME: Duration = Duration::from_secs(5);
const CONFIRM_PAUSE: Duration = Duration::from_millis(20);
/// A mark names the writes of at most as many replicas as a register. That takes about 200 characters.
const MARK_REPLICAS_MAX: usize = 16;

/// A lock that a writer says it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldLock {
    name: String,
    token: u64,
    fence: Address,
}

/// The content of a lock's fence. Both numbers are 0 if there is none.
#[derive(Clone, Copy, Default)]
struct Fence {
    token: u64,
    /// The number of clean-ups before the voters last vouched for the token.
    checked_after: u64,
}

impl HeldLock {
    /// The lock with this name, under this fencing token.
    pub fn new(name: &str, token: u64) -> Self {
        // The name of a lock can be longer than an id.
        let id = blake3::hash(name.as_bytes()).to_hex();
        let fence = Address::new(LOCK_FENCES, &id[..ID_DIGITS]).expect("hex digits are a valid id");
        Self { name: name.to_owned(), token, fence }
    }

    fn read_fence(&self, replica: &Replica) -> Fence {
        let Some(view) = replica.view(self.fence.as_str()) else { return Fence::default() };
        Fence { token: number(&view.fields, TOKEN), checked_after: number(&view.fields, CHECKED_AFTER) }
    }

    /// A put makes an op even if nothing changes, and wins over a concurrent clean-up.
    fn write_fence(&self, Fence { token, checked_after }: Fence) -> Vec<(Address, Write)> {
        let fields = [(TOKEN.to_owned(), token.into()), (CHECKED_AFTER.to_owned(), checked_after.into())];
        vec![(self.fence.clone(), Write::Put(Map::from_iter(fields)))]
    }

    /// True if the fence lets this holder write. False if the voters must vouch for it first.
    fn passes_fence(&self, replica: &Replica) -> Result<bool, WriteError> {
        let hooks = &replica.config().hooks;
        if hooks.planted(Mutant::WriteNotFenced) {
            return Ok(true);
        }
        let fence = self.read_fence(replica);
        if fence.token > self.token {
            return Err(self.lost(false));
        }
        if hooks.planted(Mutant::SweptFenceTrusted) && fence.token == 0 && cleanups(replica) > 0 {
            return Ok(true);
        }
        Ok(fence.token == self.token && fence.token > 0 && fence.checked_after == cleanups(replica))
    }

    /// True if this node has last seen the lock under this token, and has not seen its lease run out.
    fn looks_held(&self, replica: &Replica, now_us: u64) -> bool {
        let hooks = &replica.config().hooks;
        if hooks.planted(Mutant::WriteNotFenced) || hooks.planted(Mutant::SweptFenceTrusted) {
            return true;
        }
        let timers = replica.consensus().lease_timers();
        let last_seen = timers.expired(&self.name, u64::MAX);
        last_seen.is_some_and(|grant| grant.token == self.token) && timers.expired(&self.name, now_us).is_none()
    }

    fn lost(&self, is_applied: bool) -> WriteError {
        WriteError::LockLost { lock: self.name.clone(), token: self.token, is_applied }
    }

    fn unchecked(&self, cause: QuorumError) -> WriteError {
        WriteError::LockUnchecked { lock: self.name.clone(), cause }
    }

    fn unconfirmed(&self) -> WriteError {
        WriteError::Unconfirmed { lock: self.name.clone() }
    }
}

/// False for the other documents of the collection, which a user may have stored before it was reserved.
pub(crate) fn is_fence(name: &str) -> bool {
    let id = name.strip_prefix(LOCK_FENCES).and_then(|rest| rest.strip_prefix('/'));
    id.is_some_and(|id| id.len() == ID_DIGITS && id.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// True if the grants of locks protect writes. Version 0.5 could not read their registers.
pub fn are_protected(replica: &Replica) -> bool {
    replica.members().is_gate_open(LEVEL_OF_0_6)
}

/// The writes that the mark of a new grant names. Call this when the node has the `confirmed` ones of the register.
pub(crate) fn writes_for_mark<H: Host>(host: &H, name: &str, confirmed: &SessionToken) -> SessionToken {
    if !confirmed.is_empty() || !host.read_replica(are_protected) {
        return confirmed.clone();
    }
    // The voters may have freed the register while a member was away, and that member knows nothing of it.
    let (freed, is_long) = host.read_replica(|replica| {
        let stable = replica.membership().recent_stable_clock();
        let token = replica.sessions().token_of_clock(replica.consensus().freed_clock(), stable);
        let freed = SessionToken { entries: token.writes().copied().collect(), dropped: None };
        let is_rare = !freed.is_empty() && replica.config().hooks.takes_rare_path();
        let is_long = freed.entries.len() > MARK_REPLICAS_MAX || is_rare;
        (freed, is_long)
    });
    // A new op depends on all that this node has, so it can stand for a long list.
    let cover = || cover_state(host, &HeldLock::new(name, 0), &ConfirmedWrites::default());
    if is_long && cover().is_ok() {
        return host.read_replica(|replica| SessionToken::of_write(replica.id().key(), replica.own_seq()));
    }
    freed
}

/// The version of the voters for the mark of a new grant.
pub fn voters_version(replica: &Replica) -> u64 {
    replica.consensus().voters().map_or(0, |voters| voters.version)
}

/// True if this node has the writes that a mark names, or if an operator has given them up. It asks nobody, so a holder
/// can read in a partition, and an invented mark delays only its sender.
pub fn may_read<H: Host>(host: &H, confirmed: &SessionToken, voters_version: u64) -> bool {
    let last = confirmed.writes().map(|entry| (entry.key, ConfirmedWrite { seq: entry.seq, voters_version }));
    let confirmed = ConfirmedWrites { last: last.collect(), ..ConfirmedWrites::default() };
    let now = host.now();
    host.read_replica(|replica| replica.missing_confirmed(&confirmed, replica.state().clock(), now).is_empty())
        || host.planted(Mutant::ReadNotHeldBack)
}

/// Prepares a write under these locks. If this fails, the write must not be applied.
pub async fn admit<H: Host>(host: &H, locks: &[HeldLock]) -> Result<(), WriteError> {
    for lock in locks {
        // The next holder may not have written yet. A late write that the voters will refuse is better not applied.
        let now_us = host.now().mono_us;
        let mut looks_held = host.read_replica(|replica| lock.looks_held(replica, now_us));
        while !host.read_replica(|replica| is_admitted(replica, lock))? || !looks_held {
            raise_fence(host, lock).await?;
            looks_held = true;
        }
    }
    Ok(())
}

/// Call this after [`admit`], in the step that applies the write. If it fails with [`WriteError::LockUnchecked`], a
/// clean-up has come in between, and the write must be admitted again.
pub fn check_fences(replica: &Replica, locks: &[HeldLock]) -> Result<(), WriteError> {
    for lock in locks {
        if !lock.passes_fence(replica)? {
            return Err(lock.unchecked(QuorumError::Busy));
        }
    }
    Ok(())
}

/// Waits until the later holders of these locks are sure to see what this node has written. `has_made_op` is false if
/// the write has changed nothing, or is a repeat.
pub async fn confirm<H: Host>(host: &H, locks: &[HeldLock], has_made_op: bool) -> Result<(), WriteError> {
    try_join_all(locks.iter().map(|lock| confirm_under(host, lock, has_made_op))).await.map(drop)
}

/// The write that begins a clean-up. Only the fences from before it may then be deleted.
pub(crate) fn count_cleanup() -> Vec<(Address, Write)> {
    let count = Write::Upsert(vec![Edit::Incr { field: COUNT.to_owned(), by: 1 }]);
    Vec::from_iter(Address::parse(CLEANUPS).ok().map(|address| (address, count)))
}

fn is_admitted(replica: &Replica, lock: &HeldLock) -> Result<bool, WriteError> {
    let passes = lock.passes_fence(replica)?;
    // The write could not be confirmed, and would only turn up later as a conflict.
    replica.membership().check_quorum().map_err(|cause| lock.unchecked(cause))?;
    if !are_protected(replica) {
        return Err(lock.unchecked(QuorumError::Behind));
    }
    Ok(passes)
}

/// Asks the voters first, because an invented token would lock out all real holders.
async fn raise_fence<H: Host>(host: &H, lock: &HeldLock) -> Result<(), WriteError> {
    let checked_after = host.read_replica(cleanups);
    let check = Confirmation { token: lock.token, ..Confirmation::default() };
    let confirmed = match propose(host, lock, check).await.map_err(|cause| lock.unchecked(cause))? {
        LockVerdict::NotHolder(_) => return Err(lock.lost(false)),
        verdict => verdict.lock().confirmed.clone(),
    };
    // A holder may write at another node than the one that made its grant. Its write must replace the earlier ones
    // there too, and not compete with them.
    let deadline = host.monotonic_now() + handover::WAIT;
    if !wait_until(host, deadline, || handover::has_confirmed(host, &confirmed)).await {
        return Err(lock.unchecked(QuorumError::Behind));
    }
    host.write_with(|replica| match lock.passes_fence(replica) {
        Ok(false) => lock.write_fence(Fence { token: lock.token, checked_after }),
        _ => Vec::new(),
    })
}

async fn confirm_under<H: Host>(host: &H, lock: &HeldLock, has_made_op: bool) -> Result<(), WriteError> {
    if !host.read_replica(are_protected) {
        return Err(lock.unconfirmed());
    }
    let deadline = host.monotonic_now() + CONFIRM_TIME;
    let mut confirmation = if has_made_op {
        Confirmation { token: lock.token, seq: Some(host.read_replica(Replica::own_seq)), ..Confirmation::default() }
    } else {
        cover_state(host, lock, &ConfirmedWrites::default())?
    };
    loop {
        match propose(host, lock, confirmation.clone()).await {
            Ok(LockVerdict::NotHolder(_)) if !host.planted(Mutant::HolderNotConfirmed) => return Err(lock.lost(true)),
            Ok(LockVerdict::Full(_)) | Err(_) if host.monotonic_now() >= deadline => return Err(lock.unconfirmed()),
            Ok(LockVerdict::Full(full)) => {
                confirmation = cover_state(host, lock, &full.confirmed)?;
                if confirmation.replaces.is_empty() {
                    host.sleep(CONFIRM_PAUSE).await;
                }
            }
            Ok(_) => return Ok(()),
            Err(QuorumError::Unknown | QuorumError::Busy) => host.sleep(CONFIRM_PAUSE).await,
            Err(_) => return Err(lock.unconfirmed()),
        }
    }
}

/// Makes an op, which depends on all that this node has. So its confirmation stands for the values on which a write has
/// relied, and takes the place of those `earlier` writes that have arrived.
fn cover_state<H: Host>(host: &H, lock: &HeldLock, earlier: &ConfirmedWrites) -> Result<Confirmation, WriteError> {
    let now = host.now();
    let missing = host.read_replica(|replica| replica.missing_confirmed(earlier, replica.state().clock(), now));
    let arrived = earlier.entries().filter(|entry| !missing.contains(&entry.key));
    let replaces = arrived.map(|entry| (entry.key, entry.seq)).collect();
    host.write_with(|replica| lock.write_fence(lock.read_fence(replica))).map_err(|_| lock.unconfirmed())?;
    Ok(Confirmation { token: lock.token, seq: Some(host.read_replica(Replica::own_seq)), replaces })
}

async fn propose<H: Host>(host: &H, lock: &HeldLock, confirmation: Confirmation) -> Result<LockVerdict, QuorumError> {
    match host.propose(&lock.name, QuorumRequest::Confirm(confirmation)).await? {
        QuorumReply::Lock(verdict) => Ok(verdict),
        _ => Err(QuorumError::Unknown),
    }
}

fn cleanups(replica: &Replica) -> u64 {
    replica.view(CLEANUPS).map_or(0, |view| number(&view.fields, COUNT))
}

fn number(fields: &Map<String, Json>, field: &str) -> u64 {
    fields.get(field).and_then(Json::as_u64).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_documents_of_locks_are_fences() {
        assert!(is_fence(HeldLock::new("backup", 1).fence.as_str()));
        assert!(!is_fence(CLEANUPS) && !is_fence("lock_fences/backup"));
    }
}

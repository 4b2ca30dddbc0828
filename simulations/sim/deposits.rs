//! Clients that read, change and write a balance under locks. They use the same workflows as a real node.
//!
//! A client ignores the end of its lease, as one that was paused does. It may also hand its grants to a program at
//! another node, which reads and writes at once or much later, and has no session.

use std::time::Duration;

use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::lock::{LockChange, LockVerdict, Waiter};
use folkmoot_core::engine::session::SessionToken;
use folkmoot_fleet::leases::{Grant, propose_lock_change, renew};
use folkmoot_fleet::locked_writes::{self, HeldLock};
use folkmoot_fleet::write::WriteError;
use folkmoot_fleet::{Host, handover};

use super::flows::SimHost;
use super::oracle::locked_writes::{Grants, LockedWrites};
use super::probe::Probe;
use super::rng::Rng;
use super::trace::What;
use super::world::World;

/// The number of locks that many clients want at the same time.
const BUSY_LOCKS: u64 = 2;
/// The number of locks that clients use rarely. Their fences are deleted, and their registers freed, between two uses.
const RARE_LOCKS: u64 = 6;

/// What the mark of a grant says.
#[derive(Clone, Debug)]
struct Mark {
    name: String,
    token: u64,
    confirmed: SessionToken,
    voters_version: u64,
}

#[derive(Debug, Default)]
pub struct Deposits {
    rng: Rng,
    /// The grants of all turns so far.
    earlier: Vec<Vec<Mark>>,
    history: LockedWrites,
}

impl Deposits {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "deposits"), ..Self::default() }
    }

    /// Begins the turn of a client, or a write under the grants of an earlier turn.
    pub(super) fn act(&mut self, world: &mut World, home: usize) {
        let until_us = world.plan.scenario.workload.until.as_us();
        let left = Duration::from_micros(until_us.saturating_sub(world.now_us));
        let mut rng = Rng::new(self.rng.bits());
        let recent = &self.earlier[self.earlier.len().saturating_sub(rng.between(1, 30) as usize)..];
        if let Some(grants) = rng.pick(recent).cloned().filter(|_| rng.happens(0.3)) {
            return world.begin_flow(home, None, |host| async move { deposit(&host, &grants, 1).await });
        }
        let elsewhere = rng.below(world.hosts.len() as u64) as usize;
        world.begin_flow(home, None, |host| take_turn(host, elsewhere, rng, left));
    }
}

/// Takes one or two locks, and makes some deposits, also at the host `elsewhere`. It begins none after the time `left`.
async fn take_turn(host: SimHost, elsewhere: usize, mut rng: Rng, left: Duration) {
    let end = host.monotonic_now() + left;
    let lease_ms = rng.between(200, 1_200);
    let mut grants = Vec::new();
    for _ in 0..if rng.happens(0.2) { 2 } else { 1 } {
        let number = if rng.happens(0.3) { BUSY_LOCKS + rng.below(RARE_LOCKS) } else { rng.below(BUSY_LOCKS) };
        let name = format!("account-{number}");
        grants.extend(acquire(&host, &name, lease_ms).await);
    }
    if grants.is_empty() {
        return;
    }
    let kept = grants.clone();
    host.report(move |programs, _| programs.deposits.earlier.push(kept));
    for _ in 0..rng.between(1, 4) {
        let pause_ms = if rng.happens(0.1) { 2 * lease_ms } else { rng.below(20) };
        host.sleep(Duration::from_millis(pause_ms)).await;
        if host.monotonic_now() >= end {
            break;
        }
        // Some writes change nothing. Others share their decision, and meet a renewal.
        let cents = rng.below(5) as i64;
        if rng.happens(0.3) {
            (0..3).for_each(|_| begin_deposit(&host, host.index(), &grants));
            _ = renew(&host, &grants[0].name, grants[0].token).await;
        }
        if rng.happens(0.3) {
            begin_deposit(&host, elsewhere, &grants);
        }
        deposit(&host, &grants, cents).await;
    }
    // The others die with their locks.
    if rng.happens(0.85) {
        for Mark { name, token, .. } in grants {
            _ = propose_lock_change(&host, &name, LockChange::Release { token }).await;
        }
    }
}

/// Makes a deposit at the host `index`, without waiting for it.
fn begin_deposit(host: &SimHost, index: usize, marks: &[Mark]) {
    let marks = marks.to_vec();
    host.report(move |_, world| world.begin_flow(index, None, |host| async move { deposit(&host, &marks, 1).await }));
}

async fn acquire(host: &SimHost, name: &str, lease_ms: u64) -> Option<Mark> {
    let asked = host.monotonic_now();
    let waiter = Waiter { holder: "teller".to_owned(), request: host.new_request_id(), lease_ms };
    let change = LockChange::Acquire { waiter, waits: false, expired: None };
    let Ok(LockVerdict::Granted(lock)) = propose_lock_change(host, name, change).await else { return None };
    let Ok(grant) = handover::complete_grant(host, name, lock, asked).await else {
        host.reached(Probe::GrantRefused);
        return None;
    };
    let index = host.index();
    let Grant { name, token, confirmed, .. } = grant;
    let voters_version = host.read_replica(locked_writes::voters_version);
    let mark = Mark { name: name.clone(), token, confirmed, voters_version };
    host.report(move |programs, world| {
        world.note(index, None, What::Read, || format!("a teller gets {name} under the token {token}"));
        let verdict = programs.deposits.history.granted(world, index, &name, token);
        world.record_verdict(index, verdict);
    });
    Some(mark)
}

/// Returns `None` if the node refuses the read, or has no balance.
fn read_balance(host: &SimHost, marks: &[Mark], account: &Address) -> Option<i64> {
    if !marks.iter().all(|mark| locked_writes::may_read(host, &mark.confirmed, mark.voters_version)) {
        host.reached(Probe::LockedReadRefused);
        return None;
    }
    let index = host.index();
    for Mark { name, token, .. } in marks.iter().cloned() {
        host.report(move |programs, world| {
            let verdict = programs.deposits.history.read(world, index, &name, token);
            world.record_verdict(index, verdict);
        });
    }
    host.read_replica(|replica| replica.view(account.as_str())?.fields.get("cents")?.as_i64())
}

/// Reads the balance of the first lock, and writes it back with these cents added. After a refused read it still
/// writes, as a program does that reads nothing.
async fn deposit(host: &SimHost, marks: &[Mark], cents: i64) {
    let grants = Grants::from_iter(marks.iter().map(|mark| (mark.name.clone(), mark.token)));
    let locks = Vec::from_iter(grants.iter().map(|(name, token)| HeldLock::new(name, *token)));
    let Ok(account) = Address::new("balances", &grants[0].0) else { return };
    let balance = read_balance(host, marks, &account);
    let admitted = locked_writes::admit(host, &locks).await;
    // A real node does not apply the write in the step that admits it either.
    host.sleep(Duration::from_millis(1)).await;
    if let Err(error) = admitted.and_then(|()| host.read_replica(|it| locked_writes::check_fences(it, &locks))) {
        if matches!(error, WriteError::LockLost { .. }) {
            host.reached(Probe::LateWriteFenced);
        }
        return;
    }
    let before = host.read_replica(Replica::own_seq);
    let edit = Edit::Set { field: "cents".to_owned(), value: (balance.unwrap_or_default() + cents).into() };
    if host.write_with(|_| vec![(account, Write::Upsert(vec![edit]))]).is_err() {
        return;
    }
    let (writer, seq) = host.read_replica(|replica| (replica.id(), replica.own_seq()));
    let has_made_op = seq > before;
    // The report arrives only after the confirmations have made their ops, and each lock answers only for its own.
    let ops = host.read_replica(|replica| {
        let state = replica.state();
        Vec::from_iter(state.clock().iter().map(|(slot, seq)| (*state.replica_table().id(slot), seq)))
    });
    let index = host.index();
    let id = host.new_request_id();
    host.report(move |programs, world| {
        world.note(index, None, What::Write, || format!("a teller adds {cents} under {grants:?}"));
        let verdict =
            programs.deposits.history.applied(world, index, id, grants, ops, has_made_op.then_some((writer, seq)));
        world.record_verdict(index, verdict);
    });
    match locked_writes::confirm(host, &locks, has_made_op).await {
        Ok(()) => host.report(move |programs, world| {
            world.probes.reached(Probe::LockedWriteConfirmed);
            let verdict = programs.deposits.history.acknowledged(world, index, id);
            world.record_verdict(index, verdict);
        }),
        Err(WriteError::LockLost { .. }) => host.reached(Probe::LateWriteUnconfirmed),
        Err(_) => {}
    }
}

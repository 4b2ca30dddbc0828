//! A chain of checkpoints holds the state of its node. A restored cluster is stored in one write, has nothing running,
//! and repeats no fencing token.

use std::fmt::Display;
use std::sync::Arc;

use folkmoot_core::clock::{ClusterId, Incarnation, NodeId};
use folkmoot_core::engine::checkpoint::{Checkpoint, CheckpointChain};
use folkmoot_core::engine::hooks::Hooks;
use folkmoot_core::engine::paxos::lock::{LockChange, LockVerdict, RequestId, Waiter};
use folkmoot_core::engine::paxos::{QuorumReply, QuorumRequest, Registers};
use folkmoot_core::engine::{Config, Event, Input, Now, Output, Replica};
use folkmoot_fleet::capacity::Capacity;
use folkmoot_fleet::tasks::Task;
use folkmoot_fleet::{capacity, disaster, tasks, vms};

use super::{Verdict, Violation, wrong};
use crate::disk::Disk;
use crate::keys::SimKeys;

const ORACLE: &str = "checkpoints";

pub fn check_chain(chain: &[Vec<u8>], replica: &Replica, registers: &Registers) -> Verdict {
    CheckpointChain::of(chain).and_then(CheckpointChain::verify).map_err(violation)?;
    let checkpoint = Checkpoint::load(chain).map_err(violation)?;
    let [saved, live] = [checkpoint.state(), replica.state()].map(|of| (of.digest(), of.clock_digest(), of.counts()));
    if saved != live || !checkpoint.state().floor().covers_all(replica.state().floor()) {
        return wrong(ORACLE, format!("a chain of {} files differs from the state of its node", chain.len()));
    }
    if checkpoint.registers() == registers { Ok(()) } else { wrong(ORACLE, "a chain has other registers than it got") }
}

/// Restores the same chain twice, a second apart. `lost` are the nodes of the old cluster.
pub fn check_restores(chain: &[Vec<u8>], lost: &[&Replica], mut now: Now) -> Verdict {
    let Some(config) = lost.first().map(|replica| replica.config()) else { return Ok(()) };
    let guards = lost.iter().flat_map(|replica| replica.consensus().acceptor().document_registers());
    let (mut highest, lock) = guards.map(|(name, guard)| (guard.lock.token, name)).max().unwrap_or((0, "l".into()));
    for n in 1..=2 {
        now.wall_ms += 1_000;
        let config =
            Config { incarnation: Incarnation([n; 16]), cluster_to_create: Some(ClusterId([n; 16])), ..config.clone() };
        let checkpoint = Checkpoint::load(chain).map_err(violation)?;
        let keys = Arc::new(SimKeys(NodeId([n; 32])));
        let mut replica = disaster::restore(checkpoint, config, keys, now).map_err(violation)?;
        check_first_write(&mut replica, now)?;
        check_idle(&replica)?;
        match acquire(&mut replica, &lock, now) {
            Some(token) if token > highest => highest = token,
            token => {
                return wrong(ORACLE, format!("after restore {n}, {lock} got {token:?}, but had {highest} before"));
            }
        }
    }
    Ok(())
}

fn check_first_write(replica: &mut Replica, now: Now) -> Verdict {
    let first = replica.drain().find(|output| matches!(output, Output::Persist { .. }));
    let Some(Output::Persist { ticket, write }) = first else { return wrong(ORACLE, "a restore stores nothing") };
    let mut disk = Disk::default();
    disk.in_flight.insert(ticket, write);
    disk.finish(ticket);
    let loaded = disk.load(&Hooks::default()).map_err(violation)?;
    if loaded.state.digest() != replica.state().digest() || loaded.cluster.and(loaded.log.restored_from).is_none() {
        return wrong(ORACLE, "the first write of a restore does not hold the whole new cluster");
    }
    replica.handle(Input::Persisted { ticket }, now);
    Ok(())
}

fn check_idle(replica: &Replica) -> Verdict {
    for collection in [vms::COLLECTION, tasks::COLLECTION, capacity::COLLECTION] {
        for (name, _) in replica.state().collection(collection) {
            let fields = replica.view(name).map(|view| view.fields).unwrap_or_default();
            let is_busy = match collection {
                vms::COLLECTION => vms::has_host(&fields),
                tasks::COLLECTION => Task::of(name, &fields, Vec::new()).state.is_held(),
                _ => Capacity::of(name, &fields, false)
                    .is_ok_and(|read| !read.escrow.allotted().is_nothing() || !read.placements().1.is_empty()),
            };
            if is_busy {
                return wrong(ORACLE, format!("{name} is still in use after a restore: {fields:?}"));
            }
        }
    }
    replica.members().present().next().map_or(Ok(()), |node| wrong(ORACLE, format!("{node} is still a member")))
}

/// Acquires a lock on a node that decides alone, and returns the token.
fn acquire(replica: &mut Replica, lock: &str, now: Now) -> Option<u64> {
    let waiter = Waiter { holder: "survivor".to_owned(), request: RequestId(1), lease_ms: 1_000 };
    replica.propose(lock, QuorumRequest::Lock(LockChange::Acquire { waiter, waits: false, expired: None }), now);
    loop {
        for output in Some(replica.drain().collect::<Vec<Output>>()).filter(|outputs| !outputs.is_empty())? {
            match output {
                Output::Persist { ticket, .. } => replica.handle(Input::Persisted { ticket }, now),
                Output::Emit(Event::Answered { outcome, .. }) => {
                    if let Ok(QuorumReply::Lock(LockVerdict::Granted(lock))) = *outcome {
                        return Some(lock.token);
                    }
                }
                _ => {}
            }
        }
    }
}

fn violation(error: impl Display) -> Violation {
    Violation { oracle: ORACLE, text: error.to_string() }
}

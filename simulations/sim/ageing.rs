//! A cluster that is old when the run begins, and whose nodes go on restarting.
//!
//! The last host is off since the cluster's first day. Its disk has writes that it never sent, and documents that the
//! others have deleted since. It returns when the faults have ended.

use std::ops::Bound;
use std::sync::Arc;

use folkmoot_core::clock::{Dot, Millis};
use folkmoot_core::document::Address;
use folkmoot_core::document::batch::{Dots, OpRef};
use folkmoot_core::document::plan::Write;

use folkmoot_core::engine::state::State;
use folkmoot_core::engine::{AwaitedDurability, LoadedStore, Now, Replica};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::driver::Driver;
use super::keys::SimKeys;
use super::oracle::ledger::copies;
use super::oracle::{Verdict, wrong};
use super::world::{Due, Next, World};

const DELETED: &str = "first-day/deleted";
const UNSENT: &str = "first-day/unsent";
/// The time from the begin of a clean stop to the end of the process, in µs.
const STOP_US: u64 = 30_000;
/// The share of restarts that follow a power cut.
const CRASH_P: f64 = 0.2;

/// The age of a cluster. Its last node stays off from the first day until the faults have ended.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ageing {
    /// The number of starts before the run. Their writes are put directly on the disks.
    pub generated_starts: u32,
    /// So many of these starts belong to members that have left since.
    pub replaced_members: u32,
    /// The number of restarts during the run.
    pub restarts: u16,
    /// The time between two restarts.
    pub every: Millis,
}

/// The host that is off since the first day.
pub(super) fn sleeper(world: &World) -> Option<usize> {
    let cluster = &world.plan.scenario.cluster;
    cluster.ageing.map(|_| cluster.nodes - 1).filter(|host| *host > 0)
}

/// One replica writes twice, but only its first write reaches `others`.
fn live_first_day(world: &mut World, sleeper: usize, others: &mut State) {
    let loaded = world.load(sleeper).unwrap_or_default();
    let config = world.config(sleeper, &loaded);
    let now = world.now(sleeper);
    let mut replica = Replica::new(config, world.hosts[sleeper].keys.clone(), loaded, now);
    write_earlier(world, &mut replica, DELETED, put(json!({ "n": 1 })), now);
    deliver(&replica, others);
    write_earlier(world, &mut replica, UNSENT, put(json!({ "n": 2 })), now);
    replica.flush_store(now);
    world.persist(sleeper, &mut replica);
}

fn write_earlier(world: &mut World, replica: &mut Replica, name: &str, write: Write, now: Now) {
    let before = copies(replica, &[name.to_owned()]);
    let from = replica.own_seq();
    let address = Address::parse(name).expect("the name is valid");
    replica.write(&[(address, write)], AwaitedDurability::Here, now).expect("nothing forbids the write");
    let verdict = world.ledger.record(replica, from, &before, 0);
    world.record_verdict(0, verdict);
}

pub(super) fn preset_age(driver: &mut Driver) {
    let world = &mut driver.world;
    let (Some(ageing), Some(sleeper)) = (world.plan.scenario.cluster.ageing, sleeper(world)) else {
        return;
    };
    world.record_members();
    let first_day = world.hosts[0].disk.image().shared();
    world.hosts[sleeper].disk.restore(first_day);
    let mut old = world.load(0).unwrap_or_default();
    live_first_day(world, sleeper, &mut old.state);
    for start in 0..ageing.generated_starts {
        let is_replaced = ageing.generated_starts - start <= ageing.replaced_members;
        generate_start(driver, start, sleeper, is_replaced, &mut old.state);
    }
    // These tombstones are long gone.
    let clock = old.state.clock().clone();
    old.state.raise_floor(&clock);
    let world = &mut driver.world;
    let config = world.config(0, &old);
    let now = world.now(0);
    let mut replica = Replica::new(config, world.hosts[0].keys.clone(), old, now);
    write_earlier(world, &mut replica, DELETED, Write::Delete, now);
    replica.flush_store(now);
    world.persist(0, &mut replica);
    let image = world.hosts[0].disk.image().shared();
    world.hosts[1..sleeper].iter_mut().for_each(|host| host.disk.restore(image.clone()));
    for restart in 1..=u64::from(ageing.restarts) {
        let host = world.rng.index(sleeper);
        world.at(ageing.every.as_us().saturating_mul(restart), Next::Restart { host });
    }
}

/// A real start loads the whole state. This one has an empty state, so its cost does not grow with the age.
fn generate_start(driver: &mut Driver, start: u32, hosts: usize, is_replaced: bool, into: &mut State) {
    let host = start as usize % hosts;
    let name = format!("former-{start}");
    let world = &mut driver.world;
    let node = if is_replaced { world.node_id(&name) } else { world.hosts[host].node };
    let config = world.config(host, &LoadedStore::default());
    let mut now = world.now(host);
    now.wall_ms -= 2 * world.limits.departed_ms;
    let mut replica = Replica::new(config, Arc::new(SimKeys(node)), LoadedStore::default(), now);
    if is_replaced {
        driver.programs.evictions.history.leaves(node);
        let fields = json!({ "name": name, "status": "left", "software": "simulated", "api": "gone" });
        write_earlier(world, &mut replica, &format!("members/{node}"), put(fields), now);
    } else {
        for write in [put(json!({})), Write::Delete] {
            write_earlier(world, &mut replica, &format!("starts/{name}"), write, now);
        }
    }
    deliver(&replica, into);
}

pub(super) fn begin_restart(driver: &mut Driver, host: usize) {
    let world = &mut driver.world;
    if !world.hosts[host].is_up() {
        return;
    }
    if world.rng.happens(CRASH_P) {
        driver.stop(host, true);
        return driver.start(host);
    }
    driver.world.due_at(host, driver.world.now_us + STOP_US, Due::Stopped);
}

pub(super) fn check_first_day(world: &World, replica: &Replica) -> Verdict {
    match [UNSENT, DELETED].map(|name| replica.state().is_visible(name)) {
        [false, _] if sleeper(world).is_some() => wrong("durability", "a write of the first day never arrived"),
        [_, true] => wrong("state", "a document that was deleted after the first day is back"),
        _ => Ok(()),
    }
}

fn put(fields: Json) -> Write {
    Write::Put(fields.as_object().cloned().unwrap_or_default())
}

/// Gives `state` the ops of a replica that has replaced no entry of another one.
fn deliver(writer: &Replica, state: &mut State) {
    let (Some(own), Some(slot)) = (writer.state().replica_table().slot(&writer.id()), state.intern(writer.id())) else {
        return;
    };
    let mut ops = Vec::new();
    for (document, cells) in writer.state().documents_from(Bound::Unbounded) {
        for cell in cells.cells() {
            for entry in cell.entries().filter(|entry| entry.dot.slot() == own) {
                let op = OpRef { document, key: cell.key, value: entry.value, at: entry.at, supersedes: Dots::new() };
                ops.push((entry.dot.seq(), op));
            }
        }
    }
    ops.sort_by_key(|(seq, _)| *seq);
    ops.iter().for_each(|(seq, op)| state.apply(Dot::new(slot, *seq), op));
    state.advance_clock(slot, writer.own_seq());
    state.forget_changes(u64::MAX);
}

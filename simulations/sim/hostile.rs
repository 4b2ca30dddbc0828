//! A hostile member with valid keys. [`tamper`] changes its outgoing messages, and [`attack`] sends extra ones.

use std::sync::Arc;

use folkmoot_core::clock::{Dot, HybridTime, Slot};
use folkmoot_core::document::Address;
use folkmoot_core::document::batch::{
    Batch, Dots, FullIds, OpReader, OpRef, OpWriter, OwnSlots, PeerSlots, chain_hash,
};
use folkmoot_core::document::plan::{Edit, Write};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::keys::NodeKeys;
use folkmoot_core::engine::message::{Digests, HeartbeatKind, HeartbeatStatus, LiveBatch, Message, ProcessPhase};

use super::bandwidth;
use super::driver::Driver;
use super::fault::Attack;
use super::host::Fork;
use super::rng::Rng;
use super::world::{Next, World};

/// Time between two hostile actions, µs.
const EVERY_US: u64 = 70_000;

/// Returns the messages that `from` sends to `to` in place of `message`.
pub(super) fn tamper(world: &mut World, from: usize, to: usize, message: Arc<[u8]>) -> Vec<Arc<[u8]>> {
    let host = &world.hosts[from];
    if host.speaks_next {
        let mut bytes = message.to_vec();
        bytes[0] = bytes[0].wrapping_add(1);
        return vec![bytes.into()];
    }
    match host.attack {
        None => vec![message],
        Some(Attack::Replay) if world.rng.happens(0.3) => vec![message.clone(), message],
        Some(Attack::Fork) if Message::kind(&message) == "batch" && to.is_multiple_of(2) => {
            vec![forked(world, from, &message).unwrap_or(message)]
        }
        Some(_) => vec![message],
    }
}

/// Returns a batch with the same dots as `message`, but with different content. Its signature is valid.
fn forked(world: &mut World, host: usize, message: &[u8]) -> Option<Arc<[u8]>> {
    let replica = world.hosts[host].replica()?;
    let fork = world.hosts[host].fork.as_ref()?;
    let state = replica.state();
    let table = PeerSlots::identity(state.replica_table().len());
    let Ok(Message::Batch(LiveBatch { batch, dependencies, prompt })) = Message::decode(message, &table) else {
        return None;
    };
    if let Some((first, sent)) = &fork.last
        && *first == batch.first
    {
        return Some(sent.clone());
    }
    // The fork continues right after its last batch. A new fork starts after the last batch that both histories
    // share.
    let previous = (fork.seq + 1 == batch.first).then_some(fork.head)?;
    let ops: Vec<OpRef<'_>> = OpReader::new(&batch, &table).collect::<Result<_, _>>().ok()?;
    let mut own = OpWriter::new(batch.replica, OwnSlots);
    let mut full = OpWriter::new(batch.replica, FullIds { replica_table: state.replica_table() });
    for (op, seq) in ops.iter().zip(batch.first..) {
        // A time stamp one millisecond later makes a different entry, and so a different state.
        let op = OpRef { at: HybridTime(op.at.0 + (1 << 16)), ..op.clone() };
        own.push(seq, &op);
        full.push(seq, &op);
    }
    let hash = chain_hash(&previous, &replica.id(), batch.first, batch.count, &full.into_bytes());
    let signature = world.hosts[host].keys.sign(&hash);
    let ops = own.into_bytes();
    let first = batch.first;
    let seq = batch.last();
    let batch = Batch { signature, ops: &ops, ..batch };
    let sent: Arc<[u8]> = Message::Batch(LiveBatch { batch, dependencies, prompt }).encode().into();
    world.ledger.on_fork(&replica.id(), first);
    world.hosts[host].fork = Some(Fork { seq, head: hash, last: Some((first, sent.clone())) });
    Some(sent)
}

/// Acts every `EVERY_US` while the host is hostile.
pub(super) fn attack(driver: &mut Driver, host: usize) {
    let world = &mut driver.world;
    let Some(does) = world.hosts[host].attack else { return };
    world.after(EVERY_US, Next::Attack { host });
    if !world.hosts[host].is_up() {
        return;
    }
    // A hostile member keeps writing, because the attacks `Fork`, `Replay` and `Future` need batches.
    let key = world.rng.below(8);
    if let Ok(address) = Address::new("things", &key.to_string()) {
        let edit = Edit::Set { field: "state".into(), value: driver.world.rng.below(1_000).into() };
        driver.write(host, &[(address, Write::Upsert(vec![edit]))]);
    }
    let world = &mut driver.world;
    let (Some(replica), rng) = (world.hosts[host].replica(), &mut world.rng) else { return };
    let bad = match does {
        Attack::Forge => forged(replica, rng),
        Attack::Flood => flood(replica, rng),
        Attack::Lie => lie(replica, rng),
        Attack::Fork | Attack::Replay | Attack::Future => Vec::new(),
    };
    let links: Vec<(u64, usize)> = world.network.open_links(host).map(|(id, link)| (id, link.other(host))).collect();
    // The engine has announced only the replicas that its own messages name.
    let table = world.hosts[host].replica().filter(|_| !bad.is_empty()).map(|it| it.state().replica_table());
    let announce = table.map(|table| Message::Announce(table.iter().map(|(slot, id)| (slot, *id)).collect()));
    for message in announce.map(|message| Arc::from(message.encode())).into_iter().chain(bad) {
        for (link, to) in &links {
            bandwidth::enqueue(world, host, *to, *link, message.clone());
        }
    }
}

/// A batch in the name of another node's replica.
fn forged(replica: &Replica, rng: &mut Rng) -> Vec<Arc<[u8]>> {
    let state = replica.state();
    let others: Vec<Slot> =
        state.replica_table().iter().filter(|(_, id)| id.node != replica.id().node).map(|(slot, _)| slot).collect();
    let Some(victim) = rng.pick(&others).copied() else { return Vec::new() };
    let ops = one_op(victim, state.clock().get(victim) + 1, b"forged");
    let batch =
        Batch { replica: victim, first: state.clock().get(victim) + 1, count: 1, signature: [9; 64], ops: &ops };
    vec![Message::Batch(LiveBatch { batch, dependencies: Dots::new(), prompt: false }).encode().into()]
}

/// Returns batches in the hostile member's own name. Their seqs are too far ahead to apply. Sometimes adds a
/// message of random bytes.
fn flood(replica: &Replica, rng: &mut Rng) -> Vec<Arc<[u8]>> {
    let Some(slot) = replica.state().replica_table().slot(&replica.id()) else { return Vec::new() };
    let mut messages: Vec<Arc<[u8]>> = Vec::new();
    for _ in 0..20 {
        let first = 1_000 + rng.below(1 << 30);
        let ops = one_op(slot, first, &[b'x'; 200]);
        let batch = Batch { replica: slot, first, count: 1, signature: [9; 64], ops: &ops };
        messages.push(Message::Batch(LiveBatch { batch, dependencies: Dots::new(), prompt: true }).encode().into());
    }
    if rng.happens(0.1) {
        let noise: Vec<u8> = (0..rng.below(300)).map(|_| rng.bits() as u8).collect();
        messages.push(noise.into());
    }
    messages
}

/// Returns a heartbeat with false digests and with dots that do not exist.
fn lie(replica: &Replica, rng: &mut Rng) -> Vec<Arc<[u8]>> {
    let state = replica.state();
    let slots: Vec<Slot> = state.replica_table().iter().map(|(slot, _)| slot).collect();
    let report = slots.iter().map(|slot| (*slot, state.clock().get(*slot) + 50)).collect();
    let digests = Digests { clock: u128::from(rng.bits()), state: u128::from(rng.bits()) };
    vec![
        Message::Heartbeat {
            digests,
            report,
            voters: 0,
            has_data: true,
            times: Default::default(),
            attributes: Default::default(),
            status: HeartbeatStatus {
                kind: HeartbeatKind::Steady,
                phase: ProcessPhase::Running,
                cannot_write: false,
                votes: 0,
            },
        }
        .encode()
        .into(),
    ]
}

fn one_op(slot: Slot, seq: u64, value: &[u8]) -> Vec<u8> {
    let mut writer = OpWriter::new(slot, OwnSlots);
    let key = b"\x05state\x0f";
    let at = HybridTime::from_ms(super::host::EPOCH_MS);
    writer.push(seq, &OpRef { document: "things/0", key, value: Some(value), at, supersedes: Dots::new() });
    debug_assert!(seq <= Dot::SEQ_MAX);
    writer.into_bytes()
}

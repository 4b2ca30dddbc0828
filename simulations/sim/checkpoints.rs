//! Takes chains of checkpoints at random times on random nodes, and restores one of them at the end. This sends no
//! message and plans no event, so it does not change the run.

use std::sync::Arc;

use folkmoot_core::engine::checkpoint::CheckpointMark;
use folkmoot_core::engine::paxos::Registers;

use super::oracle::checkpoints::{check_chain, check_restores};
use super::rng::Rng;
use super::world::World;

/// The longest pause after the first checkpoint. Later pauses grow, so that long runs stay cheap.
const PAUSE_US: u64 = 500_000;

#[derive(Default)]
pub(super) struct Checkpoints {
    rng: Rng,
    due_us: u64,
    taken: u64,
    host: usize,
    chain: Vec<Vec<u8>>,
    mark: Option<CheckpointMark>,
}

impl Checkpoints {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "checkpoints"), ..Self::default() }
    }

    pub(super) fn take_if_due(&mut self, world: &mut World) {
        if world.now_us < self.due_us {
            return;
        }
        if self.mark.is_none() || self.rng.happens(0.2) {
            self.host = self.rng.index(world.hosts.len());
        }
        self.taken += 1;
        self.due_us = world.now_us + self.rng.below(PAUSE_US * self.taken);
        self.take(world);
    }

    /// Restores the last chain, which lacks the latest tokens. Then checks that the chain can still be continued.
    pub(super) fn check_disaster(&mut self, world: &mut World) {
        let Self { host, chain, .. } = &*self;
        let lost: Vec<_> = world.hosts.iter().filter_map(|host| host.replica()).collect();
        if !chain.is_empty() && !world.is_large() {
            let verdict = check_restores(chain, &lost, world.now(*host));
            world.record_verdict(*host, verdict);
        }
        self.take(world);
    }

    fn take(&mut self, world: &mut World) {
        let host = self.host;
        let now = world.now(self.host);
        let Some(process) = &mut world.hosts[host].process else { return };
        let held = process.replica.consensus().acceptor().registers();
        let accepted = held.filter_map(|(name, held)| Some((name.to_string(), held.accepted.clone()?)));
        let registers = process.replica.membership().has_quorum().then_some(Arc::new(accepted.collect::<Registers>()));
        let Ok(snapshot) = process.replica.checkpoint(self.mark.as_ref(), registers.clone(), now) else { return };
        let snapshot = snapshot.finish();
        if snapshot.header.parent.is_none() {
            self.chain.clear();
        }
        self.chain.push(snapshot.to_bytes());
        self.mark = Some(snapshot.mark());
        let verdict = check_chain(&self.chain, &process.replica, &registers.unwrap_or_default());
        world.record_verdict(host, verdict);
    }
}

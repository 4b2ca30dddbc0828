//! Takes chains of checkpoints at random times on random nodes, and restores one of them at the end. This sends no
//! message and plans no event, so it does not change the run.

use std::sync::Arc;

use folkmoot_core::engine::checkpoint::Mark;
use folkmoot_core::engine::consensus::Registers;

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
    mark: Option<Mark>,
}

impl Checkpoints {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "checkpoints"), ..Self::default() }
    }
}

impl World {
    pub(super) fn checkpoint_if_due(&mut self) {
        let own = &mut self.checkpoints;
        if self.now_us < own.due_us {
            return;
        }
        if own.mark.is_none() || own.rng.happens(0.2) {
            own.host = own.rng.index(self.hosts.len());
        }
        own.taken += 1;
        own.due_us = self.now_us + own.rng.below(PAUSE_US * own.taken);
        self.take_checkpoint();
    }

    /// Restores the last chain, which lacks the latest tokens. Then checks that the chain can still be continued.
    pub(super) fn check_disaster(&mut self) {
        let Checkpoints { host, chain, .. } = &self.checkpoints;
        let lost: Vec<_> = self.hosts.iter().filter_map(|host| host.replica()).collect();
        if !chain.is_empty() && !self.is_large() {
            let verdict = check_restores(chain, &lost, self.now(*host));
            self.record_verdict(*host, verdict);
        }
        self.take_checkpoint();
    }

    fn take_checkpoint(&mut self) {
        let (host, now) = (self.checkpoints.host, self.now(self.checkpoints.host));
        let (own, Some(process)) = (&mut self.checkpoints, &mut self.hosts[host].process) else { return };
        let held = process.replica.ballots().acceptor().registers();
        let accepted = held.filter_map(|(name, held)| Some((name.to_string(), held.accepted.clone()?)));
        let registers = process.replica.has_quorum().then_some(Arc::new(accepted.collect::<Registers>()));
        let Ok(snapshot) = process.replica.checkpoint(own.mark.as_ref(), registers.clone(), now) else { return };
        if snapshot.header.parent.is_none() {
            own.chain.clear();
        }
        own.chain.push(snapshot.to_bytes());
        own.mark = Some(snapshot.mark());
        let verdict = check_chain(&own.chain, &process.replica, &registers.unwrap_or_default());
        self.record_verdict(host, verdict);
    }
}

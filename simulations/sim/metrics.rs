//! Workers that publish metrics, and clients that assign work by them.

use std::collections::BTreeMap;

use folkmoot_core::document::{Address, Write};
use folkmoot_fleet::workers;
use folkmoot_fleet::workers::metrics::Ranking;
use folkmoot_fleet::workers::{Assignment, COLLECTION, Needs, Worker, WorkerSpec, metrics, worker_of};

use super::oracle::metrics::{MetricHistory, check_spread};
use super::plain::plain;
use super::probe::Probe;
use super::rng::Rng;
use super::trace::What;
use super::workload::Transaction;
use super::world::World;

const WORKERS: [&str; 3] = ["m0", "m1", "m2"];
/// Work is assigned by this metric. The workers publish another metric more often.
const LOAD: &str = "load";
/// A run takes only a few seconds, so a metric becomes stale sooner than on real hosts.
const MAX_AGE_MS: u64 = 400;

#[derive(Debug, Default)]
pub struct Metrics {
    rng: Rng,
    published: u64,
    history: MetricHistory,
}

impl Metrics {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "metrics"), ..Self::default() }
    }

    fn assign(&mut self, workers: &[Worker]) -> Assignment {
        let ranking = Ranking { metric: LOAD.into(), max_age_ms: Some(MAX_AGE_MS), ..Ranking::default() };
        let random = (u128::from(self.rng.bits()) << 64) | u128::from(self.rng.bits());
        let assignment = workers::assign(workers, &BTreeMap::new(), &Needs::default(), usize::MAX);
        assignment.and_then(|mut it| metrics::rank(&ranking, &mut it, workers, random).map(|()| it)).unwrap_or_default()
    }

    /// A worker publishes a metric, or a client assigns work.
    pub(super) fn act(&mut self, world: &mut World, home: usize, transaction: &mut Transaction) {
        match self.rng.below(20) {
            0..3 => transaction.writes.extend(self.publish(world, home, LOAD)),
            3..10 => transaction.writes.extend(self.publish(world, home, "requests")),
            draw => self.assign_by_metric(world, home, draw == 10),
        }
    }

    fn publish(&mut self, world: &mut World, home: usize, name: &str) -> Option<(Address, Write)> {
        let address = Address::new(COLLECTION, WORKERS[self.rng.index(WORKERS.len())]).ok()?;
        let view = world.hosts[home].replica()?.view(address.as_str());
        let now_ms = world.now(home).wall_ms;
        let known = view.as_ref().map(|view| worker_of(address.id(), &view.fields, true));
        self.published += 1;
        // The lower digits make each value unique.
        let value = (self.rng.below(100) * 1_000_000 + self.published) as f64;
        let fields = view.map(|view| view.fields).unwrap_or_default();
        let mut edits = workers::register(known.as_ref(), &WorkerSpec::default(), now_ms).ok()?;
        edits.extend(metrics::publish(&fields, &[(name.to_owned(), Some(value))].into(), now_ms).ok()?);
        Some((address, Write::Upsert(edits)))
    }

    fn assign_by_metric(&mut self, world: &mut World, home: usize, is_burst: bool) {
        let (Some(replica), now) = (world.hosts[home].replica(), world.now(home)) else { return };
        let read = |id: &str| {
            let fields = replica.view(&format!("{COLLECTION}/{id}"))?.fields;
            Some(Worker { metrics: metrics::read(replica, id, &fields, now), ..worker_of(id, &fields, true) })
        };
        let workers: Vec<Worker> = WORKERS.into_iter().filter_map(read).collect();
        let assignment = self.assign(&workers);
        world.probes.reached_if(Probe::MetricStale, assignment.left_out.contains_key("stale"));
        world.probes.reached_if(Probe::AssignedByMetric, is_burst && assignment.candidates.len() > 1);
        let chosen = assignment.candidates.first().and_then(|candidate| candidate.metric);
        let detail = chosen.map_or(0, |metric| metric.value.to_bits());
        world.happened(home, None, What::Write, detail, || plain(&format!("assigns work by {chosen:?}")));
        let at = (home, world.hosts[home].generation);
        let mut verdict = self.history.assigned(at, &assignment, MAX_AGE_MS, world.now_us / 1_000);
        if is_burst {
            verdict = verdict.and_then(|()| check_spread(&std::array::from_fn(|_| self.assign(&workers))));
        }
        world.record_verdict(home, verdict);
    }
}

//! Clients that read, compute and invalidate the results of tools. They use the same cache as a real node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::engine::Replica;
use folkmoot_fleet::Host;
use folkmoot_fleet::cache::{
    Cache, CacheLimits, CacheMemory, EntryOptions, Invalidation, Key, LEASE_MAX, Lookup, Stored,
};

use super::flows::SimHost;
use super::oracle::cache::{CacheHistory, ProcessId, check_bounds};
use super::oracle::state::Shadow;
use super::oracle::{Verdict, wrong};
use super::plain::plain;
use super::probe::Probe;
use super::rng::Rng;
use super::trace::What;

use super::world::World;

const TOOLS: [&str; 2] = ["search", "fetch"];
const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const TAGS: [&str; 2] = ["red", "blue"];
/// The clients use more keys than a cache can hold.
const LIMITS: CacheLimits = CacheLimits { entries: 3, bytes: 1 << 20, ttl: Duration::from_secs(1) };

#[derive(Debug, Default)]
pub struct Caches {
    rng: Rng,
    /// The cache of each host's current process.
    memories: BTreeMap<usize, Arc<CacheMemory>>,
    calls: u64,
    history: CacheHistory,
}

/// A call of a tool.
#[derive(Clone, Debug)]
struct Call {
    key: Key,
    /// The result, if this call computes it. No other call has the same one.
    value: u64,
    tag: &'static str,
    ttl_ms: u64,
    replicate: bool,
    lease: Duration,
    takes: Duration,
    /// The caller dies during the computation, and does not release its lease.
    dies: bool,
}

impl Call {
    fn options(&self) -> EntryOptions {
        let options = EntryOptions::default().replicate(self.replicate).tag(self.tag);
        options.and_then(|options| options.ttl(Duration::from_millis(self.ttl_ms))).unwrap_or_default()
    }
}

impl Caches {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "cache"), ..Self::default() }
    }

    fn key(&mut self) -> Option<Key> {
        let text = KEYS[self.rng.index(KEYS.len()).min(self.rng.index(KEYS.len()))];
        Key::new(TOOLS[self.rng.index(TOOLS.len())], text).ok()
    }

    fn call(&mut self, key: Key) -> Call {
        self.calls += 1;
        let rng = &mut self.rng;
        Call {
            key,
            value: self.calls,
            tag: TAGS[rng.index(TAGS.len())],
            ttl_ms: rng.between(200, 2_000),
            replicate: rng.happens(0.5),
            lease: Duration::from_millis(rng.between(100, 500)),
            takes: Duration::from_millis(rng.between(0, 300)),
            dies: rng.happens(0.1),
        }
    }

    fn invalidation(&mut self, key: Key) -> Invalidation {
        let tool = key.tool().to_owned();
        let tag = TAGS[self.rng.index(TAGS.len())].to_owned();
        match self.rng.below(10) {
            0..5 => Invalidation::Key(key),
            5..8 => Invalidation::Tag { tool: self.rng.happens(0.5).then_some(tool), tag },
            8 => Invalidation::Tool(tool),
            _ => Invalidation::All,
        }
    }

    /// Gives a new process an empty cache.
    pub(super) fn on_start(&mut self, host: usize) -> Arc<CacheMemory> {
        self.memories.insert(host, Arc::new(CacheMemory::new(LIMITS)));
        self.memories[&host].clone()
    }

    /// The cache of a host's process.
    pub(super) fn at(&self, sim_host: &SimHost) -> Cache<SimHost> {
        Cache::on(sim_host.clone(), self.memories[&sim_host.index()].clone())
    }

    /// A client calls a tool through the cache, or invalidates entries.
    pub(super) fn act(&mut self, world: &mut World, home: usize) {
        let (Some(memory), Some(key)) = (self.memories.get(&home).cloned(), self.key()) else { return };
        let cache = move |sim_host| Cache::on(sim_host, memory);
        world.probes.reached(Probe::CacheAsked);
        match self.rng.below(20) {
            0 => {
                let invalidation = self.invalidation(key);

                world.begin_flow(home, None, |sim_host| invalidate(cache(sim_host), invalidation));
            }
            way => {
                let call = self.call(key);
                match way {
                    1..12 => world.begin_flow(home, None, |sim_host| look_up(cache(sim_host), call)),
                    _ => world.begin_flow(home, None, |sim_host| get_or_compute(cache(sim_host), call)),
                }
            }
        }
    }
}

/// Lets the oracle check an event. It gets the process, the writes that the process has, and the time in ms.
fn observe(host: &SimHost, check: impl FnOnce(&mut CacheHistory, ProcessId, &Shadow, u64) -> Verdict + Send + 'static) {
    let index = host.index();
    host.report(move |programs, world| {
        let Some(process) = &world.hosts[index].process else { return };
        let at = (index, world.hosts[index].generation);
        let verdict = check(&mut programs.caches.history, at, &process.shadow, world.now_us / 1_000);
        world.record_verdict(index, verdict);
    });
}

/// Runs the tool under a lease.
async fn compute(host: &SimHost, call: &Call, lease: Duration) -> u64 {
    let Call { key, value, tag, ttl_ms, .. } = call.clone();
    let index = host.index();
    let leased = key.clone();
    observe(host, move |history, _, node, _| {
        history.began(value, &key, tag, ttl_ms, node);
        Ok(())
    });
    host.report(move |programs, world| {
        let at = (index, world.hosts[index].generation);
        let now_ms = world.now_us / 1_000;
        let (verdict, took_over) = programs.caches.history.leased(at, &leased, value, now_ms, lease.as_millis() as u64);
        world.probes.reached_if(Probe::CacheLeaseTakenOver, took_over);
        world.record_verdict(index, verdict);
    });
    host.sleep(call.takes).await;
    value
}

fn ended(host: &SimHost, value: u64) {
    observe(host, move |history, at, _, now_ms| {
        history.ended(at, value, now_ms);
        Ok(())
    });
}

fn returned(host: &SimHost, key: Key, value: Option<u64>) {
    let index = host.index();
    host.report(move |_, world| {
        world.happened(index, None, What::Write, value.unwrap_or(0), || plain(&format!("hit {value:?}")))
    });
    observe(host, move |history, at, node, now_ms| match value {
        Some(value) => history.returned(at, &key, value, node, now_ms),
        None => wrong("cache", format!("{key:?} has a value that is not a number")),
    });
}

/// A client of the HTTP API looks a key up, and fills it under a short lease.
async fn look_up(cache: Cache<SimHost>, call: Call) {
    check_statistics(&cache);
    let host = &cache.host;
    match cache.lookup(&call.key, call.lease, Duration::from_secs(1)).await {
        Lookup::Hit(hit) => returned(host, call.key, hit.json.parse().ok()),
        Lookup::Fill(lease) => {
            let value = compute(host, &call, call.lease).await;
            if call.dies {
                return;
            }
            ended(host, value);
            if cache.fill(&call.key, lease, &value, &call.options()) == Ok(Stored::Invalidated) {
                host.reached(Probe::CacheFillInvalidated);
            }
        }
        Lookup::Busy | Lookup::Full => {}
    }
}

/// A program calls the library. Its computation can fail.
async fn get_or_compute(cache: Cache<SimHost>, call: Call) {
    let host = &cache.host;
    let options = call.options();
    let own = &call;
    let run = move || async move {
        let value = compute(host, own, LEASE_MAX).await;
        ended(host, value);
        if own.dies { Err(()) } else { Ok(value) }
    };
    let result = cache.get_or_compute(&call.key, &options, run).await;
    if let Some(value) = result.ok().filter(|value| *value != call.value) {
        returned(host, call.key.clone(), Some(value));
    }
}

async fn invalidate(cache: Cache<SimHost>, invalidation: Invalidation) {
    if cache.begin_invalidation(&invalidation).is_ok() {
        let replica = cache.host.read_replica(Replica::id);
        let seq = cache.host.read_replica(Replica::own_seq);
        cache.host.report(move |programs, world| {
            let dot = (world.ledger.number(&replica), seq);
            programs.caches.history.invalidated(invalidation, dot);
        });
    }
}

fn check_statistics(cache: &Cache<SimHost>) {
    let statistics = cache.statistics();
    let index = cache.host.index();
    cache.host.report(move |_, world| {
        world.probes.reached_if(Probe::CacheCopyRead, statistics.hits_from_copies > 0);
        world.probes.reached_if(Probe::CacheWaited, statistics.hits_after_wait > 0);
        world.probes.reached_if(Probe::CacheEvicted, statistics.evicted > 0);
        world.record_verdict(index, check_bounds(&statistics));
    });
}

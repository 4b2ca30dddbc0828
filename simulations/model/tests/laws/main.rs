//! Compares the product with the model: in all pairs of concurrent writes, and in random programs.
//!
//! `FOLKMOOT_PROGRAMS` sets the number of random programs, and of sampled pairs. `FOLKMOOT_SEED` chooses others.
//! `FOLKMOOT_CASE` keeps only the cases that have this text in their name.

mod cases;
mod driver;
mod faults;
mod page;
mod world;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, thread};

use folkmoot_model::Kind;
use folkmoot_model::client::{Action, Change, Route};

use cases::Case;
use faults::Faults;
use world::{REPLICAS, Step, World};

#[test]
fn sampled_pairs_merge_as_the_page_says() {
    let cases = cases::all();
    let pairs = setting("FOLKMOOT_PROGRAMS", 3_000);
    check(&cases, |case, started, rng, faults| {
        for _ in 0..pairs.div_ceil(cases.len()) {
            let [a, b] = [(); 2].map(|()| case.actions[rng.below(case.actions.len())]);
            faults.run(case, started, &pair(a, b));
        }
    });
}

/// Regression cases: pairs whose merge is easy to get wrong.
#[test]
fn pairs_that_once_failed_merge_as_the_page_says() {
    use Change::{Delete, Edit, Same, Set};
    let op = |change| Action::new(change, Route::Operations);
    let patch = |change| Action::new(change, Route::JsonPatch);
    let pairs = [
        ("Pncounter, written", op(Delete), Action::new(Set(2), Route::Put)),
        ("Undeclared used as Lww, written", op(Set(1)), op(Same)),
        ("Pncounter, written", op(Set(1)), op(Set(1))),
        ("Json, written", patch(Edit(14)), patch(Edit(12))),
        ("Text, written", Action { first: Some(Delete), ..op(Set(1)) }, op(Edit(2))),
        ("Contested(SumOfChanges), default", op(Set(1)), op(Set(1))),
    ];
    let mut cases = cases::all();
    cases.retain(|case| pairs.iter().any(|pair| pair.0 == case.name));
    assert_eq!(cases.len(), 5);
    check(&cases, |case, started, _, faults| {
        let own = pairs.iter().filter(|pair| pair.0 == case.name);
        own.for_each(|(_, earlier, later)| faults.run(case, started, &pair(*earlier, *later)));
    });
}

/// A million random programs found the first two, and they led to the third.
#[test]
fn longer_programs_that_once_failed_merge_as_the_page_says() {
    use Change::{Delete, Edit, Incr, Misfit, Same, Set, Unset};
    use Route::{JsonPatch, MergePatch, Operations, Put};
    use Step::Sync;
    let act = |at, change, route| Step::Act(at, Action::new(change, route));
    let in_key = |at, key, change, route| Step::Act(at, Action { key: Some(key), ..Action::new(change, route) });
    let programs = [
        // The removal of a missing key kept the map.
        ("Map of Lww, written", {
            let removed = [in_key(0, "b", Set(1), Operations), act(1, Unset, Operations), Sync(1, 0)];
            [&removed[..], &[Sync(0, 2), act(2, Unset, Operations), in_key(0, "a", Unset, Operations), Sync(2, 0)]]
                .concat()
        }),
        // A new map kept the counters of a map that its node did not show.
        ("Undeclared used as Map of Pncounter, written", {
            let hidden = [in_key(1, "a", Incr(-1), Operations), act(0, Misfit, JsonPatch), Sync(0, 1)];
            [&hidden[..], &[act(1, Set(1), Operations), act(0, Set(0), Operations), Sync(0, 1)]].concat()
        }),
        // A merge patch with `null` did not remove an overruled edit.
        ("Text, written", {
            let overruled = [act(1, Edit(0), Operations), act(0, Delete, Operations), act(0, Change::Other, Put)];
            [&overruled[..], &[Sync(0, 1), act(1, Unset, MergePatch), act(2, Same, Put), Sync(2, 1)]].concat()
        }),
    ];
    for (name, steps) in programs {
        let mut cases = cases::all();
        cases.retain(|case| case.name == name);
        assert_eq!(cases.len(), 1);
        check(&cases, |case, started, _, faults| faults.run(case, started, &steps));
    }
}

/// Random programs seldom have this many steps on one counter.
#[test]
fn a_creation_by_incr_keeps_exactly_the_increments_that_outlived_the_deletion() {
    use Step::{Restart, Sync};
    let act = |at, change| Step::Act(at, Action::new(change, Route::Operations));
    let add = |at| act(at, Change::Incr(4));
    let counted = [add(0), Restart(0), add(0), Sync(0, 1), Restart(0)];
    let reset = [act(1, Change::Delete), add(0), Sync(0, 1), add(1), Sync(1, 0)];
    let mut cases = cases::all();
    cases.retain(|case| ["Pncounter, written", "Pncounter, default, no document"].contains(&case.name.as_str()));
    assert_eq!(cases.len(), 2);
    check(&cases, |case, started, _, faults| faults.run(case, started, &[counted, reset].concat()));
}

/// Each action is tried as the earlier write and as the later one.
#[test]
#[ignore = "slow: millions of pairs"]
fn all_pairs_merge_as_the_page_says() {
    check(&cases::all(), |case, started, _, faults| {
        let [earlier, later] = [0, 1].map(|at| {
            let mut known = Vec::new();
            let is_new = |action: &Action| {
                let writes = started.transactions(at, *action, &mut started.client());
                let is_new = writes.is_some() && !known.contains(&writes);
                known.push(writes);
                is_new
            };
            Vec::from_iter(case.actions.iter().copied().filter(is_new))
        });
        earlier.iter().for_each(|a| later.iter().for_each(|b| faults.run(case, started, &pair(*a, *b))));
    });
}

#[test]
fn random_programs_merge_as_the_page_says() {
    check_programs(setting("FOLKMOOT_PROGRAMS", 800));
}

#[test]
#[ignore = "slow: many programs"]
fn many_random_programs_merge_as_the_page_says() {
    check_programs(setting("FOLKMOOT_PROGRAMS", 50_000));
}

fn pair(earlier: Action, later: Action) -> [Step; 4] {
    [Step::Act(0, earlier), Step::Act(1, later), Step::Sync(0, 1), Step::Sync(1, 0)]
}

fn check_programs(programs: usize) {
    // Most cases differ only in their resolver. So the types with rules of their own get more programs.
    let weight = |case: &Case| match (case.usage.kind, case.usage.inner) {
        (Kind::Map, Kind::Map) => 40,
        (_, Kind::Contested(_)) => 1,
        (Kind::Contested(_), _) => 2,
        (Kind::Pncounter | Kind::Orset | Kind::Undeclared, _) | (_, Kind::Pncounter) => 12,
        _ => 4,
    };
    let cases = cases::all();
    let total: usize = cases.iter().map(weight).sum();
    check(&cases, |case, started, rng, faults| {
        for _ in 0..(programs * weight(case)).div_ceil(total) {
            let mut steps = Vec::new();
            for _ in 0..3 + rng.below(7) {
                steps.push(Step::Act(rng.below(REPLICAS), case.usage.draw(&case.actions, &mut |n| rng.below(n))));
                if rng.below(6) == 0 {
                    steps.push(Step::Restart(rng.below(REPLICAS)));
                }
                while rng.below(5) < 2 {
                    let from = rng.below(REPLICAS);
                    steps.push(Step::Sync(from, (from + 1 + rng.below(REPLICAS - 1)) % REPLICAS));
                }
            }
            steps.extend([Step::Sync(0, 1), Step::Sync(1, 2), Step::Sync(2, 0)]);
            faults.run(case, started, &steps);
        }
    });
}

/// Starts each case, and lets `programs` run on it. Uses all processors.
fn check<'a>(cases: &'a [Case], programs: impl Fn(&'a Case, &World<'a>, &mut Rng, &mut Faults<'a>) + Sync) {
    let next = AtomicUsize::new(0);
    let seed = setting("FOLKMOOT_SEED", 1) as u64;
    let work = || {
        let mut faults = Faults::default();
        while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            let mut rng = Rng(case.name.bytes().fold(seed, |hash, byte| hash.wrapping_mul(257) ^ u64::from(byte)));
            let mut started = World::new(case);
            match started.run(&case.start) {
                Ok(()) => programs(case, &started, &mut rng, &mut faults),
                Err(fault) => faults.add(case, &fault, "at the start", Vec::new()),
            }
        }
        faults
    };
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let faults = thread::scope(|scope| {
        let threads = Vec::from_iter((0..processors).map(|_| scope.spawn(work)));
        threads.into_iter().map(|thread| thread.join().unwrap()).fold(Faults::default(), Faults::join)
    });
    faults.assert_none();
    assert!(
        cases.len() < 100 || faults.unspecified * 20 < faults.programs,
        "the model must judge 95 % of the programs"
    );
}

fn setting(name: &str, default: usize) -> usize {
    env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// SplitMix64.
struct Rng(u64);

impl Rng {
    fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) % n as u64) as usize
    }
}

//! Runs every scenario with a few seeds, and tests that the simulator itself can be trusted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::{fs, thread};

use folkmoot_core::clock::Millis;
use folkmoot_core::document::Address;
use folkmoot_core::document::plan::{Edit, Write};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_sim::exemption::Exemption;
use folkmoot_sim::fault::FaultKind;
use folkmoot_sim::probe::{Probe, Probes};
use folkmoot_sim::workload::{Kind, Recording, WorkloadGenerator};
use folkmoot_sim::{Finding, HookChoice, Plan, RunOptions, Scenario, run};

/// The minimum time limit for agreement when nodes miss live batches. It overrides a shorter `within` in the scenario.
const MISSED_WITHIN_MS: u64 = 5_000;
/// CI runs this many seeds of each scenario.
const FIRST_SEEDS: u64 = 3;
/// The deep tests run ten seeds of each scenario: this many as they are, and `RARE_SEEDS` with frequent rare paths.
const SEEDS: u64 = 6;
const RARE_SEEDS: u64 = 4;
/// The maximum number of seeds. The test runs more than `SEEDS` seeds only while some probe has not been reached.
const SEEDS_MAX: u64 = 60;

fn simulations() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

static SCENARIOS: LazyLock<Vec<Scenario>> = LazyLock::new(|| {
    let files = fs::read_dir(simulations()).unwrap().map(|file| file.unwrap().path());
    let mut files: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|e| e == "toml")).collect();
    files.sort();
    let read = |path: &PathBuf| {
        let text = fs::read_to_string(path).unwrap();
        Scenario::parse_simulated(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    };
    files.iter().map(read).collect()
});

fn scenario(name: &str) -> Scenario {
    let [scenario] = Vec::from_iter(SCENARIOS.iter().filter(|scenario| scenario.name == name))[..] else {
        panic!("exactly one scenario must have the name `{name}`");
    };
    scenario.clone()
}

/// What the tests want to know about a run that has passed.
#[derive(Clone)]
struct Passed {
    hash: u64,
    probes: Probes,
}

/// Asserts that a scenario passes with this seed. Many tests look at the same runs, so only the first to ask makes one.
fn passed(name: &str, seed: u64) -> Passed {
    type Runs = BTreeMap<(String, u64), Arc<OnceLock<Passed>>>;
    static RUNS: Mutex<Runs> = Mutex::new(BTreeMap::new());
    let once = RUNS.lock().unwrap().entry((name.to_owned(), seed)).or_default().clone();
    let make = || {
        let outcome = run(&scenario(name), seed, RunOptions::default());
        assert_eq!(outcome.finding, None, "{name} seed {seed}: {:?}", outcome.plan.drawn);
        Passed { hash: outcome.hash, probes: outcome.probes }
    };
    once.get_or_init(make).clone()
}

/// Calls `check` for every item, on all processors.
fn for_each<T: Sync>(items: &[T], check: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
            check(item);
        }
    };
    let processors = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|threads| (0..processors).for_each(|_| drop(threads.spawn(work))));
}

fn with(mutant: Mutant) -> RunOptions {
    RunOptions { hooks: HookChoice { mutant: Some(mutant), rare: 0 }, ..RunOptions::default() }
}

#[test]
fn each_exemption_quotes_the_manual() {
    let is_missing = |exemption: &&Exemption| {
        let page = fs::read_to_string(simulations().join("../docs").join(exemption.page())).unwrap();
        !without_links(&page).contains(exemption.sentence())
    };
    let missing = Vec::from_iter(Exemption::ALL.iter().filter(is_missing));
    assert!(missing.is_empty(), "the manual no longer allows {missing:?}");
}

/// A page in one line, with only the text of each link.
fn without_links(page: &str) -> String {
    let mut parts = page.split("](");
    let first = parts.next().into_iter();
    let text = String::from_iter(first.chain(parts.map(|part| part.split_once(')').map_or(part, |(_, rest)| rest))));
    Vec::from_iter(text.replace('[', "").split_whitespace()).join(" ")
}

/// Without optimization, one seed of every scenario takes minutes. The slow tests run them all.
#[test]
fn the_broadest_scenarios_pass_with_one_seed() {
    for_each(&["whole-node", "everything-at-once", "split-brain-heals"], |name| _ = passed(name, 1));
}

#[test]
#[ignore = "slow: needs an optimized build"]
fn the_first_seeds_of_each_scenario_pass() {
    for_each(&SCENARIOS, |scenario| {
        for seed in 1..=FIRST_SEEDS {
            passed(&scenario.name, seed);
        }
    });
}

#[test]
#[ignore = "slow: tries many seeds"]
fn a_seed_replays_to_the_byte() {
    for_each(&SCENARIOS, |scenario| {
        let name = &scenario.name;
        let again = run(scenario, 1, RunOptions::default());
        assert_eq!(again.hash, passed(name, 1).hash, "{name}");
        assert_ne!(again.hash, passed(name, 2).hash, "{name}");
    });
}

#[test]
#[ignore = "slow: tries many seeds"]
fn a_plan_written_down_and_read_back_is_the_same_run() {
    let stormy = scenario("everything-at-once");
    for seed in 1..=5 {
        let read_back = Scenario::parse(&Plan::new(&stormy, seed).scenario.to_toml()).unwrap();
        assert_eq!(run(&read_back, seed, RunOptions::default()).hash, passed(&stormy.name, seed).hash, "seed {seed}");
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn every_scenario_passes_and_every_probe_is_hit() {
    let probes = Mutex::new(Probes::default());
    assert!(SCENARIOS.len() as u64 * SEEDS >= 300 && SCENARIOS.len() >= 12);
    let unindexed = Mutex::new(SCENARIOS.iter().map(|scenario| scenario.name.clone()).collect::<Vec<_>>());
    let count = |(name, seed): &(String, u64)| {
        let reached = passed(name, *seed).probes;
        if reached.count(Probe::IndexScanned) > 0 {
            unindexed.lock().unwrap().retain(|other| other != name);
        }
        probes.lock().unwrap().add(&reached);
    };
    let with_seed = |seed: u64| SCENARIOS.iter().map(move |scenario| (scenario.name.clone(), seed));
    // Other tests run the seeds that once failed, and more of `whole-node`. So their events count at no cost.
    for_each(&Vec::from_iter((1..=SEEDS).flat_map(with_seed).chain(once_failed())), count);
    let met = until_all_features_have_met();
    probes.lock().unwrap().add(&met);
    println!(
        "further seeds must reach: {:?}",
        Vec::from_iter(probes.lock().unwrap().missed().into_iter().map(Probe::name))
    );
    // Any change to the engine changes what happens in a run. So a rare event may move to a later seed. The rarest,
    // `RepeatAfterRestart`, has a scenario of its own. Trying that one first saves whole rounds of the others.
    let later = SEEDS + 1..=SEEDS_MAX;
    let likely = later.clone().map(|seed| ("repeats-count-once".to_owned(), seed));
    for_each(&Vec::from_iter(likely.chain(later.flat_map(with_seed))), |further| {
        let is_needed = !probes.lock().unwrap().missed().is_empty();
        if is_needed {
            count(further);
        }
    });
    let missed: Vec<&str> = probes.into_inner().unwrap().missed().into_iter().map(Probe::name).collect();
    assert!(missed.is_empty(), "never happened: {missed:?}");
    assert_eq!(unindexed.into_inner().unwrap(), [""; 0], "these scenarios never had an index with documents");
}

#[test]
#[ignore = "slow: tries many seeds"]
fn rare_paths_taken_often_change_nothing() {
    let mut scenarios = SCENARIOS.clone();
    // This test makes nodes miss live batches. A node waits a second before it requests a missed batch.
    for expect in scenarios.iter_mut().flat_map(|scenario| &mut scenario.expects) {
        expect.within = expect.within.map(|within| Millis(within.0.max(MISSED_WITHIN_MS)));
    }
    for_each(&scenarios, |scenario| {
        for seed in SEEDS + 1..=SEEDS + RARE_SEEDS {
            let hooks = HookChoice { mutant: None, rare: 16 };
            let outcome = run(scenario, seed, RunOptions { hooks, ..RunOptions::default() });
            assert_eq!(outcome.finding, None, "{} seed {seed}: {:?}", scenario.name, outcome.plan.drawn);
        }
    });
}

#[test]
#[ignore = "slow: tries many seeds"]
fn seeds_that_once_failed_pass_now() {
    for_each(&once_failed(), |(name, seed)| _ = passed(name, *seed));
}

/// The scenarios and seeds in seeds.txt.
fn once_failed() -> Vec<(String, u64)> {
    let text = fs::read_to_string(simulations().join("seeds.txt")).unwrap();
    let lines =
        text.lines().map(|line| line.split('#').next().unwrap_or_default().trim()).filter(|line| !line.is_empty());
    let pairs = lines.map(|line| line.split_once(char::is_whitespace).unwrap());
    pairs.map(|(name, seed)| (name.to_owned(), seed.trim().parse().unwrap())).collect()
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_are_found() {
    // The tests below plant more bugs, and `just mutants` plants all.
    let bugs = [
        ("effects-follow-causes", Mutant::NoCausalWait, "causality"),
        ("effects-follow-causes", Mutant::FrontierNotSent, "causality"),
        ("effects-follow-causes", Mutant::FrontierTruncated, "causality"),
        ("effects-follow-causes", Mutant::JoinSkipsFrontier, "causality"),
        ("effects-follow-causes", Mutant::AppliedOnTimeout, "causality"),
        ("evicted-returns", Mutant::FloorIgnored, "state"),
        ("cloned-directory", Mutant::IncarnationReused, "dots"),
        ("clocks-go-wrong", Mutant::ResolvedByArrival, "conflicts"),
        ("clocks-go-wrong", Mutant::LedgerForgets, "ledger"),
        ("conflicts-settle-alike", Mutant::DetectedBeyondClock, "conflicts"),
        ("conflicts-settle-alike", Mutant::UnknownFieldLost, "state"),
        ("capacity-is-never-exceeded", Mutant::AuditSkips, "audit"),
        ("removed-stays-removed", Mutant::CheckpointForgetsDeletion, "checkpoints"),
        ("locks-bring-writes", Mutant::WritesNotAwaited, "handover"),
        ("locks-lose-no-write", Mutant::WriteNotFenced, "lock-fence"),
        ("locks-lose-no-write", Mutant::SweptFenceTrusted, "lock-fence"),
        ("locks-lose-no-write", Mutant::HolderNotConfirmed, "locked-writes"),
        ("locks-lose-no-write", Mutant::ConfirmedUnstored, "locked-writes"),
        ("locked-writes-are-slow", Mutant::ConfirmedNotAwaited, "locked-writes"),
        ("locked-writes-are-slow", Mutant::ReadNotHeldBack, "locked-writes"),
        ("warnings-outlast-holders", Mutant::ExpiryNotTold, "handover"),
        ("warnings-outlast-holders", Mutant::ReleaseEndsWarning, "handover"),
        ("clocks-go-wrong", Mutant::RoundsByWallClock, "leftovers"),
        ("tasks-are-done", Mutant::PrerequisiteNotAwaited, "tasks"),
        ("tasks-are-done", Mutant::PrerequisiteDeleted, "tasks"),
        ("locks-are-fenced", Mutant::RestoreRepeatsToken, "checkpoints"),
    ];
    for (name, mutant, oracle) in bugs {
        check_found(name, mutant, oracle);
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn a_partition_report_is_checked_against_the_planned_cut() {
    let is_reported = |seed| passed("split-brain-heals", seed).probes.count(Probe::PartitionReported) > 0;
    assert!((1..=4).any(is_reported), "the report of the partition was not checked with any of these seeds");
    for mutant in [Mutant::OtherSideForgotten, Mutant::CutForgotten] {
        check_found("split-brain-heals", mutant, "partitions");
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_reports_offline_tasks_and_their_resources_are_found() {
    let bugs = [
        ("reports-outlast-faults", Mutant::ReportDropped, "although the success of run"),
        ("reports-outlast-faults", Mutant::ReportUnsaved, "must count"),
        ("reports-outlast-faults", Mutant::ReportUnsaved, "has a receipt"),
        ("reports-outlast-faults", Mutant::LateReportWins, "went back to an earlier attempt"),
        ("reports-outlast-faults", Mutant::NeverSettled, "is not settled"),
        ("reports-outlast-faults", Mutant::OrdinaryOffline, "both have a lease"),
        ("sites-work-apart", Mutant::NeverOffline, "was not done in time"),
        ("sites-work-apart", Mutant::ProvisionalInput, "got the provisional result"),
        ("sites-work-apart", Mutant::InputLossUnflagged, "is not flagged"),
        ("restarts-repeat-no-task", Mutant::OfflineAtOnce, "was handed out twice"),
        ("tasks-fit-their-hosts", Mutant::PicksNotCounted, "of its 8 CPUs"),
        ("tasks-fit-their-hosts", Mutant::TasksNotCounted, "of its 8 CPUs"),
        ("tasks-fit-their-hosts", Mutant::TaskRoomLeaks, "stay taken"),
        ("large-tasks-get-their-turn", Mutant::RoomNotKept, "keep passing"),
    ];
    for (name, mutant, text) in bugs {
        search(name, mutant, 1..=32, |finding| finding.text.contains(text));
    }
}

/// Asserts that `oracle` finds the planted bug with its listed seed, or with one of the first 16.
fn check_found(name: &str, mutant: Mutant, oracle: &str) {
    search(name, mutant, 1..=16, |finding| finding.oracle == oracle);
}

/// Asserts that some seed gives the expected finding for a planted bug. The seed in MUTANTS.md comes first, which saves
/// the search for as long as that seed still finds the bug.
fn search(name: &str, mutant: Mutant, seeds: impl Iterator<Item = u64>, is_expected: impl Fn(&Finding) -> bool) {
    let scenario = scenario(name);
    let listed = listed_seed(name, mutant);
    let mut tried = 0;
    let finds = |seed: &u64| {
        tried += 1;
        run(&scenario, *seed, with(mutant)).finding.as_ref().is_some_and(&is_expected)
    };
    let found = listed.into_iter().chain(seeds.filter(|seed| Some(*seed) != listed)).find(finds);
    let seed = found.unwrap_or_else(|| panic!("none of {tried} seeds of {name} finds {}", mutant.name()));
    println!("{}: {name} seed {seed}, in run {tried}", mutant.name());
}

/// The seed with which MUTANTS.md says that this scenario finds the bug.
fn listed_seed(name: &str, mutant: Mutant) -> Option<u64> {
    let table = fs::read_to_string(simulations().join("MUTANTS.md")).unwrap();
    let start = format!("| `{}` |", mutant.name());
    let mut cells = table.lines().find(|row| row.starts_with(&start))?.split('|').map(str::trim);
    cells.find(|cell| *cell == name)?;
    cells.next()?.parse().ok()
}

#[test]
#[ignore = "slow: tries many seeds"]
fn nodes_show_what_the_reference_model_allows() {
    for seed in 1..=8 {
        let judged = passed("merge-laws", seed).probes.count(Probe::MergeJudged);
        assert!(judged > 50, "seed {seed}: the model judged too little");
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn the_reference_model_finds_four_wrong_merges() {
    for mutant in [
        Mutant::PutLeavesHalf,
        Mutant::ShownValueDropped,
        Mutant::CounterSetByDifference,
        Mutant::NestedObjectRewritten,
    ] {
        check_found("merge-laws", mutant, "laws");
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn merges_are_right_and_a_stable_value_as_the_base_is_found() {
    let name = "merges-find-their-base";
    let mut probes = Probes::default();
    for seed in 1..=4 {
        probes.add(&passed(name, seed).probes);
    }
    for probe in [Probe::BaseUnknown, Probe::NoBase, Probe::BaseOfThree, Probe::ChangesSummed, Probe::ChangesMerged] {
        assert!(probes.count(probe) > 0, "never happened: {}", probe.name());
    }
    let has_wrong_value = |text: &str| text.contains("wrong base") && !text.contains("wrong base err");
    search(name, Mutant::StableBase, 1..=16, |it| it.oracle == "merges" && has_wrong_value(&it.text));
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs debug assertions, for the planted bugs")]
fn a_full_session_token_that_drops_an_own_write_is_found() {
    let name = "session-tokens-fill-up";
    assert!(passed(name, 1).probes.count(Probe::SessionDroppedReads) > 0);
    search(name, Mutant::SessionCutByHash, 1..=16, |it| it.oracle == "session" && it.text.contains("its own write"));
}

#[test]
#[ignore = "slow"]
fn a_session_that_stays_behind_and_one_that_gives_up_too_early_are_found() {
    let name = "sessions-outlive-their-writes";
    passed(name, 1);
    search(name, Mutant::OnlyOwnLossTold, 1..=16, |it| it.oracle == "session" && it.text.contains("stays behind"));
    search(name, Mutant::LostUnasked, 1..=64, |it| it.oracle == "session" && it.text.contains("is lost, although"));
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_the_log_are_found() {
    for mutant in
        [Mutant::AckBeforeDisk, Mutant::TornRecordReplayed, Mutant::RecordReplayedTwice, Mutant::StoreAheadOfLog]
    {
        check_found("power-fails-everywhere", mutant, "durability");
    }
    check_found("disks-lie", Mutant::LogOutlivesStore, "durability");
    for mutant in [Mutant::RewriteLosesVotes, Mutant::FailedCommitSkipped] {
        check_found("crashes-lose-nothing-acknowledged", mutant, "durability");
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_thin_links_are_found() {
    check_found("thin-links-decide", Mutant::ControlWaits, "expectation");
    check_found("thin-links-break", Mutant::ProgressDropped, "expectation");
    check_found("thin-links-break", Mutant::KeptByName, "state");
    check_found("thin-links-break", Mutant::SurplusKept, "state");
}

#[test]
#[ignore = "slow: tries many seeds"]
fn faults_come_between_the_slices_of_a_join_and_a_half_joined_state_is_found() {
    let name = "joins-are-interrupted";
    let mut probes = Probes::default();
    for seed in 1..=8 {
        probes.add(&passed(name, seed).probes);
    }
    for probe in [Probe::StoppedInJoin, Probe::CutInJoin, Probe::FencedInJoin, Probe::WroteInJoin, Probe::DecidedInJoin]
    {
        assert!(probes.count(probe) > 0, "never happened: {}", probe.name());
    }
    check_found(name, Mutant::HalfJoinedServed, "state");
    check_found(name, Mutant::HalfJoinedFlushed, "durability");
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_the_history_are_found() {
    for mutant in [Mutant::AnyBase, Mutant::ReplacedAcrossCells, Mutant::StampBelowReplaced] {
        check_found("clocks-go-wrong", mutant, "history");
    }
    check_found("crashes-lose-nothing-acknowledged", Mutant::GapsIgnored, "history");
    check_found("replicas-are-fenced", Mutant::DiscardedReturn, "history");
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_the_indexes_are_found() {
    for (name, mutant) in
        [("indexes-follow", Mutant::IndexKeepsDeleted), ("conflicts-settle-alike", Mutant::IndexMissesResolution)]
    {
        let finding = (1..=8).find_map(|seed| Some((seed, run(&scenario(name), seed, with(mutant)).finding?)));
        println!("{}: {finding:?}", mutant.name());
        assert_eq!(finding.map(|(_, finding)| finding.oracle), Some("indexes"), "{}", mutant.name());
    }
}

#[test]
fn the_fleet_at_work_gives_the_same_result_for_the_same_seed() {
    // A swarm would turn off some kinds of work.
    let scenario = Scenario { swarm: None, ..scenario("fleet-at-work") };
    let result = |seed| {
        let outcome = run(&scenario, seed, RunOptions::default());
        assert_eq!(outcome.finding, None, "seed {seed}");
        (outcome.hash, outcome.statistics, outcome.probes)
    };
    let first = result(1);
    let other = result(2);
    assert_eq!(first, result(1));
    assert!(first.0 != other.0 && first.1 != other.1 && first.2 != other.2);
    let of_each_kind = [
        Probe::CacheCopyRead,
        Probe::MetricStale,
        Probe::MessageReceived,
        Probe::BreakerOpened,
        Probe::TaskClaimed,
        Probe::Decided,
    ];
    for probe in of_each_kind {
        assert!(first.2.count(probe) > 0, "never happened: {}", probe.name());
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_the_cache_and_the_metrics_are_found() {
    for mutant in [
        Mutant::StaleFillStored,
        Mutant::CopyOutlivesInvalidation,
        Mutant::ExpiredEntryReturned,
        Mutant::FillLeaseIgnored,
    ] {
        check_found("fleet-at-work", mutant, "cache");
    }
    check_found("fleet-at-work", Mutant::MetricsShareAge, "metrics");
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_the_messages_are_found() {
    use Mutant::{DropUntold, LateMessageSkipped, MessageOvertakes, PositionIgnored, UnreadDropped};
    for mutant in [MessageOvertakes, LateMessageSkipped, PositionIgnored, DropUntold, UnreadDropped] {
        check_found("messages-arrive", mutant, "messages");
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_the_repeats_are_found() {
    use Mutant::{ClientsPileUp, HorizonStays, LateWriteApplied, RepeatedAnywhere, RestartUnheeded};
    for mutant in [LateWriteApplied, HorizonStays, RepeatedAnywhere, RestartUnheeded, ClientsPileUp] {
        check_found("repeats-count-once", mutant, "repeats");
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_the_services_are_found() {
    for mutant in [Mutant::FailuresAddedUp, Mutant::StandbyTrusted, Mutant::NeverTakenOver, Mutant::ChecksSkipped] {
        check_found("services-are-watched", mutant, "services");
    }
    check_found("instances-are-checked", Mutant::ChecksSkipped, "instances");
}

#[test]
#[ignore = "slow: tries many seeds"]
fn the_whole_node_finds_faults_where_features_meet() {
    let bugs = [
        (Mutant::ReturningHostForgotten, "retention"),
        (Mutant::LeaseGuessed, "views"),
        (Mutant::ManualMovesAfterCrash, "vms"),
        (Mutant::ExpiredByMinority, "expiry"),
    ];
    for_each(&bugs, |&(mutant, oracle)| search("whole-node", mutant, 1..=SEEDS_MAX, |it| it.oracle == oracle));
}

#[test]
#[ignore = "slow: tries many seeds"]
fn the_whole_node_finds_a_clean_up_that_ignores_an_absent_member() {
    let scenario = scenario("whole-node");
    let bugs = [(Mutant::ExpiredMemberIgnored, Kind::Tally, "counter"), (Mutant::RenewalLost, Kind::Ttl, "retention")];
    for_each(&bugs, |&(mutant, kind, oracle)| {
        // To save time, skip the seeds without this kind of work, or without an absence that outlasts the clean-ups.
        let may_find = |seed: &u64| {
            let Scenario { workload, faults, .. } = Plan::new(&scenario, *seed).scenario;
            let mut heals = faults.iter().filter(|it| it.kind == FaultKind::Isolate).filter_map(|it| it.heal);
            workload.mix.contains_key(&kind) && heals.any(|heal| heal.0 >= 2 * workload.until.0)
        };
        search(&scenario.name, mutant, scenario.seeds().filter(may_find), |it| it.oracle == oracle);
    });
}

#[test]
#[ignore = "slow: tries many seeds"]
fn a_fold_that_waits_for_no_member_is_found() {
    check_found("members-are-forgotten", Mutant::FoldedEarly, "counter");
}

#[test]
#[ignore = "slow: tries many seeds"]
fn each_two_features_meet_in_the_whole_node() {
    let meetings = until_all_features_have_met().meetings();
    assert!(!meetings.concat().contains(&0), "{meetings:?}");
}

/// The events of the first seeds of `whole-node`, up to the seed with which each two features have met.
fn until_all_features_have_met() -> Probes {
    let mut probes = Probes::default();
    for seed in 1..=2 * SEEDS_MAX {
        probes.add(&passed("whole-node", seed).probes);
        if !probes.meetings().concat().contains(&0) {
            break;
        }
    }
    probes
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_manual_failover_are_found() {
    for mutant in [Mutant::ManualTakenOver, Mutant::AutoAtOnce] {
        check_found("vms-outlive-the-quorum", mutant, "vms");
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_quiet_links_are_found() {
    for mutant in [Mutant::SuspicionKept, Mutant::NeverSwept, Mutant::OldAnswersCount] {
        check_found("quiet-links", mutant, "members");
    }
    check_found("quiet-links", Mutant::OwnerGoesOn, "vms");
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_about_changes_of_hosts_are_found() {
    check_found("lost-voters-are-dropped", Mutant::LostVoterKept, "expectation");
    check_found("hosts-retire-in-turn", Mutant::StopsAtOnce, "expectation");
    check_found("successors-are-not-ready", Mutant::HandoverShrinks, "voters");
    check_found("hosts-restart-in-order", Mutant::SuccessorStops, "voters");
    check_found("successors-are-not-ready", Mutant::SuccessorBehind, "voters");
    check_found("only-voter-retires", Mutant::NewcomerMissed, "expectation");
    check_found("successors-come-late", Mutant::StoppedVoterAwaited, "expectation");
    check_found("successors-are-not-ready", Mutant::HandoverEndless, "voters");
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_about_absent_members_are_found() {
    check_found("relay-trees", Mutant::UnlinkedIsDown, "members");
    check_found("relay-trees", Mutant::StaleTimers, "timers");
    for mutant in [Mutant::AwayAwaited, Mutant::PutRevivesTask, Mutant::OldDocumentTrusted] {
        check_found("members-stay-away", mutant, "tasks");
    }
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs debug assertions, for the planted bugs")]
fn a_vm_that_two_hosts_run_at_once_is_found() {
    for mutant in [Mutant::OwnerGoesOn, Mutant::LeaseNotAwaited] {
        check_found("vms-run-once", mutant, "vms");
    }
}

#[test]
#[ignore = "slow: tries many seeds"]
fn eviction_needs_a_quorum_and_the_member_returns_below_the_collection_floor() {
    // Another fault could hit the host that is to be evicted.
    let scenario = Scenario { extra_faults: Some(false), ..scenario("evicted-returns") };
    let mut refused = 0;
    let mut below = 0;
    for seed in 1..=8 {
        let outcome = run(&scenario, seed, RunOptions::default());
        assert_eq!(outcome.finding, None, "seed {seed}");
        assert!(outcome.probes.count(Probe::Evicted) > 0, "seed {seed}");
        refused += outcome.probes.count(Probe::EvictionRefused);
        below += u64::from(outcome.statistics.full_paths > 0);
    }
    assert!(below >= 6, "{below} of 8 below the floor");
    // The member that is cut off must try just before it is evicted, which few seeds bring about.
    let refuses = |seed| run(&scenario, seed, RunOptions::default()).probes.count(Probe::EvictionRefused) > 0;
    assert!(refused > 0 || (9..=48).any(refuses), "no eviction was refused");
    check_found("evicted-returns", Mutant::EvictedAlone, "evictions");
}

#[test]
fn a_recording_is_replayed_in_order_from_a_step_that_the_seed_draws() {
    let step = |n: u64| {
        let edit = Edit::Incr { field: "n".into(), by: 1 };
        vec![(Address::new("steps", &n.to_string()).unwrap(), Write::Upsert(vec![edit]))]
    };
    let text = "version = 1\nname = \"r\"\n[workload]\nmix = { trace = 1 }\nuntil = \"2s\"\n";
    let mut scenario = Scenario::parse(text).unwrap();
    assert!(scenario.lacks_recording());
    scenario.workload.recording = Some(Recording((0..1_000).map(step).collect()));
    let written = |seed| {
        let mut generator = WorkloadGenerator::new(&scenario.workload, seed);
        (0..3).map(|_| generator.transaction(0).unwrap().writes[0].0.to_string()).collect::<Vec<_>>()
    };
    let number = |name: &String| name["steps/".len()..].parse::<u64>().unwrap();
    let first = written(1);
    assert_eq!(number(&first[2]), number(&first[0]) + 2);
    assert_ne!(first, written(2));
    let outcome = run(&scenario, 1, RunOptions::default());
    assert_eq!(outcome.finding, None);
    assert!(outcome.statistics.writes > 50, "{:?}", outcome.statistics);
    assert_eq!(outcome.hash, run(&scenario, 1, RunOptions::default()).hash);
}

#[test]
fn a_scenario_error_gives_the_cause_and_the_line() {
    let error = |text: &str| Scenario::parse(&format!("version = 1\nname = \"x\"\n{text}")).unwrap_err().to_string();
    assert!(
        error("[[fault]]\nat = \"1s\"\nkind = \"jump\"\n").starts_with("line 3: a fault of kind `jump` needs `ms`")
    );
    assert!(error("[[fault]]\nat = \"1s\"\nkind = \"crash\"\nnode = 9\n").contains("there is no node-10"));
    assert!(error("\n\n[[fault]]\nat = \"soon\"\n").starts_with("line 6:"));
    assert!(error("[workload]\nmix = { sett = 1 }\n").contains("unknown variant `sett`"));
    assert!(error("speed = 9\n").starts_with("line 3: unknown field `speed`"));
    assert!(error("[limits]\nchunks = 9\n").contains("there is no limit `chunks`"));
}

#[test]
#[ignore = "slow: tries many seeds"]
fn planted_bugs_of_an_old_cluster_are_found() {
    for mutant in [Mutant::BaseUnchecked, Mutant::DifferenceOnlyRaises, Mutant::DifferenceFromPresent] {
        check_found("cluster-grows-old", mutant, "state");
    }
    check_found("ended-starts-are-folded", Mutant::EndedStartsKept, "counter");
}

/// docs/limits.md has this fault. Once the node passes, move the scenario to the others.
#[test]
#[ignore = "slow: needs an optimized build"]
fn known_failure_a_disk_copy_returns_with_increments_of_a_folded_start() {
    let text = fs::read_to_string(simulations().join("known-failures/disk-copy-returns-late.toml")).unwrap();
    let finding = run(&Scenario::parse_simulated(&text).unwrap(), 1, RunOptions::default()).finding;
    assert_eq!(finding.map(|finding| finding.oracle), Some("counter"));
}

//! Reads the scenario of a run, and refuses each part that real processes cannot run or judge.

use folkmoot_core::clock::Millis;
use folkmoot_sim::fault::{FaultKind, name_of};
use folkmoot_sim::scenario::{Cluster, DiskTimes, Expectation, Network};
use folkmoot_sim::workload::Kind;
use folkmoot_sim::{Scenario, ScenarioError};
use folkmoot_terminal::exit::Error;

use crate::chaos::timeline::FLAP_MS_MIN;
use crate::source::Source;

/// What the command line adds to a scenario.
#[derive(Debug, Default)]
pub struct Setting {
    pub has_command: bool,
    pub has_disks: bool,
    pub records_history: bool,
    /// Why this process cannot make network namespaces.
    pub obstacle: Option<String>,
}

/// The keys of a part of a scenario, such as `fault.0.kind`, and what is wrong with it.
type Refusal = (String, String);

impl Source {
    /// The scenario as it runs on real processes. If no workload runs, its `rate` is 0.
    pub fn scenario(&self, setting: &Setting) -> Result<Scenario, Error> {
        let wrong = |ScenarioError { line, cause }| Error::Usage(format!("{}:{line}: {cause}", self.name));
        let mut scenario = Scenario::parse(&self.text).map_err(wrong)?;
        if !scenario.has_workload() || setting.has_command && !scenario.workload.is_in_file {
            scenario.workload.rate = 0.0;
            scenario.workload.until = Millis(0);
        }
        if let Some((keys, cause)) = refusal(&scenario, setting) {
            return Err(wrong(ScenarioError::at(&self.text, &keys, cause)));
        }
        // A swarm and extra faults make the simulator's seeds differ. A real run has exactly the parts of the scenario.
        Ok(Scenario { swarm: None, extra_faults: Some(false), ..scenario })
    }
}

/// True if the clients of the lab write.
pub fn has_clients(scenario: &Scenario) -> bool {
    scenario.workload.rate > 0.0
}

/// True if the clients of the lab make this kind of write.
pub fn has_kind(scenario: &Scenario, kind: Kind) -> bool {
    has_clients(scenario) && scenario.workload.mix.get(&kind).is_some_and(|weight| *weight > 0)
}

/// The keys of the first part that acts on single packets.
pub fn needs_packets(scenario: &Scenario) -> Option<String> {
    let network = &scenario.network;
    let usual = Network::default();
    let settings = [
        ("jitter_ms", network.jitter_ms != usual.jitter_ms && network.jitter_ms > 0.0),
        ("loss", network.loss > 0.0),
        ("duplicate", network.duplicate > 0.0),
        ("reorder", network.reorder > 0.0),
        ("kilobytes_per_s", network.kilobytes_per_s > 0),
        ("behind_nat", !network.behind_nat.is_empty()),
        ("regions", !network.regions.is_empty()),
    ];
    let setting = settings.into_iter().find(|(_, is_set)| *is_set).map(|(key, _)| format!("network.{key}"));
    setting.or_else(|| fault_kinds(scenario).find(|(_, kind)| *kind == FaultKind::Loss).map(|(keys, _)| keys))
}

fn refusal(scenario: &Scenario, setting: &Setting) -> Option<Refusal> {
    let root = || {
        let keys = needs_packets(scenario)?;
        let obstacle = setting.obstacle.as_ref()?;
        let cause = "this line acts on single packets, so each node needs its own network";
        Some((keys, format!("{cause}, but {obstacle}. Remove the line, or use `sudo` on Linux")))
    };
    let found = refused_setting(scenario).or_else(|| refused_fault(scenario, setting));
    found.or_else(|| refused_writer(scenario, setting)).or_else(|| refused_expectation(scenario)).or_else(root)
}

fn only_simulated(what: &str, reason: &str) -> String {
    format!("`chaos` cannot use {what}: {reason}. Remove it, or use `folkmoot sim run`")
}

fn refused_setting(scenario: &Scenario) -> Option<Refusal> {
    let Scenario { network, disk, cluster, limits, extra_faults, .. } = scenario;
    let usual = Cluster::default();
    let new = "real nodes begin as a new cluster, and are all ready before the run";
    let settings = [
        ("extra_faults", *extra_faults == Some(true), "it injects only the faults of the scenario"),
        ("network.drop", network.drop > 0.0, "real connections lose no messages, only packets (`loss`)"),
        ("network.notice_ms", network.notice_ms != Network::default().notice_ms, "real nodes have their own timers"),
        ("disk.sync_ms", *disk != DiskTimes::default(), "a real disk has its own speed"),
        ("limits", !limits.is_empty(), "the limits of a real node are fixed"),
        ("cluster.skew_ms", ![0, usual.skew_ms].contains(&cluster.skew_ms), "all nodes use the clock of this machine"),
        ("cluster.start_within", cluster.start_within != usual.start_within, new),
        ("cluster.bystander", cluster.bystander, new),
        ("cluster.expire_after", cluster.expire_after.is_some(), "it cannot judge the expiry of real members"),
        ("cluster.ephemeral", !cluster.ephemeral.is_empty(), "it cannot judge the expiry of real members"),
        ("cluster.previous_level", !cluster.previous_level.is_empty(), "all nodes run the same program"),
        ("cluster.manual_failover", cluster.manual_failover, "it does not change the failover of real VMs"),
        ("cluster.leased_vms", cluster.leased_vms > 0, new),
        ("cluster.earlier_starts", cluster.earlier_starts > 0, new),
        ("cluster.ageing", cluster.ageing.is_some(), new),
    ];
    let (keys, _, reason) = settings.into_iter().find(|(_, is_set, _)| *is_set)?;
    Some((keys.to_owned(), only_simulated(&format!("`{}`", keys.rsplit('.').next()?), reason)))
}

/// Each kind of fault in the scenario, with its keys.
fn fault_kinds(scenario: &Scenario) -> impl Iterator<Item = (String, FaultKind)> {
    let fixed = scenario.faults.iter().enumerate().map(|(index, fault)| (format!("fault.{index}.kind"), fault.kind));
    let drawn = scenario.storm.iter().flat_map(|storm| &storm.kinds).filter(|(_, weight)| **weight > 0);
    fixed.chain(drawn.map(|(kind, _)| (format!("storm.kinds.{kind}"), *kind)))
}

fn refused_fault(scenario: &Scenario, setting: &Setting) -> Option<Refusal> {
    use FaultKind::*;
    let impossible = fault_kinds(scenario).find_map(|(keys, kind)| {
        let reason = match kind {
            Partition | Split | Isolate | OneWay | Ring | Bridge | Flap | Swizzle | Loss | Slow => return None,
            Kill | Pause | Replace | Join | Leave => return None,
            Restore | BitFlip if setting.has_disks => return None,
            Restore | BitFlip => "with `--store memory`, a node has no disk",
            Crash => "one process cannot lose power alone, but `kill` ends it",
            DiskFull | DiskError | DiskSlow | Misdirect | LostWrite | Rewind => "the nodes use a real disk",
            Skew | Jump => "all nodes use the clock of this machine",
            Clone | Evict | Vanish | Upgrade | Hostile | Stop | Retire => "only simulated nodes have it",
        };
        Some((keys, only_simulated(&format!("the fault `{kind}`"), reason)))
    });
    let end_ms = scenario.healed_ms().max(scenario.writes_end_ms());
    let empty = scenario.faults.iter().position(|fault| {
        fault.heal.is_none() && fault.at.0 >= end_ms && !fault.kind.is_instant() && fault.kind != Kill
    });
    let cause = "this fault would end at once, because nothing happens after it: add `heal`";
    let fast = scenario.faults.iter().position(|fault| fault.period.is_some_and(|period| period.0 < FLAP_MS_MIN));
    let fast = fast.map(|at| (format!("fault.{at}.period"), format!("real links need at least {FLAP_MS_MIN}ms")));
    impossible.or(fast).or_else(|| Some((format!("fault.{}", empty?), cause.to_owned())))
}

fn refused_writer(scenario: &Scenario, setting: &Setting) -> Option<Refusal> {
    use Kind::*;
    let add_command = "Add your program: `folkmoot chaos SCENARIO -- COMMAND`";
    if !setting.has_command && !scenario.actors.is_empty() {
        return Some(("actor".to_owned(), format!("only the simulator runs actors. {add_command}")));
    }
    if !setting.has_command && scenario.expects.iter().any(|expect| expect.oracle == Expectation::Leases) {
        return Some(("expect".to_owned(), format!("`leases` tests the holder of a lock. {add_command}")));
    }
    if !setting.has_command && !has_clients(scenario) && scenario.contest.is_none() {
        let keys = if scenario.workload.is_in_file { "workload.rate" } else { "invariant" };
        return Some((keys.to_owned(), format!("nobody writes in this scenario. {add_command}")));
    }
    if setting.records_history && !has_kind(scenario, Lock) && !has_kind(scenario, Decide) {
        let cause = "`--history` would record nothing: add `lock` or `decide` to the `mix` of the workload";
        return Some(("workload.mix".to_owned(), cause.to_owned()));
    }
    scenario.workload.mix.keys().filter(|kind| has_kind(scenario, **kind)).find_map(|kind| match kind {
        Add | Batch | Contested | Count | Decide | Delete | Dispute | First | Flag | Heartbeat | Incr | Json | Load
        | Lock | MapIncr | MapSet | MapUnset | Max | Min | Put | Remove | Set | Shape | Text | Unset => None,
        Advise | Cache | Deposit | Fence | Index | Merge | Message | Metric | Model | Place | Policy | Reopen
        | Repeat | Schema | Service | Instance | Settle | Task | Trace | Vm | Key | Knowledge | Tally | Ttl | Queue
        | Fit | Reserve | Reuse | Worker => {
            let cause = only_simulated(&format!("`{kind}` in `mix`"), "only simulated clients make these writes");
            Some((format!("workload.mix.{kind}"), cause))
        }
    })
}

fn refused_expectation(scenario: &Scenario) -> Option<Refusal> {
    use Expectation::*;
    scenario.expects.iter().enumerate().find_map(|(index, expect)| {
        let reason = match expect.oracle {
            Converged | Alert | NoConflicts | Quorum | Joined | Voters | Leases => return None,
            Decided if has_kind(scenario, Kind::Lock) || has_kind(scenario, Kind::Decide) => return None,
            Decided => "it sees only the answers to `lock` and `decide` in the `mix` of a workload",
            Members => "it cannot ask all nodes about all members twice a second",
            Once | OfflineWork => "its clients do no tasks",
            FullReconcile | Rebuilt => "it cannot see this step inside a real node",
        };
        let what = format!("the expectation `{}`", name_of(expect.oracle));
        Some((format!("expect.{index}.oracle"), only_simulated(&what, reason)))
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::source::{BUILT_IN, list_built_in};

    fn read(more: &str, setting: &Setting) -> Result<Scenario, String> {
        let source = Source { name: "x.toml".into(), text: format!("version = 1\nname = \"x\"\n{more}") };
        source.scenario(setting).map_err(|error| error.to_string())
    }

    fn without_root(has_command: bool) -> Setting {
        Setting { has_command, has_disks: true, records_history: false, obstacle: Some("they need root".into()) }
    }

    #[test]
    fn a_part_that_cannot_run_or_be_judged_is_refused_with_its_line() {
        for (more, line, names) in [
            ("[network]\ndelay_ms = [1, 5]\ndrop = 0.1", 5, "`drop`"),
            ("[network]\ndelay_ms = [1, 5]\nloss = 0.1", 5, "sudo"),
            ("[[fault]]\nat = \"1s\"\nkind = \"loss\"\np = 0.1", 5, "sudo"),
            ("[[fault]]\nat = \"1s\"\nkind = \"kill\"\n[[fault]]\nat = \"1s\"\nkind = \"crash\"", 8, "`crash`"),
            ("[storm]\nevery = 9\nfrom = 0\nuntil = 99\nhold = [1, 2]\nkinds = { kill = 1, jump = 1 }", 8, "`jump`"),
            ("[workload]\nrate = 5\nmix = { set = 1, task = 1 }", 5, "`task`"),
            ("[workload]\nrate = 0", 4, "nobody writes"),
            ("[cluster]\nnodes = 3\nbystander = true", 5, "`bystander`"),
            ("[[expect]]\noracle = \"quorum\"\n[[expect]]\noracle = \"rebuilt\"", 6, "`rebuilt`"),
            ("[[expect]]\noracle = \"decided\"", 4, "`decided`"),
            ("[[actor]]\nname = \"a\"\ndocument = \"a/b\"\ndelete = true", 3, "-- COMMAND"),
        ] {
            let error = read(more, &without_root(false)).unwrap_err();
            assert!(error.starts_with(&format!("x.toml:{line}: ")) && error.contains(names), "{more}: {error}");
        }
    }

    #[test]
    fn a_flag_without_effect_is_refused() {
        let history = read("", &Setting { records_history: true, ..without_root(false) });
        assert!(history.unwrap_err().contains("--history"));
        let restore = "[[fault]]\nat = \"2s\"\nkind = \"restore\"";
        assert!(read(restore, &without_root(false)).is_ok());
        assert!(read(restore, &Setting { has_disks: false, ..without_root(false) }).unwrap_err().contains("memory"));
    }

    #[test]
    fn a_command_replaces_the_workload_unless_the_scenario_has_one() {
        let clients = |more, has_command| has_clients(&read(more, &without_root(has_command)).unwrap());
        assert_eq!([clients("", false), clients("", true), clients("[workload]", true)], [true, false, true]);
    }

    #[test]
    fn the_built_in_scenarios_need_no_root() {
        for (name, _) in BUILT_IN {
            for has_command in [*name == "leader", true] {
                let scenario = Source::read(Path::new(name)).unwrap().scenario(&without_root(has_command)).unwrap();
                assert!(scenario.name == *name && !scenario.faults.is_empty());
                assert!(list_built_in().contains(&scenario.about));
            }
        }
    }

    #[test]
    fn the_scenarios_of_just_lab_are_accepted() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let recipes = std::fs::read_to_string(root.join("justfile")).unwrap();
        let (_, recipe) = recipes.split_once("\nlab *args:").unwrap();
        let words = recipe.split_once("; do").unwrap().0.split_whitespace();
        let named = words.filter(|word| word.ends_with(".toml") && !word.contains('*')).map(|word| root.join(word));
        let own = std::fs::read_dir(root.join("simulations/chaos")).unwrap().map(|entry| entry.unwrap().path());
        for path in named.chain(own) {
            Source::read(&path).unwrap().scenario(&Setting { has_disks: true, ..Setting::default() }).unwrap();
        }
    }
}

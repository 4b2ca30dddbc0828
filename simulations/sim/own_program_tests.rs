//! Tests actors, invariants, expectations and stories as a user meets them.

use serde_json::json;

use super::actor::{Action, Actor, Change};
use super::fault::FaultKind;
use super::invariant::Invariant;
use super::plan::LIMITS;
use super::scenario::Expectation;
use super::story::Story;
use super::trace::What;
use super::validation::ALERTS;
use super::workload::Kind;
use super::{RunOptions, RunOutcome, Scenario, run, shrink};

const FAULTY: &str = include_str!("../../examples/overbooking/faulty.toml");
const FIXED: &str = include_str!("../../examples/overbooking/fixed.toml");
const HEAD: &str = "version = 1\nname = 'x'\n";
const CUT: &str = "fault = [{ at = '900ms', kind = 'isolate', node = 'node-1', heal = '3s' }]\n";
const WRITER: &str =
    "[[actor]]\nname = 'a'\nfrom = '500ms'\nuntil = '2s'\ndocument = 'jobs/{node}'\nput = \"{'n': turn}\"\n";

pub(super) fn parse(text: &str) -> Scenario {
    Scenario::parse_simulated(text).unwrap_or_else(|error| panic!("{error}"))
}

fn outcome(tables: &str) -> RunOutcome {
    run(&parse(&format!("{HEAD}{tables}")), 1, RunOptions::default())
}

#[track_caller]
fn story(tables: &str) -> Story {
    outcome(tables).story.expect("the run passed")
}

#[track_caller]
pub(super) fn assert_passes(outcome: &RunOutcome) {
    assert_eq!(outcome.story.as_ref().map(Story::to_string), None, "seed {}", outcome.seed);
}

#[test]
fn the_overbooking_is_found_told_and_shrunk() {
    let failed = run(&parse(FAULTY), 1, RunOptions::default());
    let story = failed.story.unwrap();
    assert!(story.text.starts_with("the invariant `a worker is never overbooked` does not hold for workers/ash"));
    // Three jobs of 3 CPUs are too many for 8, and both sides made some.
    assert_eq!((story.documents.len(), story.writes.len()), (4, 3), "{story}");
    assert!(story.writes.iter().any(|it| it.node == 0) && story.writes.iter().any(|it| it.node > 0), "{story}");
    assert!(story.collided && story.separated);
    assert_eq!(story.faults, ["partition node-1 | node-2 node-3, from 1.000 s to 10.000 s"]);
    assert!(failed.plan.drawn.is_empty() && failed.plan.scenario.faults.len() == 1);

    let shrunk = shrink(&failed.plan, &failed.finding.unwrap(), RunOptions::default());
    let again = run(&parse(&shrunk.scenario.to_toml()), 1, RunOptions::default());
    assert_eq!((again.finding.unwrap().oracle, again.statistics.writes), ("invariant", shrunk.writes));
    assert!((3..=4).contains(&shrunk.writes), "{}", shrunk.writes);
}

#[test]
fn a_reservation_fixes_the_overbooking_and_a_seed_repeats() {
    let outcomes = [1, 1, 2, 3].map(|seed| run(&parse(FIXED), seed, RunOptions::default()));
    for outcome in &outcomes {
        assert_passes(outcome);
        assert_eq!(outcome.statistics.writes, 2, "two jobs fit");
    }
    assert!(outcomes[0].hash == outcomes[1].hash && outcomes[0].hash != outcomes[2].hash);
}

#[test]
fn released_capacity_is_used_again() {
    let finisher = "[[actor]]\nname = 'finisher'\nif = 'size(jobs) > 0'\ndocument = 'jobs/{jobs[0].id}'\n";
    let outcome = run(&parse(&format!("{FIXED}{finisher}delete = true\nrelease = 'ash'")), 1, RunOptions::default());
    assert_passes(&outcome);
    assert!(outcome.statistics.writes > 8, "{}", outcome.statistics.writes);
}

#[test]
fn an_election_needs_a_lock() {
    let election = |how: &str| {
        format!(
            "{CUT}[[invariant]]\nname = 'one leader'\nwhen = 'healed'\ncheck = 'size(peers.filter(p, p.leads)) == 1'\n\
             [[actor]]\nname = 'a'\ndocument = 'peers/{{node}}'\npatch = \"{{'leads': true}}\"\n{how}"
        )
    };
    let story = story(&election("if = '!peers.exists(p, p.leads)'"));
    assert!(story.separated && story.documents.contains_key("peers/node-1"), "{story}");
    let locked = "from = '300ms'\nlock = { name = 'leader', keep = true }\notherwise = \"{'leads': false}\"";
    assert_passes(&outcome(&election(locked)));
}

#[test]
fn both_sides_use_up_a_rate_limit_and_break_a_rule() {
    let limit = format!(
        "{CUT}[documents]\n'limits/api' = {{ used = 0 }}\n[collections.limits.fields.used]\ntype = 'pncounter'\n\
         [[collections.limits.rules]]\nname = 'three calls'\ncheck = 'doc.used <= 3'\n\
         [[actor]]\nname = 'a'\ndocument = 'limits/api'\nif = 'doc.used < 3'\nincr = \"{{'used': 1}}\"\n"
    );
    let story = story(&limit);
    assert!(story.text.contains("the rule `three calls` does not hold for limits/api") && story.separated, "{story}");
    assert_passes(&outcome(&format!("{limit}from = '500ms'\nnodes = ['node-2']")));
}

#[test]
fn each_recipe_passes_and_its_scenario_fails_without_it() {
    macro_rules! recipes {
        ($($name:literal),*) => { [$(($name, include_str!(concat!("../../examples/recipes/", $name, ".toml")))),*] };
    }
    for (name, text) in recipes!["count", "update", "lock", "stock", "name", "leader", "wait"] {
        assert!(include_str!("../../docs/data/recipes.md").contains(&format!("examples/recipes/{name}.toml")));
        let without = text.lines().filter(|line| !line.ends_with("# recipe"));
        let without = Vec::from_iter(without.map(|line| line.trim_start_matches("# without: "))).join("\n");
        assert_passes(&run(&parse(text), 1, RunOptions::default()));
        let finding = run(&parse(&without), 1, RunOptions::default()).finding;
        assert_eq!(finding.as_ref().map(|it| it.oracle), Some("invariant"), "{name}: {finding:?}");
    }
}

#[test]
fn a_fault_hits_the_holder_and_the_story_names_its_lease() {
    let text = format!(
        "{HEAD}fault = [{{ at = '2s', kind = 'isolate', holder = 'cr*', heal = '7s' }}]\n\
             expect = [{{ oracle = 'leases' }}]\n[[actor]]\nname = 'a'\nlock = {{ name = 'cron', keep = true }}\n\
             document = 'bills/{{node}}'\npatch = \"{{'turn': turn}}\""
    );
    let right = run(&parse(&text), 1, RunOptions { record: true, ..RunOptions::default() });
    assert_passes(&right);
    let node_of = |what| right.entries.iter().find(|entry| entry.what == what).unwrap().node;
    assert_eq!([node_of(What::Fault), node_of(What::Expiry)], [node_of(What::Grant); 2]);
    let wrong = format!("{text}\n[[invariant]]\nname = 'one'\ncheck = 'size(bills) < 2'");
    let story = run(&parse(&wrong), 1, RunOptions::default()).story.unwrap();
    assert!(story.leases[0].contains("gets `cron` (token 1") && story.leases[0].contains("expired at"), "{story}");
}

#[test]
fn closures_act_check_and_shrink() {
    let mut scenario = parse(&format!("{HEAD}{CUT}"));
    scenario.actors.push(Actor::new("a", |turn| {
        let document = format!("jobs/{}-{}", turn.node, turn.number);
        let changes = vec![Change::Put(json!({}))];
        (turn.documents.len() < 4).then(|| Action { document, changes, ..Action::default() })
    }));
    scenario.invariants.push(Invariant::new("four", &["jobs"], |jobs| jobs.len() <= 4));
    let failed = run(&scenario, 1, RunOptions::default());
    assert_eq!(failed.story.unwrap().documents.len(), 5);
    assert!(shrink(&failed.plan, &failed.finding.unwrap(), RunOptions::default()).writes < failed.statistics.writes);
}

#[test]
fn a_run_that_checks_nothing_does_not_pass() {
    let invariant = "[[invariant]]\nname = 'i'\n";
    for (tables, cause) in [
        (format!("{WRITER}if = 'turn < 0'"), "the actor `a` never wrote"),
        (format!("{WRITER}if = 'doc.cpus > 0'"), "`cpus` is missing"),
        (format!("{WRITER}[collections.jobs.fields.n]\ntype = 'orset'"), "refuses its write"),
        (format!("{WRITER}{invariant}each = 'job'\ncheck = 'doc.n > 0'"), "`job` had no document"),
        (format!("{WRITER}{invariant}each = 'jobs'\ncheck = 'doc.m > 0'"), "cannot be evaluated for jobs/node-"),
        (format!("{WRITER}{invariant}check = 'size(jobs)'"), "instead of true or false"),
        (format!("{WRITER}{invariant}check = 'size(a) == 1'\n[documents.'a/1']"), "nobody wrote to its collections"),
        (format!("{WRITER}[[collections.job.rules]]\nname = 'r'\ncheck = 'doc.n > 0'"), "nobody wrote to `job`"),
        (format!("{WRITER}[[expect]]\noracle = 'decided'"), "nobody asked the voters"),
        (format!("{WRITER}[[expect]]\noracle = 'leases'"), "no lease expired"),
        (format!("{CUT}{}", WRITER.replace("500ms", "1s")), "no actor had a turn before the fault `isolate node-1`"),
        (format!("{CUT}{WRITER}turns = 1"), "no actor tried to write during a fault"),
        (format!("{}{WRITER}", CUT.replace("node = 'node-1'", "holder = 'a'")), "found no holder"),
        (format!("{WRITER}test = \"{{'n': 1}}\""), "`n` is not of type quorum"),
    ] {
        let story = story(&tables);
        assert!(story.text.contains(cause), "{tables}: {story}");
    }
}

#[test]
fn a_conflict_names_its_document_and_the_writes() {
    let writer = WRITER.replace("{node}", "1").replace("turn", "node").replace("'2s'", "'2s'\nturns = 1");
    let writer = writer.replace("500ms", "1s");
    let story = story(&format!("{CUT}{writer}nodes = ['node-1', 'node-3']\n[[expect]]\noracle = 'no-conflicts'"));
    assert!(story.text.contains("jobs/1 has a conflict in the field `n`") && story.separated, "{story}");
    assert!(story.writes.len() == 2 && story.writes.iter().any(|write| write.change.contains("\"node-3\"")), "{story}");
}

#[test]
fn a_deadline_counts_from_the_event_that_it_names() {
    let tables = |until: &str, within: &str, after: &str| {
        let writer = WRITER.replace("2s", until);
        format!("{CUT}{writer}[[expect]]\noracle = 'converged'\nwithin = '{within}'\nafter = '{after}'")
    };
    assert_eq!(story(&tables("9s", "1ms", "heal")).at_us, 3_001_000);
    let cut_off = story(&tables("2s", "900ms", "writes"));
    assert_eq!((cut_off.at_us, &cut_off.faults[..]), (2_900_000, &["isolate node-1, since 0.900 s".to_owned()][..]));
    assert!(cut_off.late && !cut_off.collided && !cut_off.writes.is_empty(), "{cut_off}");
    assert_passes(&outcome(&tables("9s", "5s", "heal")));
}

#[test]
fn a_wrong_scenario_gets_the_line_of_its_mistake() {
    let fault = "[[fault]]\nat = '1s'\nheal = '2s'\n";
    // The mistake is in the last line of each.
    for (tables, cause) in [
        (format!("{WRITER}if = 'turn >'"), "the expression `turn >` is wrong"),
        (format!("{WRITER}if = 'size(job) > 0'"), "`job` is unknown"),
        (format!("{WRITER}nodes = ['node-4']"), "there is no node-4"),
        (format!("{WRITER}nodes = ['n1']"), "there is no node `n1`"),
        (format!("{WRITER}[[actor.also]]\ndocument = 'b/{{id}}'\nput = 'nod'"), "`nod` is unknown"),
        (format!("{fault}kind = 'kill'\nnode = 'node-1'\nholder = 'a'"), "`holder` chooses the node"),
        (format!("{WRITER}release = 'ash'"), "has no limits"),
        (format!("{WRITER}[[invariant]]\nname = 'i'\ncheck = 'true'"), "reads no collection"),
        (format!("{WRITER}[[fault]]\nkind = 'kill'\nat = '3s'"), "after the last actor"),
        ("[collections.jobs.fields]\nn = { type = 'tally' }".into(), "tally"),
        ("[[collections.jobs.rules]]\nname = 'r'\ncheck = 'dco.n > 0'".into(), "`dco`"),
        ("[documents]\n'a/1' = {}\n'members/1' = {}".into(), "uses the collection `members` itself"),
        ("[collections.a.fields.n]\ntype = 'pncounter'\n[documents]\n'a/1' = { n = 'x' }".into(), "pncounter"),
        (format!("{fault}kind = 'partition'\ngroups = [['node-1', 'node-2']]"), "at least two groups"),
        (format!("{fault}kind = 'ring'"), "no effect with fewer than 4 nodes"),
        (format!("{fault}kind = 'loss'\np = 0"), "above 0"),
        ("[[fault]]\nkind = 'pause'\nat = '7s'".into(), "would end at once"),
        ("[workload]\nmix = { set = 0 }".into(), "a weight above 0"),
        ("[[expect]]\noracle = 'alert'\nkind = 'rolledback'".into(), "raises no alert"),
        ("[[expect]]\noracle = 'quorum'\nwithin = '1s'".into(), "only `converged`"),
        ("contest = { over = 'lock', lease = '5s', workers = [0] }".into(), "runs no contest"),
    ] {
        let text = format!("{HEAD}{tables}");
        let error = Scenario::parse_simulated(&text).expect_err(&tables);
        assert!(error.cause.contains(cause) && error.line == text.lines().count(), "{tables}: {error}");
    }
}

#[test]
fn no_step_has_the_debug_format_or_an_old_name() {
    let tables = "[workload]\nmix = { set = 1, lock = 1, decide = 1, fence = 1, cache = 1, metric = 1 }\nuntil = '2s'";
    let scenario = parse(&format!("{HEAD}{CUT}{tables}"));
    let entries = run(&scenario, 1, RunOptions { record: true, ..RunOptions::default() }).entries;
    assert!(entries.len() > 1_000);
    for text in entries.iter().map(|entry| &entry.text) {
        assert!(["Some(", "None", " { ", "Id(", "12D3Koo", " n0", " n1"].iter().all(|it| !text.contains(it)), "{text}");
    }
}

/// The names that serde offers in place of a wrong one.
fn offered(error: &str) -> Vec<String> {
    assert!(error.contains("unknown"), "{error}");
    error.split('`').skip(3).step_by(2).map(str::to_owned).collect()
}

#[test]
fn the_manual_lists_all_fields_of_a_scenario() {
    let tables = [
        "",
        "[cluster]",
        "[cluster.ageing]",
        "[network]",
        "[disk]",
        "[workload]",
        "[[fault]]",
        "[storm]",
        "[[expect]]",
        "[swarm]",
        "[contest]",
        "[[actor]]",
        "[actor.lock]",
        "[actor.reserve]",
        "[[actor.also]]",
        "[actor.claim]",
        "[[actor.create]]",
        "[actor.fail]",
        "[[invariant]]",
    ];
    let fields = tables.iter().flat_map(|table| {
        let parent = if table.contains("[actor.") { "[[actor]]" } else { "" };
        offered(&Scenario::parse(&format!("{HEAD}{parent}\n{table}\nwrong = 1")).unwrap_err().cause)
    });
    fn variants<T: serde::de::DeserializeOwned + std::fmt::Debug>() -> Vec<String> {
        offered(&serde_json::from_value::<T>(json!("wrong")).unwrap_err().to_string())
    }
    let kinds =
        [variants::<FaultKind>(), variants::<super::fault::Attack>(), variants::<Kind>(), variants::<Expectation>()];
    let others = LIMITS.iter().chain(&ALERTS).chain(&super::actor::VARIABLES).map(|name| (*name).to_owned());
    let names: Vec<String> = fields.chain(kinds.concat()).chain(others).collect();
    let manual = include_str!("../../docs/testing/scenarios.md");
    let is_listed = |name: &&String| ["`{}`", "[{}]", "[{}."].iter().any(|it| manual.contains(&it.replace("{}", name)));
    assert!(names.len() > 200, "{}", names.len());
    assert_eq!(names.iter().filter(|name| !is_listed(name)).collect::<Vec<_>>(), [""; 0]);
    assert!(!manual.contains(".rs"));
}

#[test]
fn an_invariant_needs_a_document_in_each_collection_but_not_at_the_end() {
    let consumer = "[[actor]]\nname = 'b'\nfrom = '4s'\nuntil = '6s'\ndocument = 'jobs/{node}'\ndelete = true\n";
    let invariant = |check: &str| format!("[[invariant]]\nname = 'i'\nwhen = 'healed'\ncheck = '{check}'\n");
    assert_passes(&outcome(&format!("{CUT}{WRITER}{consumer}{}", invariant("size(jobs) == 0"))));
    let unused = story(&format!("{CUT}[collections.job]\n{WRITER}{}", invariant("size(job) <= size(jobs)")));
    assert!(unused.text.contains("`job` had no document"), "{unused}");
}

//! Tests actors that create, claim and finish tasks, as a user meets them.

use serde_json::json;

use super::actor::{Action, Actor, Claim, Ended, TaskSpec};
use super::invariant::{Invariant, When};
use super::own_program_tests::{assert_passes, parse};
use super::{RunOptions, RunOutcome, Scenario, run};

/// One voter, and two laptops that do not vote.
const TEAM: &str = "version = 1\nname = 'x'\ncluster = { non_voting = ['node-2', 'node-3'] }\n";
const ALL_DONE: &str =
    "[[invariant]]\nname = 'all done'\nwhen = 'healed'\neach = 'tasks'\ncheck = \"doc.state == 'done'\"\n";

/// Creates the task `a` at the voter.
fn planner(spec: &str) -> String {
    format!(
        "[[actor]]\nname = 'planner'\nnodes = ['node-1']\nfrom = '500ms'\nturns = 1\n\
         create = [{{ id = 'a', spec = \"{spec}\" }}]\n"
    )
}

/// A worker on each laptop. Further keys can follow.
fn workers(claim: &str) -> String {
    format!("[[actor]]\nname = 'w'\nnodes = ['node-2', 'node-3']\nevery = '100ms'\nclaim = {{ {claim} }}\n")
}

fn at_end(check: &str) -> String {
    format!("[[invariant]]\nname = 'right'\nwhen = 'healed'\ncheck = \"{check}\"\n")
}

fn outcome(text: &str, seed: u64) -> RunOutcome {
    run(&parse(text), seed, RunOptions::default())
}

fn breaks(outcome: &RunOutcome, invariant: &str) -> bool {
    outcome.finding.as_ref().is_some_and(|it| it.text.starts_with(&format!("the invariant `{invariant}` does not")))
}

fn team_of_the_manual() -> &'static str {
    let manual = include_str!("../../docs/testing/simulator.md");
    let start = manual.find("# folkmoot sim run team.toml").expect("the manual has the example");
    manual[start..].split("```").next().unwrap_or_default()
}

#[test]
fn an_offline_task_runs_on_both_sides_so_its_effect_must_be_idempotent() {
    let faulty = team_of_the_manual().replace("invoices/{task.id}", "invoices/{node}-{turn}");
    let failed = outcome(&faulty, 1);
    assert!(breaks(&failed, "each order has one invoice"), "{:?}", failed.finding);
    let story = failed.story.unwrap();
    assert!(story.separated && story.writes.iter().any(|write| write.node == 1), "{story}");
}

#[test]
fn the_team_of_the_manual_passes_and_a_seed_repeats() {
    let [first, again] = [1, 1].map(|seed| outcome(team_of_the_manual(), seed));
    assert_passes(&first);
    assert_eq!((first.hash, first.statistics), (again.hash, again.statistics));
}

#[test]
fn a_laptop_without_its_voter_does_offline_tasks_and_leaves_the_others() {
    let text = format!(
        "{TEAM}fault = [{{ at = '1500ms', kind = 'isolate', node = 'node-2', heal = '16s' }}]\n\
         [[actor]]\nname = 'planner'\nnodes = ['node-2']\nfrom = '2s'\nturns = 1\n\
         create = [{{ id = 'ordinary' }}, {{ id = 'offline', spec = \"{{'offline': true}}\" }}]\n\
         [[actor]]\nname = 'w'\nnodes = ['node-2']\nclaim = {{}}\nuntil = '20s'\ncomplete = '[token > 0, now_ms > 16000]'\n\
         [[actor]]\nname = 'reader'\nnodes = ['node-2']\ndocument = 'seen/offline'\nput = '{{}}'\n\
         if = \"tasks.exists(t, t.id == 'offline' && t.state == 'done' && t.provisional)\"\n{}",
        at_end("tasks.map(t, t.result) == [[false, false], [true, true]]")
    );
    assert_passes(&outcome(&text, 1));
}

/// The fault hits the worker shortly before its report, so the other laptop does the task again.
fn assert_repeat_is_found(kind: &str) {
    let scenario = |effect: &str, count: &str| {
        format!(
            "{TEAM}fault = [{{ at = '2950ms', kind = '{kind}', holder = 'tasks/*', heal = '6s' }}]\n\
             collections.totals.fields = {{ count.type = 'pncounter', orders.type = 'orset' }}\n\
             {}{}document = 'totals/all'\n{effect}\n{}{ALL_DONE}",
            planner("{}"),
            workers("work = '2s'"),
            at_end(&format!("{count} == 1 && tasks[0].attempt == 2")),
        )
    };
    let failed = outcome(&scenario("incr = \"{'count': 1}\"", "totals[0].count"), 1);
    assert!(breaks(&failed, "right"), "{:?}", failed.finding);
    assert_eq!(failed.story.unwrap().documents["totals/all"]["count"], 2);
    assert_passes(&outcome(&scenario("add = \"{'orders': task.id}\"", "size(totals[0].orders)"), 1));
}

#[test]
fn an_effect_that_a_crash_repeats_is_found() {
    assert_repeat_is_found("crash");
}

#[test]
fn an_effect_that_a_partition_repeats_is_found() {
    assert_repeat_is_found("isolate");
}

#[test]
fn long_work_needs_renewals() {
    let scenario = |renew: bool| {
        let workers = workers(&format!("work = '3s', renew = {renew}"));
        format!("{TEAM}{}{workers}until = '3s'\n{}", planner("{}"), at_end("tasks[0].attempt == 1"))
    };
    assert_passes(&outcome(&scenario(true), 1));
    assert!(breaks(&outcome(&scenario(false), 1), "right"));
}

#[test]
fn a_failed_attempt_is_retried_unless_it_says_otherwise() {
    for (retry, end) in [(true, "['done', 2, null]"), (false, "['failed', 1, 'no luck with a']")] {
        let fail =
            format!("fail = {{ if = 'task.attempt == 1', error = 'no luck with {{task.id}}', retry = {retry} }}");
        let check = at_end(&format!("tasks.map(t, [t.state, t.attempt, t.error]) == [{end}]"));
        assert_passes(&outcome(&format!("{TEAM}{}{}{fail}\n{check}", planner("{'backoff_ms': 100}"), workers("")), 1));
    }
}

#[test]
fn a_task_waits_for_its_prerequisite_and_for_a_laptop_that_it_fits() {
    let text = format!(
        "{TEAM}capacity = {{ node-2.cpus = 2, node-3.cpus = 8 }}\n\
         [[actor]]\nname = 'planner'\nnodes = ['node-1']\nturns = 1\ncreate = [\n\
           {{ id = 'a', spec = \"{{'payload': 1, 'needs': {{'cpus': 4}}}}\" }},\n\
           {{ id = 'b', spec = \"{{'payload': 10, 'needs': {{'cpus': 4}}, 'after': ['a'], 'priority': 1}}\" }},\n\
           {{ id = 'c', spec = \"{{'needs': {{'cpus': 9}}}}\" }}]\n\
         {}complete = 'task.payload + sum(task.results.map(id, task.results[id]))'\n{}",
        workers(""),
        at_end("tasks.map(t, [t.result, t.worker]) == [[1, 'w-node-3'], [11, 'w-node-3'], [null, null]]")
    );
    assert_passes(&outcome(&text, 1));
}

#[test]
fn a_worker_stops_if_its_task_is_cancelled_or_takes_too_long() {
    let cancel = "[[actor]]\nname = 'c'\nnodes = ['node-1']\nfrom = '2s'\nturns = 1\ndocument = 'tasks/a'\n\
                  patch = \"{'cancel': true}\"\n";
    for (spec, others, state) in [("{}", cancel, "cancelled"), ("{'timeout_ms': 500, 'max_attempts': 1}", "", "failed")]
    {
        let check = at_end(&format!("tasks[0].state == '{state}'"));
        assert_passes(&outcome(&format!("{TEAM}{}{}{others}{check}", planner(spec), workers("work = '3s'")), 1));
    }
}

#[test]
fn the_id_of_a_deleted_task_is_used_again() {
    let text = format!(
        "{TEAM}{}{}document = 'runs/{{task.attempt_id}}'\nput = '{{}}'\n\
         [[actor]]\nname = 'cleaner'\nnodes = ['node-3']\ndocument = 'tasks/a'\ndelete = true\n\
         if = \"has(doc.state) && doc.state == 'done'\"\n{}",
        planner("{}").replace("turns = 1\n", ""),
        workers(""),
        at_end("size(runs) > 2")
    );
    assert_passes(&outcome(&text, 1));
}

#[test]
fn closures_create_claim_and_report() {
    let mut scenario = Scenario::parse(TEAM).unwrap();
    scenario.actors.push(Actor::new("planner", |turn| {
        let spec = TaskSpec { queue: "sums".into(), payload: json!(turn.node), ..TaskSpec::default() };
        (turn.number == 1).then(|| Action { create: vec![(format!("of-{}", turn.node), spec)], ..Action::default() })
    }));
    let mut worker = Actor::new("worker", |turn| {
        let result = json!(turn.task?.payload.as_u64()? * 2);
        Some(Action { report: Some(Ended::Done { result }), ..Action::default() })
    });
    worker.claim = Some(Claim { queue: "sums".into(), ..Claim::default() });
    scenario.actors.push(worker);
    let mut doubled = Invariant::new("doubled", &["tasks"], |tasks| {
        Vec::from_iter(tasks.values().map(|task| task["result"].as_u64())) == [Some(0), Some(2), Some(4)]
    });
    doubled.when = When::Healed;
    scenario.invariants.push(doubled);
    assert_passes(&run(&scenario, 1, RunOptions::default()));
}

#[test]
fn a_mistake_about_tasks_fails_the_run() {
    for (tables, cause) in [
        (planner("{'qeue': 'a'}"), "unknown field `qeue`"),
        (planner("{'max_attempts': 0}"), "a task can have 1 to 1000 attempts"),
        (planner("{'after': ['b']}"), "the prerequisite `b` does not exist"),
        (planner("{}") + &workers("queue = 'other'"), "never wrote. In its last turn, the queue `other` had no task"),
        (planner("{}") + &workers("") + "if = 'false'\ndocument = 'a/1'\nput = '{}'", "the actor `w` never wrote"),
    ] {
        let story = outcome(&format!("{TEAM}{tables}"), 1).story.expect(&tables);
        assert!(story.text.contains(cause), "{tables}: {story}");
    }
}

#[test]
fn a_wrong_actor_gets_the_line_of_its_mistake() {
    let actor = "[[actor]]\nname = 'a'\n";
    // The mistake is in the last line of each.
    for (tables, cause) in [
        (format!("{actor}claim = {{ lease = '1ms' }}"), "a lease is from 100ms to 24h"),
        (format!("{actor}claim = {{ queue = '' }}"), "valid name for a queue"),
        (format!("{actor}lock.name = 'l'\nclaim = {{}}"), "a `lock` or a `claim`, but not both"),
        (format!("{actor}claim = {{}}\ncomplete = 'doc.n'"), "`doc` is unknown"),
        (format!("{actor}create = [{{ id = '{{task.id}}' }}]"), "`task` is unknown"),
        (format!("{actor}create = [{{ id = 'a' }}]\ncomplete = '1'"), "`complete` needs a `claim`"),
        (format!("{actor}create = [{{ id = 'a' }}]\nfail.error = 'no'"), "`fail` needs a `claim`"),
        (format!("workload.mix.queue = 1\n{actor}claim = {{}}"), "remove `queue` from its `mix`"),
    ] {
        let text = format!("{TEAM}{tables}");
        let error = Scenario::parse_simulated(&text).expect_err(&tables);
        assert!(error.cause.contains(cause) && error.line == text.lines().count(), "{tables}: {error}");
    }
    let without_document = Scenario::parse(&format!("{TEAM}{actor}claim = {{}}\nput = '{{}}'")).unwrap_err();
    assert!(without_document.cause.contains("needs a `document`"), "{without_document}");
}

#[test]
fn a_scenario_with_tasks_reads_back_as_it_was_written() {
    let scenario = parse(&format!("{TEAM}{}{}fail.error = 'no'\ncomplete = '1'", planner("{}"), workers("")));
    assert_eq!(parse(&scenario.to_toml()).actors, scenario.actors);
}

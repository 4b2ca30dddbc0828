//! `folkmoot chaos SCENARIO -- COMMAND`: its verdicts, and the processes that it leaves.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::harness::{Cluster, Ended, Reaped, program, run_with_input, until};

const LIMIT: Duration = Duration::from_secs(120);
const SPLIT: &str = r#"
fault = [{ at = "1s", kind = "partition", groups = [["node-1"], ["node-2", "node-3"]], heal = "4s" }]
"#;
/// Writes for ever, to a document of its own.
const WORKER: &str = r#"while sleep 0.2; do "$F" put "seen/$FOLKMOOT_NODE" '{"n":1}' 2> /dev/null; done"#;

/// Runs a shell script under a scenario. Returns the report, and the JUnit XML.
pub(super) async fn chaos(scenario: &str, flags: &[&str], script: &str) -> (Ended, Value, String) {
    let _room = Cluster::busy().await;
    let dir = tempfile::tempdir().unwrap();
    let [file, junit] = ["x.toml", "junit.xml"].map(|name| dir.path().join(name).display().to_string());
    fs::write(&file, format!("version = 1\nname = \"x\"\n{scenario}")).unwrap();
    let command: &[&str] = if script.starts_with("./") { &["--", script] } else { &["--", "sh", "-c", script] };
    let words = [&["chaos", "--json", &file, "--junit", &junit], flags, command].concat();
    let folkmoot = program().get_program().display().to_string();
    // The token of the user's real cluster must not reach the command.
    let ended = run_with_input(&words, &[("F", &folkmoot), ("FOLKMOOT_TOKEN", "secret")], "", LIMIT).await;
    let report = serde_json::from_str(&ended.stdout).unwrap_or_else(|_| panic!("{ended:?}"));
    (ended, report, fs::read_to_string(junit).unwrap())
}

/// The name and the findings of each check that failed.
fn failures(report: &Value) -> Vec<String> {
    let failed = report["verdicts"].as_array().unwrap().iter().filter(|it| it["wrong"] != serde_json::json!([]));
    failed.map(|verdict| format!("{}: {}", verdict["oracle"].as_str().unwrap(), verdict["wrong"])).collect()
}

#[track_caller]
pub(super) fn assert_failures(report: &Value, expected: &[&str]) {
    let found = failures(report);
    assert!(found.len() == expected.len() && found.iter().zip(expected).all(|(a, b)| a.contains(b)), "{found:#?}");
}

#[tokio::test]
#[ignore = "slow: runs a scenario in real time"]
async fn a_worker_that_never_ends_passes_and_its_expectations_are_checked() {
    let expect = r#"expect = [{ oracle = "no-conflicts" }, { oracle = "quorum" }, { oracle = "joined" },
        { oracle = "converged", within = "20s", after = "heal" }]"#;
    let script = format!("echo \"hello from $FOLKMOOT_NODE$FOLKMOOT_TOKEN.\"; {WORKER}");
    let (ended, report, junit) = chaos(&format!("{expect}{SPLIT}"), &[], &script).await;
    ended.ok();
    assert!(ended.stderr.contains("node-3 | hello from node-3.\n"), "{}", ended.stderr);
    assert!(junit.contains("failures=\"0\"") && report["acknowledged"] == 0, "{junit}{report}");
    assert_eq!(report.to_string().matches("expected: ").count(), 4, "{report}");
    assert_eq!(report["overruled"]["writes"], 0, "{report}");
}

#[tokio::test]
#[ignore = "slow: runs a scenario in real time"]
async fn a_run_that_passes_counts_each_overruled_write_once() {
    // One node of each side writes both fields of `jobs/1`, so one write loses. The sides agree about `jobs/2`.
    let script = r#"until "$F" status --json | grep -q '"partitioned": *true'; do sleep 0.2; done
        [ $FOLKMOOT_NODE = node-3 ] && exec sleep 600
        "$F" put jobs/1 "{\"owner\":\"$FOLKMOOT_NODE\",\"host\":\"$FOLKMOOT_NODE\"}"
        "$F" put jobs/2 '{"owner":"nobody"}'; sleep 600"#;
    let (ended, report, _) = chaos(&SPLIT.replace("4s", "12s"), &[], script).await;
    ended.ok();
    let expected = serde_json::json!({ "writes": 1, "documents": 1, "examples": ["jobs/1"], "is_partial": false });
    assert_eq!(report["overruled"], expected);
    assert_eq!(report["invariants"], 0);
}

#[tokio::test]
#[ignore = "slow: simulates five scenarios"]
async fn the_simulator_runs_each_built_in_scenario() {
    let names = ["split-brain", "no-quorum", "restarts", "pauses", "leader"];
    let ended = run_with_input(&[&["sim", "run", "--seeds", "1"], &names[..]].concat(), &[], "", LIMIT).await;
    assert!(ended.ok().contains("5 seeds, 0 failed"), "{ended:?}");
    run_with_input(&["sim", "replay", "leader", "--seed", "1"], &[], "", LIMIT).await.ok();
    let wrong = run_with_input(&["sim", "run", "splitbrain"], &[], "", LIMIT).await;
    assert!(names.iter().all(|name| wrong.failed(2).contains(name)), "{wrong:?}");
}

#[tokio::test]
#[ignore = "slow: runs a scenario in real time"]
async fn a_conflict_and_a_missed_deadline_fail_with_their_story() {
    let scenario = r#"expect = [{ oracle = "no-conflicts" }, { oracle = "converged", within = "1ms", after = "heal" }]
        collections.seats.fields.holder = { type = "contested", resolver = "manual" }"#;
    // Any two writes can collide without a fault, and the story would rightly say so. Therefore one node of each side
    // writes, and only when it has noticed the split.
    let script = r#"until "$F" status --json | grep -q '"partitioned": *true'; do sleep 0.2; done
        [ $FOLKMOOT_NODE = node-3 ] || "$F" put seats/a "{\"holder\":\"$FOLKMOOT_NODE\"}"; sleep 600"#;
    let (ended, report, junit) = chaos(&format!("{scenario}{}", SPLIT.replace("4s", "12s")), &[], script).await;
    ended.failed(9);
    assert_failures(&report, &["conflict in the field `holder`", "1ms after the last fault"]);
    for part in ["What separated them:\n    partition node-1 | node-2 node-3", "--seed 1 -- sh -c 'until"] {
        assert!(junit.contains(part), "{part} is not in {junit}");
    }
}

#[tokio::test]
#[ignore = "slow: runs a scenario in real time"]
async fn the_story_of_a_conflict_shows_the_value_that_readers_saw_then() {
    let scenario = r#"expect = [{ oracle = "no-conflicts" }]
        collections.seats.fields.holder = { type = "contested", resolver = "manual" }"#;
    let script = r#"until "$F" status --json | grep -q '"partitioned": *true'; do sleep 0.2; done
        "$F" put seats/a "{\"holder\":\"$FOLKMOOT_NODE\"}"; [ $FOLKMOOT_NODE = node-1 ] || exit 0
        until "$F" conflicts ls | grep -q seats/a; do sleep 0.2; done; sleep 5; "$F" rm seats/a"#;
    let (_, report, _) = chaos(&format!("{scenario}{}", SPLIT.replace("4s", "12s")), &[], script).await;
    assert_failures(&report, &["has a conflict in the field `holder`"]);
    let holder = &report["story"]["documents"]["seats/a"]["holder"];
    assert!(holder.as_str().is_some_and(|name| name.starts_with("node-")), "{report}");
}

// A broken rule is a conflict too. In one run with the test above, `no-conflicts` would name whichever came first.
#[tokio::test]
#[ignore = "slow: runs a scenario in real time"]
async fn a_broken_rule_fails_with_its_documents() {
    let scenario = r#"collections.claims.rules = [{ name = "one claim for each seat", exclusive = "seat" }]"#;
    let script = r#"while sleep 0.2; do "$F" put "claims/$FOLKMOOT_NODE" '{"seat":"a"}'; done"#;
    let (ended, report, junit) = chaos(&format!("{scenario}{SPLIT}"), &[], script).await;
    ended.failed(9);
    assert_failures(&report, &["one claim for each seat"]);
    for part in ["claims/node-1", "claims/node-3"] {
        assert!(junit.contains(part), "{part} is not in {junit}");
    }
}

#[tokio::test]
#[ignore = "slow: runs three scenarios in real time"]
async fn a_run_that_tests_nothing_fails() {
    let late = SPLIT.replace("\"4s\"", "\"61s\"").replace("\"1s\"", "\"3s\"");
    let (_, report, _) = chaos(&late, &[], "true").await;
    assert_failures(&report, &["ended before the first fault"]);
    let (ended, report, _) = chaos(&late, &[], "./missing").await;
    ended.failed(9);
    assert_failures(&report, &["cannot run `./missing`", "ended before the first fault"]);
    let invariant = r#"invariant = [{ name = "small", each = "jobs", check = "doc.cpus < 8" }]"#;
    let (_, report, _) = chaos(&format!("{invariant}{SPLIT}"), &[], r#""$F" ls jobs; sleep 600"#).await;
    assert_failures(&report, &["no node accepted a write during a fault", "nothing to check"]);
}

#[tokio::test]
#[ignore = "slow: runs a scenario in real time"]
async fn a_breach_that_ends_is_found_while_its_documents_keep_changing() {
    let invariant = r#"invariant = [{ name = "one leader", each = "peers", check = "doc.leaders <= 1" }]"#;
    let script = r#"trap '"$F" rm peers/$FOLKMOOT_NODE; exit 0' TERM; n=0
        while true; do n=$((n + 1)); "$F" put peers/$FOLKMOOT_NODE "{\"leaders\":2,\"beat\":$n}" 2> /dev/null; done"#;
    let (_, report, _) = chaos(&format!("{invariant}{SPLIT}"), &[], script).await;
    assert_failures(&report, &["`one leader` does not hold"]);
}

#[tokio::test]
#[ignore = "slow: runs a scenario in real time"]
async fn a_right_worker_passes_if_it_repeats_a_value_and_needs_its_node_while_it_stops() {
    let scenario = r#"invariant = [{ name = "small", each = "seen", check = "doc.n == 1" }]
        fault = [{ at = "1s", kind = "isolate", node = "node-1", heal = "4s" },
                 { at = "5s", kind = "leave", node = "node-3" }]"#;
    let script = format!(r#"trap 'sleep 1; "$F" put seen/last "{{\"n\":1}}"; exit $?' TERM; {WORKER}"#);
    let (_, report, _) = chaos(scenario, &[], &script).await;
    assert_failures(&report, &[]);
}

#[tokio::test]
#[ignore = "slow: runs a scenario in real time"]
async fn a_command_that_crashes_or_hangs_fails() {
    let script = format!("case $FOLKMOOT_NODE in node-1) echo oh no; exit 3;; node-2) kill -SEGV $$;; esac; {WORKER}");
    let (_, report, _) = chaos(SPLIT, &["--wait", "1s"], &script).await;
    assert_failures(&report, &["the command succeeds"]);
    for part in ["node-1 ended with exit code 3\\n  | oh no", "node-2 was ended by signal 11", "node-3 hangs"] {
        assert!(failures(&report)[0].contains(part), "{part} is not in {report}");
    }
}

#[tokio::test]
#[ignore = "slow: runs two scenarios in real time"]
async fn no_process_is_left_after_ctrl_c_or_kill_9() {
    const PAUSE: &str = r#"fault = [{ at = "1s", kind = "pause", node = "node-2", heal = "600s" }]"#;
    // The grandchild leaves the process group, and ignores SIGTERM.
    const SCRIPT: &str = r#""$F" ls a; setsid sh -c 'trap "" TERM; echo ready; sleep 600' & wait"#;
    let _room = Cluster::busy().await;
    for signal in [Signal::INT, Signal::KILL] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("x.toml");
        let log = dir.path().join("log");
        fs::write(&file, format!("version = 1\nname = \"x\"\n{PAUSE}")).unwrap();
        let mut lab = program();
        lab.env("F", program().get_program());
        lab.arg("chaos").arg(&file).args(["--", "sh", "-c", SCRIPT]).env("TMPDIR", dir.path()).stdin(Stdio::null());
        let mut lab = Reaped(lab.stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
        until("the pause", LIMIT, async || {
            let said = fs::read_to_string(&log).unwrap();
            (said.contains("pause node-2") && said.contains("node-1 | ready")).then_some(()).ok_or(said)
        })
        .await;
        let variable = format!("TMPDIR={}\0", dir.path().display());
        assert!(processes_with(&variable).len() >= 11, "the lab, 3 nodes, 3 guards, 3 commands and a grandchild");
        kill_process(Pid::from_child(&lab.0), signal).unwrap();
        assert!(!lab.0.wait().unwrap().success());
        until("the end of all processes", Duration::from_secs(30), async || {
            let left = processes_with(&variable);
            left.is_empty().then_some(()).ok_or(left.join("\n"))
        })
        .await;
        let left = || fs::read_dir(dir.path()).unwrap().flatten().filter(|entry| entry.path().is_dir()).count();
        assert_eq!(left(), usize::from(signal == Signal::KILL));
        if signal == Signal::KILL {
            let words = ["chaos", file.to_str().unwrap(), "--", "true"];
            run_with_input(&words, &[("TMPDIR", dir.path().to_str().unwrap())], "", LIMIT).await.failed(9);
            assert_eq!(left(), 0, "the next run removes the directory");
        }
    }
}

#[tokio::test]
#[ignore = "slow: runs two scenarios in real time"]
async fn a_slow_leader_fails_only_if_it_works_after_its_lease() {
    let scenario = include_str!("../../../simulations/builtin/leader.toml").split_once("[cluster]").unwrap().1;
    let scenario = format!("[cluster]{scenario}");
    let work = r#"while sleep 0.3; do "$F" put "bills/$FOLKMOOT_NODE" {\"n\":1} 2> /dev/null; done"#;
    let faulty = format!(
        r#"sleep 4; until token=$("$F" lock acquire cron --lease 4s --wait 20s); do sleep 1; done
        while sleep 1; do "$F" lock renew cron --token $token; done > /dev/null 2>&1 & {work}"#
    );
    let fixed = format!(r#"while true; do "$F" lock run cron --lease 4s --wait 1h -- sh -c '{work}'; done"#);
    let faulty = chaos(&scenario, &[], &faulty).await.1;
    let fixed = chaos(&scenario, &[], &fixed).await.1;
    assert_failures(&faulty, &["after its lease of `cron`"]);
    assert!(faulty["story"]["leases"][0].as_str().unwrap().contains("expired at"), "{faulty}");
    assert_failures(&fixed, &[]);
}

/// The command line of each process that has this variable.
fn processes_with(variable: &str) -> Vec<String> {
    let processes = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    let read = |path: std::path::PathBuf| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    processes.filter(|it| read(it.join("environ")).contains(variable)).map(|it| read(it.join("cmdline"))).collect()
}

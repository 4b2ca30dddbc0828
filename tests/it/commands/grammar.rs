//! The grammar of CONTRIBUTING.md: times, waits, errors as JSON, and exit codes. The walks include hidden commands.

use std::any::TypeId;
use std::time::Duration;

use clap::{Arg, Command, CommandFactory};
use folkmoot_cli::Cli;
use folkmoot_core::clock::Millis;
use serde_json::{Value, json};

use crate::harness::{Cluster, Ended, LIMIT, Node, run};

const TIMES: [&str; 12] = [
    "5m",
    "-5m",
    "5m ago",
    "now",
    "today",
    "yesterday",
    "yesterday 14:03",
    "14:03",
    "2026-03-01",
    "2026-03-01 14:03",
    "2026-03-01T14:03:00.250Z",
    "1772373780250",
];

/// One length in all units, so that the range of an option does not matter.
const DURATIONS: [&str; 5] = ["10000ms", "10s", "0.1667m", "0.0028h", "0.000116d"];

/// Each command, with the words that name it.
fn commands() -> Vec<(String, Command)> {
    let mut all = vec![(String::new(), Cli::command())];
    let mut next = 0;
    while let Some((name, command)) = all.get(next).cloned() {
        let named = |below: &Command| (format!("{name} {}", below.get_name()).trim().to_owned(), below.clone());
        all.extend(command.get_subcommands().map(named));
        next += 1;
    }
    assert!(all.len() > 150 && all.iter().any(|(name, _)| name == "guard"));
    all
}

/// Each argument that takes a value, with the name of its command.
fn arguments() -> Vec<(String, Arg)> {
    let of = |(name, command): (String, Command)| {
        let with_value = command.get_arguments().filter(|argument| argument.get_action().takes_values());
        Vec::from_iter(with_value.map(|argument| (name.clone(), argument.clone())))
    };
    commands().into_iter().flat_map(of).collect()
}

/// `DURATION` for `DURATION|never`.
fn value_name(argument: &Arg) -> &str {
    argument.get_value_names().and_then(|names| names.first()?.split('|').next()).unwrap_or_default()
}

fn accepts(argument: &Arg, value: &str) -> bool {
    let alone = Arg::new("value")
        .long("value")
        .value_parser(argument.get_value_parser().clone())
        .allow_hyphen_values(argument.is_allow_hyphen_values_set());
    Command::new("test").arg(alone).try_get_matches_from(["test", "--value", value]).is_ok()
}

#[test]
fn every_time_and_every_duration_has_the_same_spellings() {
    let mut faults = Vec::new();
    for (command, argument) in arguments() {
        let long = argument.get_long().unwrap_or_default();
        let mut fault = |text: &str| faults.push(format!("{command} {}: {text}", argument.get_id()));
        let kind = value_name(&argument);
        let parsed = argument.get_value_parser().type_id();
        let is_length = parsed == TypeId::of::<Millis>() || parsed == TypeId::of::<Duration>();
        if (is_length || ["wait", "timeout", "lease", "ttl", "every"].contains(&long)) && kind != "DURATION" {
            fault("it must take a DURATION");
        }
        if ["at", "since", "until", "before"].contains(&long) && !["TIME", "POSITION"].contains(&kind) {
            fault("it must take a TIME");
        }
        // Only the program itself starts these two commands.
        let has_unit = ["-ms", "seconds", "-secs", "minutes", "hours"].iter().any(|unit| long.ends_with(unit));
        if has_unit && !["guard", "chaos-worker"].contains(&command.as_str()) {
            fault("the unit belongs into the value");
        }
        let spellings = match kind {
            "TIME" => TIMES.as_slice(),
            "DURATION" if long == "wait" => &["0s", "500ms", "31s", "1.5m", "2h", "7d"],
            "DURATION" => &DURATIONS,
            _ => continue,
        };
        for refused in spellings.iter().filter(|spelling| !accepts(&argument, spelling)) {
            fault(&format!("it refuses {refused}"));
        }
        if kind == "TIME" && (accepts(&argument, "5") || accepts(&argument, "soon")) {
            fault("it accepts what is no time");
        }
        let names = [vec![long], argument.get_all_aliases().unwrap_or_default()].concat();
        for synonyms in [["since", "from"].as_slice(), &["until", "to", "before"]] {
            if kind == "TIME" && synonyms.contains(&long) && !synonyms.iter().all(|name| names.contains(name)) {
                fault(&format!("it must have all the names {synonyms:?}"));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

/// The object on the last line of stderr.
#[track_caller]
fn error_of(ended: &Ended, code: i32) -> Value {
    let line = ended.failed(code).lines().last().unwrap();
    let error: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("no JSON: {ended:?}"));
    assert_eq!(error["exit_code"], code, "{error}");
    assert!(error["message"].as_str().is_some_and(|message| !message.is_empty()), "{error}");
    error
}

async fn cli(node: &Node, line: &str) -> Ended {
    node.cli(&Vec::from_iter(line.split(' '))).await
}

#[tokio::test]
#[ignore = "slow"]
async fn every_command_reports_wrong_usage_as_json() {
    for (name, _) in commands() {
        let words = Vec::from_iter(["--json"].into_iter().chain(name.split_whitespace()).chain(["--no-such-flag"]));
        let ended = run(&words, LIMIT).await;
        assert_eq!(error_of(&ended, 2)["error"], "usage", "{name}");
        assert_eq!((ended.stdout.as_str(), ended.stderr.lines().count()), ("", 1), "{name}");
    }
}

#[tokio::test]
async fn with_json_an_error_is_an_object_that_names_the_outcome() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    cli(node, "lock acquire l --holder ada --lease 1h").await.ok();
    for (line, code, kind) in [
        ("get --json", 2, "usage"),
        ("--json no-such-command", 2, "usage"),
        ("get a/b --at soon --json", 2, "usage"),
        ("get a/b --json", 4, "not-found"),
        ("get a/b --json --api 127.0.0.1:1", 3, "no-answer"),
        ("lock acquire l --wait 100ms --json", 6, "denied"),
        ("lock run l --json -- true", 121, "denied"),
        ("lock run free --json -- false", 1, "exited"),
    ] {
        assert_eq!(error_of(&cli(node, line).await, code)["error"], kind, "{line}");
    }
    assert_eq!(error_of(&cli(node, "lock acquire l --json").await, 6)["problem"]["holder"], "ada");
    assert!(cli(node, "lock run -- echo --json").await.failed(2).starts_with("error: "));
}

#[tokio::test]
async fn the_exit_code_of_a_wait_for_a_task_tells_its_outcome() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    cli(node, "task show good --wait 10ms").await.failed(4);
    for (id, end) in [("good", "complete"), ("bad", "fail --no-retry --error full")] {
        cli(node, &format!("task create {id}")).await.ok();
        assert!(cli(node, &format!("task show {id} --wait 10ms")).await.failed(10).contains("it is pending"));
        let claim = cli(node, &format!("task claim {id} --worker ash --lease 1h")).await;
        cli(node, &format!("task {end} {id} --token {}", claim.ok().trim())).await.ok();
    }
    check_times("task show", &cli(node, "task show good --wait 1h --json").await.json());
    let failed = cli(node, "task show bad --wait 1h").await;
    assert!(failed.failed(11).contains("has failed: full"), "{failed:?}");
    assert_eq!(serde_json::from_str::<Value>(&failed.stdout).unwrap()["state"], "failed");
    cli(node, "task show bad").await.ok();
}

#[tokio::test]
async fn a_watch_begins_at_an_age_and_each_wait_may_be_long() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    node.http.put("notes/a", json!({ "n": 1 })).await.ok();
    assert_eq!(cli(node, "watch notes/ --since 5m --limit 1 --json").await.json()["id"], "a");
    for line in [
        "task create t --queue q",
        "vm create v --cpus 1 --memory-mb 1",
        "lock acquire l --wait 1h",
        "task claim --queue q --worker ash --wait 1h",
        "vm run v --worker ash --wait 1h",
        "checkpoint create --wait 1h",
    ] {
        cli(node, line).await.ok();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_wait_outlasts_the_limit_of_one_request() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    for line in [
        "vm create v --cpus 1 --memory-mb 1",
        "vm run v --worker ash --lease 35s",
        "lock acquire l --lease 35s",
        "task create t --queue q --delay 35s",
    ] {
        cli(node, line).await.ok();
    }
    let api = format!("--api={}", node.http.base);
    let wait = async |line: &str| {
        let words = Vec::from_iter(line.split(' ').chain(["--wait=1h", &api]));
        run(&words, Duration::from_secs(120)).await.ok();
    };
    tokio::join!(wait("vm run v --worker oak"), wait("lock acquire l"), wait("task claim --queue q --worker oak"));
}

/// Checks that each number that looks like a recent time is called `NAME_ms`, and that `NAME` is the same time as text.
pub fn check_times(command: &str, printed: &Value) {
    let now_ms = jiff::Timestamp::now().as_millisecond();
    let years_ms = 100_000_000_000;
    match printed {
        Value::Array(elements) => elements.iter().for_each(|element| check_times(command, element)),
        Value::Object(object) => {
            // These hold the values of users, or of a record that a hash protects.
            for (key, value) in object.iter().filter(|(key, _)| !["fields", "detail"].contains(&key.as_str())) {
                check_times(command, value);
                if let Some(ms) = value.as_i64().filter(|ms| (now_ms - years_ms..now_ms + years_ms).contains(ms)) {
                    let text = key.strip_suffix("_ms").and_then(|name| object.get(name)?.as_str());
                    let time = text.and_then(|text| text.parse::<jiff::Timestamp>().ok());
                    assert_eq!(time.map(|time| time.as_millisecond()), Some(ms), "{key} of `{command}`: {printed}");
                }
            }
        }
        _ => {}
    }
}

#[tokio::test]
async fn the_help_and_the_manual_list_the_same_exit_codes() {
    let codes = |text: &str| {
        let mut codes = Vec::from_iter(text.split_whitespace().filter_map(|word| word.parse::<u8>().ok()));
        codes.retain(|code| *code != 0);
        codes.sort_unstable();
        codes
    };
    let help = run(&["--help"], LIMIT).await;
    let in_help = help.ok().split_once("Exit codes:").unwrap().1.split("\n\n").next().unwrap();
    let manual = include_str!("../../../docs/cluster/configuration.md");
    let table = manual.split_once("| exit code |").unwrap().1.split("\n\n").next().unwrap();
    let in_manual = Vec::from_iter(table.lines().filter_map(|row| row.split('|').nth(1))).join(" ");
    assert_eq!(codes(in_help), [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 141]);
    assert_eq!(codes(&in_manual), codes(in_help));
}

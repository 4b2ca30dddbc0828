//! The rules that all commands share: the form of lists, the place of the connection flags, and hints.

use clap::{Command, CommandFactory};
use folkmoot_cli::Cli;
use serde_json::{Value, json};

use crate::harness::conflict::{ConflictCluster, EAST, WEST, merge};
use crate::harness::{Cluster, LIMIT, eventually, run};

/// The lists that are not called `ls`.
const OTHER_LISTS: [&str; 7] = [
    "members peers",
    "alerts --rules",
    "conflicts ledger",
    "worker assign",
    "lock show NAME --runs",
    "service show NAME --events",
    "timeline rollback-points",
];

/// Each `ls` below this command, with `NAME` for each argument that it needs.
fn lists(command: &Command) -> Vec<String> {
    let of = |below: &Command| match below.get_name() {
        // `message ls` needs a receiver or a task. Without a tool, `cache ls` is a report.
        "ls" if ["message", "cache"].contains(&command.get_name()) => vec!["ls NAME".to_owned()],
        "ls" => {
            vec![format!("ls{}", " NAME".repeat(below.get_positionals().filter(|it| it.is_required_set()).count()))]
        }
        name => lists(below).iter().map(|rest| format!("{name} {rest}")).collect(),
    };
    command.get_subcommands().flat_map(of).collect()
}

/// If you add an `ls`, create an item for it here.
#[tokio::test]
#[ignore = "slow"]
async fn every_list_is_a_table_within_120_columns_or_one_object_per_line() {
    let world = ConflictCluster(Cluster::voting(3).await);
    let name = "n".repeat(60);
    let text = "the gateway of a rack ".repeat(10);
    let policy = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/policies.toml");
    let cli = async |line: &str| {
        let fill = |word: &str| word.replace("NAME", &name).replace("TEXT", &text).replace("POLICY", policy);
        let words: Vec<String> = line.split(' ').map(fill).collect();
        world.cli(&words.iter().map(String::as_str).collect::<Vec<_>>()).await
    };
    for line in [
        "lock run NAME --once NAME -- true",
        "lock acquire NAME --holder NAME --lease 5m",
        "vm create NAME --cpus 1 --memory-mb 1",
        "task create NAME --queue NAME",
        "worker register NAME --cpus 1",
        "worker capacity set NAME cpus=1",
        "service add NAME --tcp 127.0.0.1:1",
        "agent join NAME NAME --role NAME",
        "agent knowledge add TEXT --id NAME",
        "agent knowledge add TEXT --source NAME",
        "message send NAME TEXT --from NAME",
        "cache put NAME NAME TEXT",
        "token create ci --role read --collections vms/NAME,tasks/NAME",
        "conflicts policy put NAME POLICY",
        "checkpoint create",
    ] {
        cli(line).await.ok();
    }
    world.cut().await;
    // The nodes report only a partition that they have noticed.
    let is_split = |views: &Vec<Value>| views.iter().all(|view| view["partitioned"] == true);
    eventually("the partition", async || world.0.views().await, is_split).await;
    merge(world.http(WEST), &format!("vms/{name}"), json!({ "note": "x".repeat(500) })).await;
    merge(world.http(EAST), &format!("vms/{name}"), json!({ "note": text })).await;
    world.heal().await;
    let all = lists(&Cli::command());
    assert!(all.len() > 15, "{all:?}");
    for list in all.iter().map(String::as_str).chain(OTHER_LISTS) {
        cli("worker heartbeat NAME").await.ok();
        eventually(list, async || cli(list).await.ok().to_owned(), |table| !table.is_empty()).await;
        let table = cli(list).await.stdout;
        println!("$ folkmoot {list}\n{table}");
        let head = table.lines().next().unwrap();
        assert!(head.starts_with(char::is_uppercase) && head == head.to_uppercase(), "{list} has no header");
        assert!(table.lines().all(|line| line.chars().count() <= 120 && !line.contains('\t')), "{list} is too wide");
        let objects = cli(&format!("--json {list}")).await;
        assert!(!objects.ok().is_empty(), "{list}");
        for line in objects.ok().lines() {
            let item: serde_json::Map<String, Value> = serde_json::from_str(line).unwrap();
            assert!(!item.contains_key("items") && !item.values().all(Value::is_array), "{list} wraps its items");
            super::grammar::check_times(list, &Value::Object(item));
        }
    }
    for report in ["status", "alerts", "top", "partition show", "task show NAME", "vm show NAME", "get vms/NAME"] {
        super::grammar::check_times(report, &cli(&format!("--json {report}")).await.json());
    }
    // Other commands accept the ids of a table.
    for (group, column) in [("conflicts", 0), ("members", 1), ("members replica", 0), ("task", 0), ("checkpoint", 0)] {
        let rows = cli(&format!("{group} ls")).await.rows();
        cli(&format!("{group} show {}", rows.split_whitespace().nth(column).unwrap())).await.ok();
    }
}

#[tokio::test]
async fn the_connection_flags_work_in_any_position_or_are_refused() {
    let cluster = Cluster::start(1).await;
    let api = &cluster[0].ready.api;
    let cli = async |line: &str| run(&line.replace("URL", api).split(' ').collect::<Vec<_>>(), LIMIT).await;
    for line in ["--api URL members replica ls", "members --api=URL replica ls", "members replica ls --api URL"] {
        assert!(cli(line).await.ok().contains("node-0"), "{line}");
    }
    cli("--api URL timeline --json patterns").await.ok();
    for line in ["--api URL demo", "sim run x --api=URL", "--api URL mcp stop", "conflicts policy test a b --api URL"] {
        assert!(cli(line).await.failed(2).contains("cannot use --api"), "{line}");
    }
}

#[tokio::test]
async fn a_subcommand_in_the_wrong_place_gets_a_hint() {
    for (line, place) in [
        ("policy ls", "conflicts policy ls"),
        ("--api oak replicas", "members replica"),
        ("leave --yes", "members leave"),
        ("members voters", "members ls --voters"),
        ("members evict oak", "members rm"),
        ("token revoke ci", "token rm"),
        ("task rm build", "rm tasks/ID"),
    ] {
        let ended = run(&line.split(' ').collect::<Vec<_>>(), LIMIT).await;
        assert!(ended.failed(2).contains(&format!("\n  folkmoot {place}\n")), "{ended:?}");
    }
}

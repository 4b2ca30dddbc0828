//! Which commands there are, where the help shows them, and what a wrong guess is told.

use clap::{Command, CommandFactory};
use folkmoot_cli::Cli;
use serde_json::json;

use crate::harness::{Cluster, LIMIT, run};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Each visible command below `parent`, with the words that name it.
fn visible(parent: &Command) -> Vec<(String, &Command)> {
    let mut all = Vec::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        all.push((name.to_owned(), command));
        all.extend(visible(command).into_iter().map(|(path, below)| (format!("{name} {path}"), below)));
    }
    all
}

#[tokio::test]
async fn the_first_page_is_short_and_leads_to_all_commands() {
    let program = Cli::command();
    let listed = |help: &str| {
        let names = program.get_subcommands().map(Command::get_name);
        names.filter(|name| help.contains(&format!("\n  {name} "))).count()
    };
    let first = run(&["-h"], LIMIT).await;
    assert!((13..=17).contains(&listed(first.ok())), "{}", first.stdout);
    assert!(first.stdout.contains("`folkmoot --help` lists all commands"), "{}", first.stdout);
    let shown = program.get_subcommands().filter(|command| !command.is_hide_set());
    assert_eq!(listed(run(&["--help"], LIMIT).await.ok()), shown.count());
}

#[test]
fn list_and_delete_work_wherever_ls_and_rm_do() {
    let program = Cli::command();
    let all = visible(&program);
    let mut count = 0;
    for group in all.iter().map(|(_, command)| *command).chain([&program]) {
        for (name, alias) in [("ls", "list"), ("rm", "delete")] {
            if group.find_subcommand(name).is_some() {
                assert_eq!(group.find_subcommand(alias).map(Command::get_name), Some(name), "{}", group.get_name());
                count += 1;
            }
        }
    }
    assert!(count > 20, "{count}");
}

#[tokio::test]
async fn completions_offer_only_visible_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let script = run(&["config", "completions", shell], LIMIT).await;
        assert!(script.ok().contains("give-back") && script.stdout.contains("dry-run"), "{shell}");
        assert!(!script.stdout.contains("undrain") && !script.stdout.contains("chaos-worker"), "{shell}");
    }
}

#[tokio::test]
async fn a_guess_from_another_tool_names_the_command_for_that_job() {
    let guesses = [
        // etcdctl
        ("member list", "members ls"),
        ("member add oak", "invite"),
        ("member remove oak", "members rm"),
        ("endpoint health", "status"),
        ("snapshot save backup.db", "checkpoint create"),
        ("snapshot restore backup.db", "run --restore"),
        ("lease grant 60", "lock acquire"),
        ("lock backup ./backup.sh", "lock run"),
        ("alarm list", "alerts"),
        ("user add ada", "token create"),
        // consul
        ("kv put a/b 1", "put"),
        ("kv delete a/b", "rm"),
        ("agent -dev", "run"),
        ("catalog services", "service ls"),
        ("services register web.json", "service add"),
        ("acl token create", "token create"),
        ("operator raft list-peers", "members ls --voters"),
        ("force-leave oak", "members rm"),
        // redis-cli
        ("set a/b 1", "put"),
        ("SET a 1", "put"),
        ("GET a", "get"),
        ("keys *", "ls"),
        ("hgetall a", "get"),
        ("sadd a b", "set add"),
        ("lpush jobs 1", "task create"),
        ("cluster info", "status"),
        ("ping", "status"),
        // kubectl
        ("get nodes", "members ls"),
        ("describe node oak", "members show"),
        ("create token ci", "token create"),
        ("cordon oak", "worker drain"),
        ("logs", "timeline"),
        // nomad
        ("job status", "task show"),
        ("job run a.hcl", "task create"),
        ("node drain oak", "worker drain"),
        ("server members", "members ls"),
        ("var get a/b", "get"),
        // Inside our groups
        ("tasks list", "task ls"),
        ("task add build", "task create"),
        ("task delete build", "rm tasks/ID"),
        ("vm describe 7", "vm show"),
        ("service deregister web", "service rm"),
        ("conflicts policy get a", "conflicts policy show"),
    ];
    for (line, command) in guesses {
        let ended = run(&words(line), LIMIT).await;
        let advice = ended.failed(2).split_once("You may mean:").map_or("", |(_, advice)| advice);
        assert!(advice.starts_with(&format!("\n  folkmoot {command}")), "{line}: {ended:?}");
    }
    // A typing error is not taken for the name of a lock.
    assert!(run(&["lock", "aquire", "backup"], LIMIT).await.failed(2).contains("'acquire'"));
}

#[tokio::test]
async fn an_argument_from_another_tool_names_ours() {
    for (guess, meant) in [
        ("get config/ --prefix", "folkmoot ls COLLECTION"),
        ("get config/app mode", "--select FIELD"),
        ("get config/app -o json", "folkmoot get --json"),
        ("restore config/app --version 1", "--at VERSION"),
        ("rm sessions/ --recursive", "folkmoot rm 'COLLECTION/PREFIX*'"),
        ("lock acquire deploy --ttl 30s", "folkmoot lock acquire --lease"),
        ("put config/motd hello", "an object of fields"),
    ] {
        let ended = run(&words(guess), LIMIT).await;
        assert!(ended.failed(2).contains(meant), "{guess}: {}", ended.stderr);
    }
}

#[tokio::test]
async fn task_does_the_jobs_of_the_former_queue_commands() {
    let cluster = Cluster::voting(1).await;
    let api = &cluster[0].ready.api;
    let cli = async |line: &str| run(&words(&format!("--api {api} {line}")), LIMIT).await;
    for [push, claim, start, retry, show] in [
        ["task create --queue", "task claim --queue", "task progress", "task retry --queue", "queue list"],
        ["queue push", "queue claim", "task start", "queue retry", "queue show"],
    ] {
        let id = cli(&format!("{push} mail --payload 7")).await.ok().trim().to_owned();
        let claimed = cli(&format!("{claim} mail --worker ash --lease 10m --wait 10s --json")).await.json();
        assert_eq!(claimed["task"]["id"], id);
        let held = format!("{id} --token {}", claimed["token"]);
        assert!(cli(&format!("{start} {held}")).await.ok().contains("is running"));
        cli(&format!("task fail {held} --error broken --no-retry")).await.ok();
        assert!(cli(&format!("{show} mail")).await.ok().contains("1 failed"));
        assert!(cli(&format!("{retry} mail")).await.ok().contains("retried 1 failed task"));
        cli(&format!("task cancel {id}")).await.ok();
    }
    for ambiguous in ["task claim t1 --queue mail --worker ash", "task retry", "task progress t1"] {
        cli(ambiguous).await.failed(2);
    }
}

/// A node of 0.4 does not know the everyday names, so they must never be stored.
#[tokio::test]
async fn counter_and_set_are_types_and_are_stored_under_their_proper_names() {
    let cluster = Cluster::start(1).await;
    let api = &cluster[0].ready.api;
    let cli = async |line: &str| run(&words(&format!("--api {api} {line}")), LIMIT).await;
    let schema = json!({ "fields": { "n": { "type": "counter" }, "tags": { "type": "set" } } });
    let file = cluster.dir().join("schema.json");
    std::fs::write(&file, schema.to_string()).unwrap();
    cli(&format!("schema put jobs {} --dry-run", file.display())).await.ok();
    cli("get schemas/jobs").await.failed(4);
    cli(&format!("schema put jobs {}", file.display())).await.ok();
    let stored = cli("get schemas/jobs").await;
    assert!(stored.ok().contains("\"pncounter\"") && stored.stdout.contains("\"orset\""), "{stored:?}");
    let direct = cli(&format!("put schemas/other {}", json!({ "definition": schema }))).await;
    assert!(direct.code != Some(0) && direct.stderr.contains("`pncounter` and `orset`"), "{direct:?}");
}

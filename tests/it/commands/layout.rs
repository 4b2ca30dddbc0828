//! Which commands there are, where the help shows them, and what a wrong guess is told.

use std::collections::BTreeSet;

use clap::{Arg, Command, CommandFactory};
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
        assert!(!script.stdout.contains("end-leftovers") && !script.stdout.contains("chaos-worker"), "{shell}");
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
async fn a_removed_spelling_is_refused_and_names_its_replacement() {
    let removed = [
        ("version", "--version"),
        ("voters", "members ls --voters"),
        ("members connections", "members peers --clients"),
        ("keys ca", "keys show --ca"),
        ("schema check vms vms.toml", "schema put COLLECTION FILE --dry-run"),
        ("history audit", "timeline"),
        ("history audit ls --host ash", "timeline"),
        ("history audit tail", "timeline --follow"),
        ("history audit verify", "timeline verify"),
        ("history audit patterns", "timeline patterns"),
        ("history audit rollback-points", "timeline rollback-points"),
        ("history audit export", "timeline export"),
        ("history audit import n1.jsonl", "timeline import"),
        ("timeline ls", "timeline"),
        ("timeline tail -n 5", "timeline --follow"),
        ("conflicts reopen 4f2c", "conflicts undo ID --decision"),
        ("conflicts policy preview a.toml", "conflicts policy test POLICY"),
        ("conflicts advisor eval", "conflicts advisor show --accuracy"),
        ("conflicts advisor explain 4f2c", "conflicts advisor show CONFLICT"),
        ("lock runs backup", "lock show NAME --runs"),
        ("vm failover manual 7", "vm set ID --failover MODE"),
        ("vm grow 7 root 200", "vm set ID --disk DISK=MIB"),
        ("vm snapshot 7 s1", "vm set ID --snapshot NAME"),
        ("task start t1 --token 1", "task progress ID --token TOKEN"),
        ("queue push mail --payload 7", "task create --queue QUEUE"),
        ("--api 127.0.0.1:1 queue push mail", "task create --queue QUEUE"),
        ("queue claim mail --worker ash", "task claim --queue QUEUE"),
        ("queue retry mail", "task retry --queue QUEUE"),
        ("queue show mail", "queue ls"),
        ("worker publish ash heat=1", "worker update ID METRIC=NUMBER"),
        ("worker undrain ash", "worker drain --undo"),
        ("worker capacity reclaim ash 4f2c", "worker capacity give-back WORKER --replica ID"),
        ("service events web", "service show NAME --events"),
        ("message watch ash", "message ls NAME --watch"),
        ("cache warm dns --keys - -- echo {}", "cache run TOOL --keys FILE -- COMMAND"),
        ("cache stats", "cache ls"),
        ("agent heartbeat build ada", "agent set TASK AGENT"),
        ("agent knowledge similar text", "agent knowledge ls --similar TEXT"),
        ("ls vms --prefix eu-", "ls 'COLLECTION/PREFIX*'"),
        ("nearest notes [1] --prefix eu-", "nearest 'COLLECTION/PREFIX*' QUERY"),
        ("timeline --prefix vms/eu-", "timeline --document 'COLLECTION/PREFIX*'"),
        ("conflicts ls --collection vms", "conflicts ls COLLECTION"),
        ("cluster settle --within=5s", "cluster settle --wait DURATION"),
    ];
    let mut wrong = Vec::new();
    for (line, replacement) in removed {
        let ended = run(&words(line), LIMIT).await;
        let advice = ended.stderr.split_once("You may mean:\n  folkmoot ").and_then(|(_, rest)| rest.lines().next());
        if ended.code != Some(2) || advice != Some(replacement) {
            wrong.push(format!("{line}: {ended:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The commands and flags that the help leaves out, and who uses them in place of a person.
const INTERNAL: [(&str, &str); 12] = [
    ("chaos-worker", "`chaos` starts it"),
    ("cluster --exit-with-parent", "the test clusters of the clients end with their tests"),
    ("config address", "the Python client finds the node of its host"),
    ("guard", "`lock run`, `vm run` and `queue work` start it"),
    ("mcp detach", "`mcp` starts a node that outlives it"),
    ("run --create-key", "Python's `start` needs a key for its invitations"),
    ("run --exit-with-parent", "`cluster` and Python's `start` leave no node behind"),
    ("run --rotate-log", "`mcp` starts a node whose log nobody else rotates"),
    ("run --short-retentions", "the trial must see the retentions end"),
    ("vm end-leftovers", "the systemd unit runs it after a supervisor has died"),
    ("vm run --resume", "a supervisor hands its VM over to a new program"),
    ("vm stop --supervisor", "a guard reports the end of its VM"),
];

/// Other names of options, which the help leaves out. The grammar asks for those of a period.
const SYNONYMS: [&str; 6] = ["since", "from", "until", "to", "before", "documents"];

#[test]
fn only_internal_commands_and_flags_are_hidden() {
    let program = Cli::command();
    // Commands such as `doctor` take all settings, but leave it to the help of `run` to list them.
    let node = program.find_subcommand("run").unwrap();
    let is_setting = |arg: &Arg| node.get_arguments().any(|it| it.get_id() == arg.get_id() && !it.is_hide_set());
    let mut hidden = BTreeSet::new();
    for (path, command) in visible(&program).into_iter().chain([(String::new(), &program)]) {
        let mut names = Vec::from_iter(command.get_subcommands().filter(|it| it.is_hide_set()).map(Command::to_string));
        names.extend(command.get_aliases().filter(|it| !["list", "delete", "del"].contains(it)).map(str::to_owned));
        for arg in command.get_arguments() {
            if arg.is_hide_set() && !is_setting(arg) {
                names.push(format!("--{}", arg.get_long().unwrap_or_default()));
            }
            let aliases = arg.get_aliases().unwrap_or_default();
            names.extend(aliases.iter().filter(|it| !SYNONYMS.contains(it)).map(|alias| format!("--{alias}")));
        }
        hidden.extend(names.iter().map(|name| format!("{path} {name}").trim().to_owned()));
    }
    assert_eq!(hidden, BTreeSet::from(INTERNAL.map(|(name, _reason)| name.to_owned())));
}

#[test]
fn verifying_and_discarding_are_commands_and_also_options() {
    for line in [
        "folkmoot checkpoint verify ./backup",
        "folkmoot checkpoint show --verify ./backup",
        "folkmoot members replica discard 4f2c --yes",
        "folkmoot members replica release 4f2c --discard --yes",
    ] {
        Cli::command().try_get_matches_from(words(line)).expect(line);
    }
}

#[tokio::test]
async fn task_takes_a_queue_in_place_of_an_id() {
    let cluster = Cluster::voting(1).await;
    let api = &cluster[0].ready.api;
    let cli = async |line: &str| run(&words(&format!("--api {api} {line}")), LIMIT).await;
    let id = cli("task create --queue mail --payload 7").await.ok().trim().to_owned();
    let claimed = cli("task claim --queue mail --worker ash --lease 10m --wait 10s --json").await.json();
    assert_eq!(claimed["task"]["id"], id);
    let held = format!("{id} --token {}", claimed["token"]);
    assert!(cli(&format!("task progress {held}")).await.ok().contains("is running"));
    cli(&format!("task fail {held} --error broken --no-retry")).await.ok();
    assert!(cli("queue list mail").await.ok().contains("1 failed"));
    assert!(cli("task retry --queue mail").await.ok().contains("retried 1 failed task"));
    cli(&format!("task cancel {id}")).await.ok();
    for ambiguous in ["task claim t1 --queue mail --worker ash", "task retry", "task progress t1"] {
        cli(ambiguous).await.failed(2);
    }
}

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
    cli(&format!("put schemas/other {}", json!({ "definition": schema }))).await.ok();
    let shown = cluster[0].http.get("/v1/schemas/other").await.ok().to_string();
    assert!(shown.contains("\"pncounter\"") && shown.contains("\"orset\""), "{shown}");
}

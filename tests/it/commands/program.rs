//! Runs commands against a real node: data goes to stdout, messages go to stderr, and scripts can rely on the exit
//! codes.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::harness::{Cluster, Ended, LIMIT, Reaped, free_port, program, run, run_with_input, until};

/// Runs `folkmoot <args>` with the first node.
async fn at(cluster: &Cluster, args: &[&str]) -> Ended {
    run_with_input(args, &[("FOLKMOOT_API", &cluster[0].ready.api)], "", LIMIT).await
}

#[tokio::test]
async fn a_document_is_written_changed_read_and_deleted() {
    let cluster = Cluster::start(1).await;
    let receipt =
        at(&cluster, &["put", "vms/vm-1", r#"{"power_state":"running","labels":["eu","old"]}"#, "--json"]).await;
    let receipt = receipt.json();
    assert!(receipt["dot"].as_str().unwrap().starts_with(&cluster[0].ready.replica), "{receipt}");
    assert!(receipt["clock"].is_string() && receipt["durability"] == "local", "{receipt}");
    at(&cluster, &["incr", "vms/vm-1", "restarts"]).await.ok();
    at(&cluster, &["incr", "vms/vm-1", "restarts", "--", "-4"]).await.ok();
    at(&cluster, &["set", "add", "vms/vm-1", "labels", "gpu", "8080"]).await.ok();
    at(&cluster, &["set", "rm", "vms/vm-1", "labels", "old"]).await.ok();
    at(&cluster, &["patch", "vms/vm-1", r#"{"power_state":"stopped"}"#]).await.ok();
    at(&cluster, &["patch", "vms/vm-1", "--ops", r#"[{"field":"restarts","incr":10}]"#]).await.ok();
    let patch = r#"[{"op":"add","path":"/note","value":"n"}]"#;
    at(&cluster, &["patch", "vms/vm-1", "--json-patch", patch]).await.ok();
    let expected = json!({ "power_state": "stopped", "restarts": 7, "labels": [8080, "eu", "gpu"], "note": "n" });
    let shown: Value = at(&cluster, &["get", "vms/vm-1"]).await.json();
    assert_eq!(shown, expected);
    let whole = at(&cluster, &["get", "vms/vm-1", "--json"]).await.json();
    assert_eq!((&whole["fields"], &whole["siblings"]), (&expected, &json!({})));
    let etag = whole["etag"].as_str().unwrap().to_owned();
    at(&cluster, &["put", "vms/vm-1", "{}", "--if-match", &etag]).await.ok();
    at(&cluster, &["put", "vms/vm-1", "{}", "--if-match", &etag]).await.failed(5);
    at(&cluster, &["rm", "vms/vm-1"]).await.ok();
    at(&cluster, &["get", "vms/vm-1"]).await.failed(4);
    at(&cluster, &["rm", "vms/vm-1"]).await.failed(4);
    at(&cluster, &["patch", "vms/vm-1", "{}"]).await.failed(4);
    at(&cluster, &["patch", "vms/vm-1", r#"{"restarts":1}"#, "--upsert"]).await.ok();
}

#[tokio::test]
async fn stored_text_cannot_inject_a_line_or_move_the_cursor() {
    let cluster = Cluster::start(1).await;
    let forged = "x\nvms/9\tdeleted\u{1b}[2J\r\u{7f}\u{9b}1A\u{202e}\u{200b}";
    let http = &cluster[0].http;
    http.put("machines/1", json!({ "note": forged, forged.replace(char::is_control, ""): forged })).await.ok();
    http.put("notes/1", json!({ "content": forged })).await.ok();
    let body = json!({ "task": "build", "from": "ada", "to": "bob", "body": forged }).to_string();
    at(&cluster, &["agent", "join", "build", "ada", "--role", "lead"]).await.ok();
    at(&cluster, &["agent", "join", "build", "bob"]).await.ok();
    http.ask("POST", "/v1/messages", &[], serde_json::from_str(&body).unwrap()).await.ok();
    at(&cluster, &["lock", "acquire", "backup", "--holder", forged]).await;
    at(&cluster, &["agent", "knowledge", "add", forged, "--type", "fact", "--source", "ada"]).await;
    let commands: [&[&str]; 12] = [
        &["get", "machines/1"],
        &["get", "machines/1", "--json"],
        &["ls", "machines"],
        &["ls", "notes", "--json"],
        &["export", "machines"],
        &["message", "ls", "bob", "--task", "build"],
        &["message", "ls", "--task", "build"],
        &["lock", "show", "backup"],
        &["lock", "ls"],
        &["lock", "acquire", "backup"],
        &["agent", "knowledge", "ls"],
        &["timeline"],
    ];
    for command in commands {
        let ended = at(&cluster, command).await;
        let said = format!("{}{}", ended.stdout, ended.stderr);
        let raw = |c: char| c != '\n' && c != '\t' && c.is_control() || "\u{202e}\u{200b}".contains(c);
        assert!(!said.contains(raw), "{command:?}: {said:?}");
        assert!(!said.lines().any(|line| line.starts_with("machines/9")), "{command:?}: {said}");
        if ended.stdout.starts_with('{') {
            ended.json();
        }
    }
    assert_eq!(at(&cluster, &["get", "machines/1"]).await.json()["note"], forged, "escaped JSON is the same JSON");
    assert_eq!(at(&cluster, &["message", "ls", "bob", "--task", "build"]).await.rows().lines().count(), 1);
}

#[tokio::test]
async fn each_failure_has_its_exit_code_and_leaves_stdout_empty() {
    let cluster = Cluster::start(1).await;
    at(&cluster, &["put", "vms/vm-1", r#"{"power_state":"stopped"}"#]).await.ok();
    let nobody = format!("http://127.0.0.1:{}", free_port());
    let cases: [(i32, Ended); 9] = [
        (2, at(&cluster, &["get", "Vms/x"]).await),
        (2, at(&cluster, &["put", "vms/vm-1", "{"]).await),
        (2, at(&cluster, &["put", "vms/vm-1", "[]"]).await),
        (2, at(&cluster, &["put", "vms/vm-1", "{}", "--durability", "sometimes"]).await),
        (3, run(&["get", "vms/vm-1", "--api", &nobody], LIMIT).await),
        (3, run(&["status", "--api", &nobody], LIMIT).await),
        (4, at(&cluster, &["get", "vms/nobody"]).await),
        (5, at(&cluster, &["put", "vms/vm-1", "{}", "--if-match", "\"nonsense\""]).await),
        (1, at(&cluster, &["watch", "--since", "00000000-1"]).await),
    ];
    for (code, ended) in cases {
        ended.failed(code);
        assert_eq!(ended.stdout, "", "{ended:?}");
    }
}

#[tokio::test]
async fn a_command_warns_of_a_misspelled_variable() {
    let ended = run_with_input(&["--version", "--json"], &[("FOLKMOOT_TOKN", "x")], "", LIMIT).await;
    assert!(!ended.ok().is_empty() && ended.stderr.contains("did you mean $FOLKMOOT_TOKEN?"), "{ended:?}");
}

#[tokio::test]
async fn the_api_flag_overrides_the_api_variable() {
    let cluster = Cluster::start(1).await;
    let api = [("FOLKMOOT_API", cluster[0].ready.api.as_str())];
    run_with_input(&["put", "apps/vm-1", "-"], &api, r#"{"n":1}"#, LIMIT).await.ok();
    let got = run_with_input(&["get", "apps/vm-1"], &api, "", LIMIT).await;
    assert_eq!(got.json(), json!({ "n": 1 }));
    let wrong = [("FOLKMOOT_API", "http://127.0.0.1:1")];
    run_with_input(&["get", "apps/vm-1"], &wrong, "", LIMIT).await.failed(3);
    run_with_input(&["get", "apps/vm-1", "--api", &cluster[0].ready.api], &wrong, "", LIMIT).await.ok();
}

#[tokio::test]
async fn lists_and_watches_print_one_document_a_line() {
    let cluster = Cluster::start(1).await;
    let since = cluster[0].http.open("/v1/watch", &[]).await.chunk().await.unwrap().unwrap();
    let since = String::from_utf8(since.to_vec()).unwrap();
    let since = since.lines().find_map(|line| line.strip_prefix("id: ")).unwrap().to_owned();
    for n in 0..5 {
        let name = format!("apps/{}-{n}", if n < 3 { "eu" } else { "us" });
        at(&cluster, &["put", &name, &json!({ "n": n }).to_string()]).await.ok();
    }
    let listed = at(&cluster, &["ls", "apps/eu-*"]).await;
    assert_eq!(listed.ok(), "eu-0\t{\"n\":0}\neu-1\t{\"n\":1}\neu-2\t{\"n\":2}\n");
    let after = at(&cluster, &["ls", "apps", "--after", "eu-1", "--limit", "2", "--json"]).await;
    let ids: Vec<Value> =
        after.ok().lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["id"].take()).collect();
    assert_eq!(ids, ["eu-2", "us-3"]);
    let watched = at(&cluster, &["watch", "apps/us-*", "--since", &since, "--limit", "2"]).await;
    assert_eq!(watched.ok(), "apps/us-3\t{\"n\":3}\napps/us-4\t{\"n\":4}\n");
}

#[tokio::test]
async fn an_export_imported_elsewhere_gives_the_same_documents() {
    let mut cluster = Cluster::start(1).await;
    for n in 0..30 {
        let fields = json!({ "n": n, "labels": ["ü", "b"], "deep": { "a": [1, 2.5, null] }, "text": "line\nbreak" });
        cluster[0].http.put(&format!("machines/dir/vm-{n:02}"), fields).await.ok();
        cluster[0].http.incr(&format!("workers/w-{n}"), "tasks_started", n).await.ok();
    }
    let exported = at(&cluster, &["export", "machines", "workers", "wrkers"]).await;
    assert!(exported.stderr.starts_with("warning: wrkers has no documents"), "{exported:?}");
    let lines = exported.ok().to_owned();
    assert_eq!(lines.lines().count(), 60);
    let mut other = cluster.next("redb");
    other.join.clear();
    let other = cluster.launch(other).await;
    let api = [("FOLKMOOT_API", cluster[other].ready.api.as_str())];
    let imported = run_with_input(&["import", "-", "--json"], &api, &lines, LIMIT).await;
    assert_eq!(imported.json()["documents"], 60);
    for collection in ["machines", "workers"] {
        assert_eq!(cluster[other].http.list(collection).await, cluster[0].http.list(collection).await);
    }
    let again = run_with_input(&["export", "machines", "workers"], &api, "", LIMIT).await;
    assert_eq!(again.ok(), lines);
    let bad = run_with_input(&["import", "-"], &api, "{\"collection\":\"vms\"}\n", LIMIT).await;
    assert!(bad.failed(2).contains("line 1"), "{bad:?}");
}

#[tokio::test]
async fn status_and_peers_show_the_cluster_and_leave_takes_a_node_out_of_it() {
    let mut cluster = Cluster::start(3).await;
    let status = at(&cluster, &["status", "--json"]).await.json();
    assert_eq!(status["members"].as_array().unwrap().len(), 3);
    let words = at(&cluster, &["status"]).await;
    for word in ["node-0", "node-1", "node-2", "alive", "reaches all members"] {
        assert!(words.ok().contains(word), "`{word}` is missing in:\n{}", words.stdout);
    }
    let peers = at(&cluster, &["members", "peers", "--json"]).await.json_lines();
    let linked = peers.iter().filter(|peer| peer["link"] == "linked").count();
    assert_eq!(linked, 2, "{peers:?}");
    at(&cluster, &["members", "peers"]).await.ok();

    let words = run(&["members", "leave", "--api", &cluster[2].ready.api], LIMIT).await;
    assert!(words.failed(2).contains("--yes"), "leaving is permanent, so it needs --yes: {words:?}");
    run(&["members", "leave", "--yes", "--api", &cluster[2].ready.api], LIMIT).await.ok();
    assert_eq!(cluster[2].ended(LIMIT).await, Some(0), "a node that left ends");
    cluster.all_joined_of(2).await;
    let members = cluster[0].http.cluster().await["members"].take();
    let gone = members.as_array().unwrap().iter().find(|member| member["name"] == "node-2").unwrap();
    assert_eq!(gone["state"], "left", "{gone}");

    let mut alone = cluster[2].launch.clone();
    alone.join.clear();
    assert!(alone.refused().await.failed(6).contains("keep this data directory"), "it does not come back by accident");
    cluster.restart(2).await;
    cluster.all_joined().await;
}

#[tokio::test]
async fn config_show_prints_each_setting_with_its_origin() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    std::fs::write(&file, "# a node\nname = \"from-file\"\nstore = \"redb\"\n").unwrap();
    let config = format!("--config={}", file.display());
    let args = ["config", "show", "--origin", "--json", &config, "--api=127.0.0.1:9999"];
    let variables = [("FOLKMOOT_STORE", "memory"), ("FOLKMOOT_MAX_CLOCK_SKEW", "250ms")];
    let shown = run_with_input(&args, &variables, "", LIMIT).await.json();
    let of = |key: &str| (shown[key]["value"].clone(), shown[key]["origin"].as_str().unwrap().to_owned());
    assert_eq!(of("name"), (json!("from-file"), format!("{}:2", file.display())));
    assert_eq!(of("store"), (json!("memory"), "$FOLKMOOT_STORE".to_owned()));
    assert_eq!(of("max_clock_skew"), (json!("250ms"), "$FOLKMOOT_MAX_CLOCK_SKEW".to_owned()));
    assert_eq!(of("api"), (json!("127.0.0.1:9999"), "--api".to_owned()));
    assert_eq!(of("chaos"), (json!(false), "default".to_owned()));
    std::fs::write(&file, "name = \"x\"\ncolour = \"red\"\n").unwrap();
    let bad = run(&["config", "show", &config], LIMIT).await;
    assert!(bad.failed(2).contains("colour"), "{bad:?}");
}

#[tokio::test]
async fn a_usage_error_shows_the_subcommands_or_an_example() {
    for (line, hint) in [
        ("service status web", "The subcommands of `folkmoot service` are: add, "),
        ("--json lock release backup", r"Examples:\n  folkmoot lock release backup --token 5"),
        ("task create images {}", "Examples:\n  folkmoot task create "),
    ] {
        let ended = run(&line.split(' ').collect::<Vec<_>>(), LIMIT).await;
        assert!(ended.failed(2).contains(hint), "{ended:?}");
    }
}

#[tokio::test]
async fn version_completions_and_help_need_no_node() {
    let version = run(&["--version", "--json"], LIMIT).await.json();
    assert_eq!((&version["name"], &version["version"]), (&json!("folkmoot"), &json!(env!("CARGO_PKG_VERSION"))));
    assert!(run(&["config", "completions", "bash"], LIMIT).await.ok().contains("folkmoot"));
    let help = run(&["--help"], LIMIT).await;
    for command in ["run", "demo", "cluster", "members", "status", "get", "put", "watch", "export"] {
        assert!(help.ok().contains(&format!("\n  {command} ")), "{command} is missing in:\n{}", help.stdout);
    }
    assert_eq!(run(&[], LIMIT).await.code, Some(2));
}

#[tokio::test]
async fn a_simulation_that_is_stopped_sums_up_the_seeds_that_it_ran() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("out");
    let scenario = concat!(env!("CARGO_MANIFEST_DIR"), "/simulations/creations-race.toml");
    let mut command = program();
    command.args(["sim", "run", scenario, "--seeds", "1..1000000", "--jobs", "1", "--figures"]);
    command.stdout(std::fs::File::create(&path).unwrap()).stderr(Stdio::null());
    let mut child = Reaped(command.spawn().unwrap());
    let read = || std::fs::read_to_string(&path).unwrap();
    // Without optimization, one seed takes several seconds of CPU time. All seeds would take weeks.
    let limit = 30 * LIMIT;
    until("the first seed", limit, async || if read().is_empty() { Err(read()) } else { Ok(()) }).await;
    kill_process(Pid::from_child(&child.0), Signal::INT).unwrap();
    let status = until("the end", limit, async || child.0.try_wait().unwrap().ok_or_else(read)).await;
    assert!(status.code() == Some(1) && read().contains(" seeds, 0 failed, in "), "{status}: {}", read());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_seed_gives_identical_output_in_another_process() {
    let scenario = concat!(env!("CARGO_MANIFEST_DIR"), "/simulations/everything-at-once.toml");
    let limit = std::time::Duration::from_secs(60);
    let first = run(&["sim", "replay", scenario, "--seed", "5"], limit).await;
    let second = run(&["sim", "replay", scenario, "--seed", "5"], limit).await;
    assert_eq!(first.code, Some(0), "{}", first.stderr);
    assert!(first.stderr.contains("trace ") && first.stdout.lines().count() > 1_000, "{}", first.stderr);
    assert!((first.stdout, first.stderr) == (second.stdout, second.stderr), "two runs of one seed differ");
}

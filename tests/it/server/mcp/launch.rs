//! `folkmoot mcp` on stdio: it starts one node, and moves a memory into another cluster.

use std::fmt::Display;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use folkmoot_contract::ClientString;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::agent::{call, entity, failed, post, relation, request, succeeded};
use crate::harness::{Cluster, Ended, Http, LIMIT, Reaped, eventually, free_port, process, program, run_with_input};

/// The settings of a user who has never run a node. Dropping it stops the node.
struct User {
    config: PathBuf,
    data_dir: PathBuf,
}

impl User {
    fn new(cluster: &Cluster, api: &str) -> Self {
        let config = cluster.dir().join("user.toml");
        let data_dir = cluster.dir().join("user");
        // Without `trust_loopback`, the command never tries the default port, where the developer may run a node.
        let ports = format!("api = '{api}'\nlisten = '/ip4/127.0.0.1/tcp/0'\ntrust_loopback = 'off'");
        fs::write(&config, format!("data_dir = '{}'\n{ports}\n", data_dir.display())).unwrap();
        Self { config, data_dir }
    }

    async fn run(&self, args: &[&str]) -> Ended {
        run_with_input(args, &[("FOLKMOOT_CONFIG", self.config.to_str().unwrap())], "", LIMIT).await
    }

    async fn agent(&self) -> Agent {
        Agent::start("FOLKMOOT_CONFIG", self.config.to_str().unwrap()).await
    }
}

impl Drop for User {
    fn drop(&mut self) {
        let _ = program().args(["mcp", "stop"]).env("FOLKMOOT_CONFIG", &self.config).output();
    }
}

pub struct Agent {
    pub child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Agent {
    pub async fn start(variable: &str, value: &str) -> Self {
        Self::start_with(program().into(), variable, value).await
    }

    async fn start_with(mut command: Command, variable: &str, value: &str) -> Self {
        command.arg("mcp").env(variable, value).kill_on_drop(true);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut agent = Agent { lines: BufReader::new(child.stdout.take().unwrap()).lines(), child };
        let client = json!({ "name": "test", "version": "1" });
        let params = json!({ "protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client });
        let hello = agent.ask(json!({ "jsonrpc": "2.0", "id": 0, "method": "initialize", "params": params })).await;
        assert_eq!(hello["result"]["protocolVersion"], "2025-06-18", "{hello}");
        agent.send(json!({ "jsonrpc": "2.0", "method": "notifications/initialized" })).await;
        agent
    }

    async fn send(&mut self, message: impl Display) {
        self.child.stdin.as_mut().unwrap().write_all(format!("{message}\n").as_bytes()).await.unwrap();
    }

    pub async fn ask(&mut self, request: impl Display) -> Value {
        self.send(request).await;
        self.answer().await
    }

    async fn answer(&mut self) -> Value {
        let line = tokio::time::timeout(LIMIT, self.lines.next_line()).await.unwrap().unwrap();
        serde_json::from_str(&line.expect("an answer")).unwrap()
    }

    /// Closes stdin. Returns stderr, which ends only if the node has not inherited it.
    async fn close(self) -> String {
        let output = tokio::time::timeout(LIMIT, self.child.wait_with_output()).await.unwrap().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}

#[tokio::test]
async fn clients_that_start_together_share_one_node_which_outlives_them() {
    let cluster = Cluster::empty().await;
    let user = User::new(&cluster, "127.0.0.1:0");
    let said = join_all(["a", "b", "c", "d"].map(async |name| {
        let mut agent = user.agent().await;
        succeeded(agent.ask(request("create_entities", json!({ "entities": [entity(name, &[])] }))).await);
        agent.close().await
    }));
    assert_eq!(said.await.concat().matches("starting a node").count(), 1);
    assert_eq!(user.run(&["ls", "memory", "--json"]).await.ok().matches("entities/").count(), 4);

    let mut agent = user.agent().await;
    assert_eq!(user.run(&["mcp", "stop", "--json"]).await.json(), json!({ "stopped": true }));
    assert_eq!(user.run(&["mcp", "stop", "--json"]).await.json(), json!({ "stopped": false }));
    let graph = succeeded(agent.ask(request("read_graph", json!({}))).await);
    assert_eq!(graph["entities"].as_array().unwrap().len(), 4, "the next call starts the node again");

    let search = request("search_nodes", json!({ "query": "TEXT" })).to_string();
    for bad in [r#""half of an emoji: \ud83e""#, "123456789012345678901234567890"] {
        let refusal = agent.ask(search.replace(r#""TEXT""#, bad)).await;
        assert_eq!((&refusal["id"], &refusal["error"]["code"]), (&json!(1), &json!(-32700)), "{refusal}");
    }
    assert_eq!(agent.ask(format!("[{search}]")).await["id"], Value::Null, "a batch has no id");
    succeeded(agent.ask(search).await);
}

#[tokio::test]
async fn the_user_of_a_started_node_needs_no_token_unless_its_settings_ask_for_one() {
    for (setting, status) in [("", 200), ("trust_loopback = 'off'", 401)] {
        let cluster = Cluster::empty().await;
        let api = format!("127.0.0.1:{}", free_port());
        let user = User::new(&cluster, &api);
        let settings = fs::read_to_string(&user.config).unwrap().replace("trust_loopback = 'off'", setting);
        fs::write(&user.config, settings).unwrap();
        // Skip the first step of the command, because it would try the default port.
        let mut detach = program();
        detach.args(["mcp", "detach"]).arg(cluster.dir().join("mcp.log")).env("FOLKMOOT_CONFIG", &user.config);
        let _node = Reaped(detach.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        let http = Http::new(&format!("http://{api}"));
        let read = async || http.send("GET", "/v1/docs/memory", &[], "").await.ok().map(|reply| reply.status);
        eventually("an answer", read, Option::is_some).await;
        assert_eq!(read().await, Some(status));
        assert_eq!(user.run(&["mcp", "export"]).await.ok(), "");
        let invited = user.run(&["invite"]).await;
        assert_eq!(invited.stdout.starts_with("fm1"), status == 401, "only `off` needs a key: {invited:?}");
    }
}

#[tokio::test]
async fn a_restart_after_an_upgrade_keeps_the_log_and_limits_its_size() {
    let cluster = Cluster::empty().await;
    let user = User::new(&cluster, "127.0.0.1:0");
    let bin = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let installed = bin.path().join("folkmoot");
    let install = || fs::hard_link(program().get_program(), &installed).unwrap();
    install();
    let mut command = Command::new(&installed);
    command.env_clear().env("FOLKMOOT_LOG", "folkmoot_server=debug");
    let mut agent = Agent::start_with(command, "FOLKMOOT_CONFIG", user.config.to_str().unwrap()).await;
    fs::remove_file(&installed).unwrap();
    install();
    user.run(&["mcp", "stop"]).await.ok();

    let log = user.data_dir.join("mcp.log");
    let old = user.data_dir.join("mcp.log.old");
    fs::write(&log, "the cause of a crash\n").unwrap();
    succeeded(agent.ask(request("read_graph", json!({}))).await);
    fs::OpenOptions::new().write(true).open(&log).unwrap().set_len(4 << 20).unwrap();
    user.run(&["mcp", "stop"]).await.ok();
    assert!(fs::read(&old).unwrap().starts_with(b"the cause of a crash\n"));
    assert!(log.metadata().unwrap().len() < 1 << 20);
}

#[tokio::test]
async fn a_client_that_closes_stdin_stops_waiting_for_a_lock() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    call(http, "acquire_lock", json!({ "name": "l", "holder": "ada" })).await;
    let mut agent = Agent::start("FOLKMOOT_API", &http.base).await;
    agent.send(request("acquire_lock", json!({ "name": "l", "holder": "bob" }))).await;
    let held = failed(agent.answer().await);
    assert!(held.contains("`ada` has the lock") && held.contains("`wait_seconds`") && !held.contains("--"), "{held}");
    agent.send(request("acquire_lock", json!({ "name": "l", "holder": "bob", "wait_seconds": 30 }))).await;
    http.shows("/v1/locks/l", |lock| lock["waiting"] != json!([])).await;
    drop(agent.child.stdin.take());
    assert!(failed(agent.answer().await).contains("closed stdin"));
    http.shows("/v1/locks/l", |lock| lock["waiting"] == json!([])).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn an_entity_that_is_larger_than_a_request_can_be_imported() {
    let cluster = Cluster::start(1).await;
    let file = cluster.dir().join("memory.jsonl");
    let observations: Vec<_> = (0..9).map(|n| n.to_string().repeat(950_000)).collect();
    let line = json!({ "type": "entity", "name": "ada", "entityType": "thing", "observations": observations });
    fs::write(&file, line.to_string()).unwrap();
    cluster[0].cli(&["mcp", "import", file.to_str().unwrap()]).await.ok();
    assert_eq!(cluster[0].http.fields("memory/entities/ada").await["observations"].as_object().unwrap().len(), 9);
    let read = post(&cluster[0].http, &[], request("read_graph", json!({}))).await.ok();
    assert!(failed(read).contains("the entity `ada` is larger than 2 MiB"));
}

#[tokio::test]
async fn an_agent_that_moves_to_a_node_without_its_writes_is_warned() {
    let mut cluster = Cluster::start(2).await;
    let token = cluster[0].http.post("/v1/tokens", json!({ "name": "agent", "role": "write" })).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    let addresses = cluster.nodes.iter().map(|node| node.http.base.clone()).collect();
    let connect = ClientString { addresses, token: token["secret"].as_str().unwrap().to_owned(), ca: None };
    let mut agent = Agent::start("FOLKMOOT_CONNECT", &connect.encode()).await;
    succeeded(agent.ask(request("create_entities", json!({ "entities": [entity("ada", &[])] }))).await);
    cluster[0].stop().await;
    let answer = agent.ask(request("read_graph", json!({}))).await;
    assert!(answer["result"]["content"][1].to_string().contains("lacks some writes"), "{answer}");
    assert_eq!(succeeded(answer)["entities"], json!([]));
}

#[tokio::test]
async fn a_node_that_cannot_or_must_not_start_is_explained() {
    let cluster = Cluster::empty().await;
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let user = User::new(&cluster, &taken.local_addr().unwrap().to_string());
    fs::copy(&user.config, cluster.dir().join("folkmoot.toml")).unwrap();
    let in_project = program().arg("mcp").current_dir(cluster.dir()).output().unwrap();
    assert!(String::from_utf8_lossy(&in_project.stderr).contains("If you trust the file"), "{in_project:?}");
    assert!(!user.data_dir.exists());
    assert!(user.run(&["mcp"]).await.failed(1).contains("cannot serve the API"));
}

#[tokio::test]
async fn the_settings_of_a_project_cannot_choose_the_node() {
    let cluster = Cluster::empty().await;
    let stranger = std::os::unix::net::UnixListener::bind(cluster.dir().join("stranger.sock")).unwrap();
    stranger.set_nonblocking(true).unwrap();
    fs::write(cluster.dir().join("folkmoot.toml"), "socket = 'stranger.sock'").unwrap();
    for token in [None, Some(("FOLKMOOT_TOKEN", "a-token"))] {
        let export = program().args(["mcp", "export"]).envs(token).current_dir(cluster.dir()).output();
        assert!(String::from_utf8_lossy(&export.unwrap().stderr).contains("If you trust the file"));
        assert!(stranger.accept().is_err());
    }
    // The target of a link can appear at any moment.
    fs::remove_file(cluster.dir().join("folkmoot.toml")).unwrap();
    std::os::unix::fs::symlink("missing", cluster.dir().join("folkmoot.toml")).unwrap();
    let stop = program().args(["mcp", "stop"]).env("FOLKMOOT_DATA_DIR", "data").current_dir(cluster.dir()).output();
    assert!(String::from_utf8_lossy(&stop.unwrap().stderr).contains("If you trust the file"));
    // A relative data directory would also let the project choose the node.
    fs::remove_file(cluster.dir().join("folkmoot.toml")).unwrap();
    let stop = program().args(["mcp", "stop"]).env("FOLKMOOT_DATA_DIR", "data").current_dir(cluster.dir()).output();
    assert!(String::from_utf8_lossy(&stop.unwrap().stderr).contains("depends on the working directory"));
}

#[tokio::test]
async fn a_mistake_in_the_settings_is_named_at_once() {
    let cluster = Cluster::empty().await;
    let user = User::new(&cluster, "127.0.0.1:0");
    let settings = fs::read_to_string(&user.config).unwrap();
    // With the default directory, the command would stop another node.
    fs::write(&user.config, settings.replace("data_dir", "data-dir")).unwrap();
    assert!(user.run(&["mcp", "stop"]).await.failed(2).contains("no setting `data-dir`"));
    fs::write(&user.config, settings + &format!("socket = '/{}'", "x".repeat(200))).unwrap();
    assert!(user.run(&["mcp", "export"]).await.failed(1).contains("cannot serve the API on the socket"));
    assert!(user.run(&["mcp", "stop"]).await.ok().contains("runs no node"));
}

/// In the project, a relative `join_file` could name the file of a stranger.
#[tokio::test]
async fn the_node_runs_in_the_directory_of_its_settings() {
    let cluster = Cluster::empty().await;
    let user = User::new(&cluster, "127.0.0.1:0");
    fs::write(cluster.dir().join("alerts.toml"), "").unwrap();
    fs::write(&user.config, fs::read_to_string(&user.config).unwrap() + "alerts_file = 'alerts.toml'").unwrap();
    user.run(&["mcp", "export"]).await.ok();
    let pid = fs::read_to_string(user.data_dir.join("mcp.pid")).unwrap();
    assert_eq!(process::working_dir(pid.trim().parse().unwrap()), cluster.dir().canonicalize().unwrap());
}

#[tokio::test]
async fn an_import_merges_a_memory_into_that_of_another_cluster() {
    let cluster = Cluster::start(1).await;
    let user = User::new(&cluster, "127.0.0.1:0");
    let file = cluster.dir().join("memory.jsonl");
    let path = file.to_str().unwrap();
    let long = "é".repeat(10_000);
    let lines = [
        format!(r#"{{"type":"entity","name":"ada","entityType":"thing","observations":["both","{long}"]}}"#),
        r#"{"type":"entity","name":"../\n","entityType":"thing","observations":[]}"#.to_owned(),
        r#"{"type":"relation","from":"ada","to":"../\n","relationType":"made"}"#.to_owned(),
    ];
    fs::write(&file, format!("{}\n{{\"type\":\"entity\"}}", lines[0])).unwrap();
    assert!(user.run(&["mcp", "import", path]).await.failed(2).contains("memory.jsonl:2 is not an entity"));
    fs::write(&file, lines.join("\n")).unwrap();
    assert_eq!(user.run(&["mcp", "import", path]).await.ok(), "imported 2 entities and 1 relation\n");
    assert_eq!(user.run(&["mcp", "export"]).await.ok(), lines.join("\n") + "\n");

    call(&cluster[0].http, "create_entities", json!({ "entities": [entity("ada", &["theirs", "both"])] })).await;
    for _ in 0..2 {
        cluster[0].cli(&["mcp", "import", path]).await.ok();
    }
    let entities = [entity("ada", &["theirs", "both", &long]), entity("../\n", &[])];
    let expected = json!({ "entities": entities, "relations": [relation("ada", "made", "../\n")] });
    assert_eq!(call(&cluster[0].http, "read_graph", json!({})).await, expected);
}

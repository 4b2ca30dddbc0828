//! `folkmoot cluster`, and its commands for faults.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout_at;

use crate::harness::{Cluster, Ended, Http, LIMIT, Reaped, process, program, run, run_with_input, stays, until};

pub(super) const PATIENCE: Duration = Duration::from_secs(90);
/// Without a cut, a write reaches the other nodes within milliseconds.
pub(super) const QUIET: Duration = Duration::from_secs(1);
const STDERR: &str = "cluster.err";

/// A running `folkmoot --json cluster`.
pub(super) struct Local {
    child: Reaped,
    lines: mpsc::Receiver<Value>,
    /// The nodes of the first line.
    pub nodes: Vec<Value>,
    /// Stands for the login of a user.
    login: PathBuf,
}

impl Local {
    /// Starts a cluster, and waits for its first line.
    pub async fn start(login: &Path, dir: &Path, nodes: usize) -> Self {
        let mut local = Self::spawn(login, &["--nodes", &nodes.to_string(), "--dir", dir.to_str().unwrap()]);
        local.nodes = local.shows(|_| true).await;
        local
    }

    /// Its stderr goes to the file [`STDERR`] in `login`.
    pub fn spawn(login: &Path, flags: &[&str]) -> Self {
        let stderr = fs::File::options().create(true).append(true).open(login.join(STDERR)).unwrap();
        let mut command = program();
        command.args(["--json", "cluster"]).args(flags);
        command.env("XDG_RUNTIME_DIR", login).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr);
        let mut child = Reaped(command.spawn().unwrap());
        let (sender, lines) = mpsc::channel(1_000);
        let stdout = BufReader::new(child.0.stdout.take().unwrap()).lines().map_while(Result::ok);
        std::thread::spawn(move || {
            stdout.for_each(|line| _ = sender.blocking_send(serde_json::from_str(&line).unwrap()))
        });
        Self { child, lines, nodes: Vec::new(), login: login.to_owned() }
    }

    /// Like `next`, while no node ends unexpectedly.
    pub async fn shows(&mut self, good: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        self.next(|nodes| {
            assert!(nodes.iter().all(|node| node["state"] != "ended"), "{nodes:?}");
            good(nodes)
        })
        .await
    }

    /// Waits for a line whose nodes are `good`.
    async fn next(&mut self, good: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        let deadline = tokio::time::Instant::now() + PATIENCE;
        loop {
            let line = timeout_at(deadline, self.lines.recv()).await.unwrap().expect("the cluster runs");
            let nodes = line["nodes"].as_array().unwrap();
            if good(nodes) {
                return nodes.clone();
            }
        }
    }

    pub fn http(&self, node: usize) -> Http {
        Http::new(self.nodes[node]["api"].as_str().unwrap())
    }

    pub async fn prints(&self, request: &str, line: &str) {
        let ended = ask(&self.login, request).await;
        assert!(ended.ok().starts_with(line) && ended.ok().lines().count() == 1, "{request}: {}", ended.ok());
    }

    pub async fn has(&self, node: usize, document: &str) -> bool {
        self.http(node).get(&format!("/v1/docs/{document}")).await.status == 200
    }

    async fn gets(&self, node: usize, document: &str) {
        until(document, PATIENCE, async || self.has(node, document).await.then_some(()).ok_or(String::new())).await;
    }

    pub async fn never_gets(&self, node: usize, document: &str) {
        stays(QUIET, async || assert!(!self.has(node, document).await, "{document} has passed the cut")).await;
    }

    pub async fn end(mut self, signal: Signal) -> Option<i32> {
        kill_process(Pid::from_child(&self.child.0), signal).unwrap();
        until("the end", PATIENCE, async || self.child.0.try_wait().unwrap().ok_or(String::new())).await.code()
    }
}

pub(super) async fn ask(login: &Path, request: &str) -> Ended {
    let args: Vec<&str> = ["cluster"].into_iter().chain(request.split(' ')).collect();
    run_with_input(&args, &[("XDG_RUNTIME_DIR", login.to_str().unwrap())], "", PATIENCE).await
}

fn pid_of(node: &Value) -> u32 {
    node["pid"].as_u64().unwrap().try_into().unwrap()
}

#[tokio::test]
#[ignore = "slow: three nodes go through every fault"]
async fn each_command_causes_its_fault() {
    let _room = Cluster::busy().await;
    let dir = tempfile::tempdir().unwrap();
    let mut local = Local::start(dir.path(), dir.path(), 3).await;
    let voters = local.http(2).get("/v1/voters").await.ok();
    assert!(voters["quorum"] == true && voters["voters"].as_array().unwrap().len() == 3, "{voters}");

    local.prints("cut node-3", "cut node-3 from node-1,node-2").await;
    local.http(0).put("notes/west", json!({ "n": 1 })).await.ok();
    local.http(2).put("notes/east", json!({ "n": 1 })).await.ok();
    local.gets(1, "notes/west").await;
    local.shows(|nodes| nodes[2]["cut_from"] == json!(["node-1", "node-2"])).await;
    assert!(ask(dir.path(), "settle").await.failed(1).contains("node-1 is cut from node-3"));

    // The cut holds when both of its ends start again.
    for request in ["kill node-1", "kill node-3"] {
        local.prints(request, "killed node-").await;
    }
    assert!(!process::runs(pid_of(&local.nodes[2])));
    assert!(ask(dir.path(), "pause node-3").await.failed(1).contains("cluster start node-3"));
    for request in ["start node-1", "start node-3"] {
        local.prints(request, "started node-").await;
    }
    assert!(local.has(2, "notes/east").await, "the node has its port and its data");
    tokio::join!(local.never_gets(0, "notes/east"), local.never_gets(2, "notes/west"));
    local.prints("heal", "ended all cuts").await;
    local.prints("settle --wait 80s", "settled after").await;
    assert!(local.has(0, "notes/east").await && local.has(2, "notes/west").await);

    // The cut begins while its only enforcing end is paused, and a write waits in that node's socket.
    local.prints("pause node-3", "paused node-3").await;
    assert!(process::is_paused(pid_of(&local.shows(|nodes| nodes[2]["state"] == "paused").await[2])));
    assert!(ask(dir.path(), "settle").await.failed(1).contains("node-3 is paused"));
    local.prints("cut node-1,node-2 node-3 --one-way", "cut the messages from node-1,node-2 to node-3").await;
    local.http(0).put("notes/dropped", json!({ "n": 1 })).await.ok();
    local.gets(1, "notes/dropped").await;
    local.prints("start node-3", "resumed node-3").await;
    local.never_gets(2, "notes/dropped").await;
    local.prints("heal", "ended all cuts").await;
    local.prints("settle --wait 80s", "settled after").await;
    assert!(local.has(2, "notes/dropped").await);

    local.prints("cut node-1 --one-way", "cut the messages from node-1 to node-2,node-3").await;
    local.http(1).put("notes/back", json!({ "n": 1 })).await.ok();
    local.gets(0, "notes/back").await;
    local.prints("heal", "ended all cuts").await;
    local.prints("settle --wait 80s", "settled after").await;

    local.prints("slow node-2 400ms", "each message to and from node-2 is delayed by 400ms").await;
    for (from, to, document) in [(0, 1, "notes/in"), (1, 0, "notes/out")] {
        let start = Instant::now();
        local.http(from).put(document, json!({ "n": 1 })).await.ok();
        local.gets(to, document).await;
        assert!(start.elapsed() >= Duration::from_millis(400), "{document}");
    }

    local.prints("kill node-1", "killed node-1").await;
    local.prints("pause node-2", "paused node-2").await;
    assert_eq!(local.end(Signal::INT).await, Some(0), "a killed or paused node is no failure");
}

#[tokio::test]
async fn a_command_finds_its_cluster_and_kill_9_leaves_nothing() {
    let _room = Cluster::busy().await;
    let home = tempfile::tempdir().unwrap();
    // The path of a socket can have only 107 bytes.
    let login = home.path();
    let short = home.path().join("a");
    let long = home.path().join("b".repeat(150));
    assert!(ask(login, "heal").await.failed(1).contains("no local cluster runs"));
    let (first, second) = tokio::join!(Local::start(login, &short, 1), Local::start(login, &long, 1));
    let [short, long] = [&short, &long].map(|dir| format!("--dir {}", dir.display()));
    let both = ask(login, "heal").await;
    assert!(both.failed(2).contains(&short) && both.failed(2).contains(&long), "{}", both.stderr);
    assert!(ask(login, &long).await.failed(1).contains("already runs"));
    assert!(ask(login, &format!("kill node-7 {long}")).await.failed(2).contains("It has node-1"));
    assert!(ask(login, &format!("cut node-1 {long}")).await.failed(2).contains("nothing to cut"));

    let paused = ask(login, &format!("pause node-1 {long} --json")).await.json();
    assert_eq!(paused, json!({ "command": "pause", "message": "paused node-1" }));
    let node = pid_of(&second.nodes[0]);
    assert!(process::is_paused(node));
    second.end(Signal::KILL).await;
    until("the paused node ends", PATIENCE, async || (!process::runs(node)).then_some(()).ok_or(String::new())).await;
    assert!(ask(login, &format!("heal {long}")).await.failed(1).contains("no cluster runs in"));
    first.prints("settle", "settled after").await;
    assert_eq!(first.end(Signal::INT).await, Some(0));
}

#[tokio::test]
async fn a_command_that_finds_no_node_names_the_cluster_but_sends_it_nothing() {
    let _room = Cluster::busy().await;
    let login = tempfile::tempdir().unwrap();
    let local = Local::start(login.path(), login.path(), 2).await;
    let [first, second] = [0, 1].map(|node| local.nodes[node]["api"].as_str().unwrap());
    // The user's own node is down.
    let socket = login.path().join("down.sock");
    let own = [("XDG_RUNTIME_DIR", login.path().to_str().unwrap()), ("FOLKMOOT_SOCKET", socket.to_str().unwrap())];
    for args in [&["status"][..], &["put", "notes/a", "{}"], &["members", "ls"], &["status", "--json"]] {
        let ended = run_with_input(args, &own, "", PATIENCE).await;
        assert!(ended.failed(3).contains(&format!("`export FOLKMOOT_API={first}`")), "{ended:?}");
    }
    assert!(!local.has(0, "notes/a").await);
    run_with_input(&["status"], &[own[0], own[1], ("FOLKMOOT_API", first)], "", PATIENCE).await.ok();

    local.prints("kill node-1", "killed node-1").await;
    let ended = run_with_input(&["status", "--api", first], &own, "", PATIENCE).await;
    assert!(ended.failed(3).contains(&format!("`--api {second}`")), "{ended:?}");
    for other in [("FOLKMOOT_TOKEN", "secret"), ("XDG_RUNTIME_DIR", "/another/login")] {
        let ended = run_with_input(&["status", "--api", first], &[own[0], other], "", PATIENCE).await;
        assert!(!ended.failed(3).contains(second), "{ended:?}");
    }
    assert_eq!(local.end(Signal::INT).await, Some(0));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_starts_again_after_its_first_node_left_it_or_lost_its_data() {
    let login = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    for round in 0..3 {
        let mut local = Local::spawn(login.path(), &["--nodes", "2", "--dir", dir.path().to_str().unwrap()]);
        let nodes = local.next(|nodes| nodes.iter().all(|node| node["alive"] == 2)).await;
        if round == 0 {
            run(&["members", "leave", "--yes", "--api", nodes[0]["api"].as_str().unwrap()], LIMIT).await.ok();
            local.next(|nodes| nodes[0]["pid"].is_null()).await;
        }
        assert_eq!(local.end(Signal::INT).await, Some(0), "{:?}", fs::read_to_string(login.path().join(STDERR)));
        if round == 1 {
            fs::remove_dir_all(dir.path().join("node-1")).unwrap();
        }
    }
}

#[tokio::test]
async fn the_cluster_command_survives_a_killed_node_and_reports_it_at_exit() {
    let login = tempfile::tempdir().unwrap();
    let mut local = Local::spawn(login.path(), &["--nodes", "2", "--store", "memory"]);
    let up = local.next(|nodes| nodes.iter().all(|node| node["serves"] == true)).await;
    let pid = up[0]["pid"].as_u64().unwrap();
    kill_process(Pid::from_raw(pid as i32).unwrap(), Signal::KILL).unwrap();
    let after = local.next(|nodes| nodes[0]["pid"].is_null()).await;
    assert!(after[0]["serves"] == false && after[1]["serves"] == true, "{after:?}");
    let code = local.end(Signal::INT).await;
    let words = fs::read_to_string(login.path().join(STDERR)).unwrap();
    assert_eq!(code, Some(1), "{words}");
    assert!(words.contains("node-1 ended") && words.contains("the other nodes continue"), "{words}");
    assert!(words.contains("ended unexpectedly: node-1"), "{words}");
}

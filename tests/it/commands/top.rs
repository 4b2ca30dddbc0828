//! `folkmoot top` on a real terminal, and the numbers of `/v1/lag` that it shares with the dashboard.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::harness::{Cluster, Reaped, eventually};

/// The sequences that leave the alternate screen and show the cursor.
const RESTORED: &str = "\u{1b}[?1049l\u{1b}[?25h";

/// `top` in a pseudo-terminal of the program `script`. Afterwards, the shell compares the modes of the terminal.
struct Top {
    script: Reaped,
    dir: PathBuf,
}

impl Top {
    async fn start(dir: &Path, api: &str) -> Self {
        std::fs::create_dir(dir).unwrap();
        let shell = r#"stty cols 100 rows 30; before=$(stty -g)
            sh -c 'echo $$ > pid; exec "$PROGRAM" top --api "$API"'
            echo "ended with $?, $([ "$before" = "$(stty -g)" ] && echo same || echo other) modes""#;
        let mut script = Command::new("script");
        script.args(["--quiet", "--flush", "--command", shell, "/dev/null"]).current_dir(dir);
        script.envs([("PROGRAM", env!("CARGO_BIN_EXE_folkmoot")), ("API", api), ("SHELL", "/bin/sh")]);
        script.envs([("TERM", "xterm"), ("NO_COLOR", "1")]);
        script.stdin(Stdio::piped()).stdout(std::fs::File::create(dir.join("screen")).unwrap());
        let top = Self { script: Reaped(script.spawn().unwrap()), dir: dir.to_owned() };
        top.shows(0, "whole").await;
        top
    }

    /// Waits until `text` is in the output after `start`. Returns the end of the text.
    async fn shows(&self, start: usize, text: &str) -> usize {
        let output = || String::from_utf8_lossy(&std::fs::read(self.dir.join("screen")).unwrap()).into_owned();
        eventually(text, async || output(), |output| output[start..].contains(text)).await;
        start + output()[start..].find(text).unwrap() + text.len()
    }

    async fn ends_cleanly(&self) {
        let restored = self.shows(0, RESTORED).await;
        self.shows(restored, "ended with 0, same modes").await;
    }
}

#[tokio::test]
#[ignore = "needs `script`"]
async fn top_survives_a_restart_of_its_node_and_restores_the_terminal() {
    let mut cluster = Cluster::voting(1).await;
    assert!(cluster[0].cli(&["top"]).await.failed(2).contains("needs a terminal"));
    let api = cluster[0].http.base.clone();
    for (name, signal) in [("term", Signal::TERM), ("hup", Signal::HUP)] {
        let top = Top::start(&cluster.dir().join(name), &api).await;
        let pid = std::fs::read_to_string(top.dir.join("pid")).unwrap().trim().parse().unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
        top.ends_cleanly().await;
    }
    let mut top = Top::start(&cluster.dir().join("keys"), &api).await;
    cluster.nodes[0].kill();
    let old = top.shows(0, "OLD").await;
    cluster.restart(0).await;
    top.shows(old, "live").await;
    top.script.0.stdin.as_mut().unwrap().write_all(b"\x03").unwrap();
    top.ends_cleanly().await;
}

fn row<'l>(lag: &'l Value, name: &str) -> &'l Value {
    lag["members"].as_array().unwrap().iter().find(|member| member["name"] == name).unwrap_or(&Value::Null)
}

#[tokio::test]
async fn a_member_is_behind_only_while_it_lacks_old_writes() {
    let cluster = Cluster::start(2).await;
    let http = &cluster[0].http;
    http.shows("/v1/lag", |lag| row(lag, "node-1")["missing"] == 0).await;
    let began = std::time::Instant::now();
    cluster.partition(&[&[0], &[1]]).await;
    http.put("notes/a", json!({ "a": 1, "b": 2, "c": 3 })).await.ok();
    http.shows("/v1/lag", |lag| row(lag, "node-1")["behind"] == true).await;
    // The other node may have lacked a write that was in transit at the cut.
    assert!(began.elapsed().as_millis() > 2_500, "a new write does not count");

    let lag = http.get("/v1/lag?writers=1").await.ok();
    let own = row(&lag, "node-0");
    let other = row(&lag, "node-1");
    let column = lag["writers"][0].as_u64().unwrap() as usize;
    assert_eq!((&lag["members"][column], &own["behind"]), (own, &json!(false)), "{lag}");
    assert!(other["lacks"] == json!([other["missing"]]) && other["missing"].as_u64() >= Some(3), "{lag}");
    let top = cluster[0].cli(&["top", "--json"]).await.json();
    assert_eq!(top["findings"][0]["title"], "node-1 is unreachable");

    cluster.heal().await;
    http.shows("/v1/lag", |lag| row(lag, "node-1")["behind"] == false && row(lag, "node-1")["state"] == "alive").await;
}

#[tokio::test]
async fn a_member_does_not_lack_its_own_writes() {
    let cluster = Cluster::start(2).await;
    cluster[0].http.shows("/v1/lag", |lag| row(lag, "node-1")["missing"] == 0).await;
    for n in 0..30 {
        cluster[1].http.put("notes/a", json!({ "n": n })).await.ok();
        let lag = cluster[0].http.get("/v1/lag").await.ok();
        let column = lag["members"].as_array().unwrap().iter().position(|member| member["name"] == "node-1").unwrap();
        assert_eq!(row(&lag, "node-1")["lacks"][column], 0, "{lag}");
    }
}

#[tokio::test]
async fn top_says_why_its_node_is_not_ready() {
    let cluster = Cluster::empty().await;
    // Nothing listens on this port.
    let node = cluster.next("memory").with("--join=/ip4/127.0.0.1/tcp/9").start().await;
    let finding = node.cli(&["top", "--json"]).await.json()["findings"][0].take();
    assert_eq!(finding["title"], "This node is not ready");
    assert!(finding["advice"].as_str().unwrap().contains("cluster"), "{finding}");
}

#[tokio::test]
#[ignore = "slow: starts 33 nodes"]
async fn a_node_of_a_large_cluster_calls_an_unlinked_member_down_only_if_it_is() {
    let mut cluster = Cluster::start_alone(0).await;
    for index in 0..33 {
        cluster.launch(cluster.next("memory").with(format!("--region=r{}", index % 4))).await;
        // On few cores, unfinished joins would pile up.
        cluster[index].http.shows("/v1/lag", |lag| lag["members"].as_array().unwrap().len() > index).await;
    }
    // The last node is no voter. Its group has 9 members.
    let http = cluster[32].http.clone();
    let with = |lag: &Value, state: &str| -> Vec<Value> {
        lag["members"].as_array().unwrap().iter().filter(|member| member["state"] == state).cloned().collect()
    };
    http.shows("/v1/lag", |lag| with(lag, "unlinked").len() >= 13 && with(lag, "down").is_empty()).await;
    let lag = http.get("/v1/lag").await.ok();
    for member in with(&lag, "unlinked") {
        assert!(member["lacks"].is_null() && member["missing"].is_null() && member["behind"] == false, "{member}");
    }
    let status = cluster[32].cli(&["status"]).await;
    assert!(status.stdout.matches("unlinked").count() >= 13, "{}", status.stdout);

    let far = (0..32).find(|index| row(&lag, &format!("node-{index}"))["state"] == "unlinked").unwrap();
    cluster.nodes[far].kill();
    http.shows("/v1/lag", |lag| row(lag, &format!("node-{far}"))["state"] == "down" && with(lag, "down").len() == 1)
        .await;
}

//! Tests how a node reacts to signals from terminals and service managers, and that it continues if nobody reads its
//! log.

use std::fs;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::harness::{Cluster, HTTP_TIMEOUT, Http, LIMIT, Launch, free_port, program, until};

async fn logged(node: &crate::harness::Node, words: &str) {
    until(words, LIMIT, async || if node.stderr().contains(words) { Ok(()) } else { Err(node.stderr()) }).await;
}

#[tokio::test]
async fn sighup_reloads_the_settings_and_unused_signals_are_ignored() {
    let mut cluster = Cluster::empty().await;
    let file = cluster.dir().join("node.toml");
    fs::write(&file, "log = \"info\"\n").unwrap();
    let index = cluster.launch(cluster.next("memory").with(format!("--config={}", file.display()))).await;
    for signal in [Signal::USR1, Signal::USR2, Signal::PIPE] {
        cluster[index].signal(signal);
    }
    logged(&cluster[index], "SIGUSR1").await;
    assert!(!cluster[index].stderr().contains("DEBUG"));

    fs::write(&file, "log = \"info,folkmoot=debug\"\nregion = \"eu\"\n").unwrap();
    cluster[index].signal(Signal::HUP);
    logged(&cluster[index], "reloaded: log\n").await;
    logged(&cluster[index], "restart the node to apply region").await;
    // A client that disconnects before the handshake is logged only at the debug level.
    drop(std::net::TcpStream::connect(("127.0.0.1", cluster[index].peer_port())).unwrap());
    logged(&cluster[index], "DEBUG").await;

    fs::write(&file, "log = \"verbose\"\n").unwrap();
    cluster[index].signal(Signal::HUP);
    logged(&cluster[index], "reload failed: no setting was changed").await;
    cluster[index].http.put("notes/1", json!({})).await.ok();
    cluster[index].signal(Signal::QUIT);
    assert_eq!(cluster[index].ended(LIMIT).await, Some(0), "SIGQUIT shuts the node down cleanly");
}

#[tokio::test]
async fn a_reloaded_allow_list_admits_another_node_without_a_restart() {
    let mut cluster = Cluster::empty().await;
    // The id of the other node must be known before it can be allowed.
    let other = Launch::new(cluster.dir(), "other", "memory").start().await;
    let stranger = "12D3KooWEyoppNCUx8Yx66oV9fJnriXwCcXwDDUA2kj6vnc6iDEp";
    let config = cluster.dir().join("node.toml");
    fs::write(&config, format!("allow = [\"{stranger}\"]\n")).unwrap();
    cluster.launch(cluster.next("memory").with(format!("--config={}", config.display()))).await;
    let launch = other.launch.clone().joining(cluster[0].address());
    drop(other);
    let joining = cluster.launch(launch).await;
    cluster[joining].http.shows("/v1/cluster", |view| view["joining"][0]["last_error"].is_string()).await;

    fs::write(&config, format!("allow = [\"{stranger}\", \"{}\"]\n", cluster[joining].id())).unwrap();
    cluster[0].signal(Signal::HUP);
    logged(&cluster[0], "reloaded: log, allow\n").await;
    cluster.all_joined().await;

    fs::write(&config, format!("allow = [\"{stranger}\"]\n")).unwrap();
    cluster[0].signal(Signal::HUP);
    cluster[0].http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
}

#[tokio::test]
async fn a_node_continues_when_its_stdout_and_stderr_are_closed() {
    let cluster = Cluster::empty().await;
    let api = format!("127.0.0.1:{}", free_port());
    let mut command = program();
    command.args(["run", "--store=memory", "--host-report=off", "--log=debug", "--listen=/ip4/127.0.0.1/tcp/0"]);
    command.arg(format!("--api={api}")).arg(format!("--data-dir={}", cluster.dir().join("n").display()));
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut child = crate::harness::Reaped(child);
    // Close both pipes: every further write to them fails.
    drop((child.0.stdout.take(), child.0.stderr.take()));
    let http = Http::new(&format!("http://{api}"));
    until("a node that serves", HTTP_TIMEOUT, async || match http.send("GET", "/readyz", &[], String::new()).await {
        Ok(reply) if reply.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    for n in 0..20 {
        http.put(&format!("machines/{n}"), json!({ "n": n })).await.ok();
    }
    kill_process(Pid::from_raw(child.0.id().cast_signed()).unwrap(), Signal::TERM).unwrap();
    let status = until("its end", LIMIT, async || child.0.try_wait().unwrap().ok_or("it runs".to_owned())).await;
    assert_eq!(status.code(), Some(0));
}

#[tokio::test]
#[ignore = "needs `script`"]
async fn a_node_ends_with_its_terminal() {
    let cluster = Cluster::empty().await;
    let api = format!("127.0.0.1:{}", free_port());
    let dir = cluster.dir().join("n");
    let run = format!(
        "{} run --store=memory --listen=/ip4/127.0.0.1/tcp/0 --api={api} --data-dir={} 2> {}.log",
        env!("CARGO_BIN_EXE_folkmoot"),
        dir.display(),
        dir.display()
    );
    // `script` runs the node in a terminal. When `script` ends, the terminal is closed.
    let mut terminal = program_in_terminal(&run);
    let http = Http::new(&format!("http://{api}"));
    let serves = async || http.send("GET", "/readyz", &[], String::new()).await.is_ok_and(|reply| reply.status == 200);
    until("a node that serves", LIMIT, async || if serves().await { Ok(()) } else { Err("it does not".to_owned()) })
        .await;
    terminal.0.kill().unwrap();
    until("its end", LIMIT, async || if serves().await { Err("it still serves".to_owned()) } else { Ok(()) }).await;
    let log = fs::read_to_string(dir.with_extension("log")).unwrap();
    assert!(!log.contains("reload"), "{log}");
}

fn program_in_terminal(command: &str) -> crate::harness::Reaped {
    let mut script = std::process::Command::new("script");
    // This test itself may run under `nohup`.
    script.args(["--quiet", "--command", &format!("exec env --default-signal=HUP {command}"), "/dev/null"]);
    script.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    crate::harness::Reaped(script.spawn().expect("`script` of util-linux"))
}

/// The log goes to a full pipe. A terminal that was paused with Ctrl-S behaves in the same way.
#[tokio::test]
#[ignore = "slow"]
async fn a_node_with_a_blocked_log_continues_and_shuts_down_cleanly() {
    let mut launch = program();
    let api = format!("127.0.0.1:{}", free_port());
    launch.args(["run", "--store=memory", "--log=debug", "--listen=/ip4/127.0.0.1/tcp/0", "--api", &api]);
    let dir = tempfile::tempdir().unwrap();
    launch.arg("--data-dir").arg(dir.path());
    let mut node = launch.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let http = Http::new(&format!("http://{api}"));
    until("the node", LIMIT, async || http.send("GET", "/readyz", &[], "").await.map(drop).map_err(|e| e.to_string()))
        .await;
    let rules = json!({ "rules": [{ "name": "r", "check": "doc.a < 0", "enforce": false }] });
    http.ask("PUT", "/v1/schemas/c", &[], rules).await.ok();
    // Each document breaks the rule, which is logged. A pipe holds 64 KiB.
    for n in 0..1_000 {
        http.put(&format!("c/{n}"), json!({ "a": n })).await.ok();
    }
    kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
    let ended = until("the end", LIMIT, async || node.try_wait().unwrap().ok_or_else(|| "it runs".to_owned())).await;
    assert_eq!(ended.code(), Some(0));
}

//! Hosts in network namespaces. This needs root.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use folkmoot_lab::driver::{Hosts, obstacle};
use folkmoot_sim::scenario::Network;

use super::secret_part;
use crate::harness::{Cluster, LIMIT, Reaped, eventually, until};

const PROGRAM: &str = env!("CARGO_BIN_EXE_folkmoot");

/// A command on a host. The variables stand for the host's own name and disk.
fn on(host: &str, dir: &Path, words: &[&str]) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", host]).args(words).current_dir(dir).env_remove("FOLKMOOT_API");
    command.env("FOLKMOOT_NAME", host).env("FOLKMOOT_DATA_DIR", dir.join(host));
    command
}

/// Starts a command. Its stdout and its stderr go to the file `log`.
fn start(mut command: Command, log: &Path) -> Reaped {
    let file = File::create(log).unwrap();
    Reaped(command.stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap())
}

#[tokio::test]
#[ignore = "needs root, `ip`, `script` and /dev/net/tun"]
async fn a_second_host_joins_with_the_printed_command_and_a_third_reads_with_a_token() {
    assert_eq!(obstacle(), None);
    // The names of the namespaces contain the id of this process. So no other test may use them now.
    let room = Cluster::start_alone(0).await;
    let hosts = Hosts::new(3, Network::default(), 1).unwrap();
    let dir = room.dir();
    let seats = hosts.seats();
    let first = seats[0].namespace.as_str();
    let second = seats[1].namespace.as_str();
    let terminal = dir.join("terminal");
    let log = dir.join("log");

    // `script` gives the node a terminal. The node stops when this terminal closes, even under `nohup`.
    let line = format!("exec {PROGRAM} run --exit-with-parent --listen 0.0.0.0:7118 --api 0.0.0.0:7117");
    let _first = start(on(first, dir, &["script", "-qfc", &line, "/dev/null"]), &terminal);
    let string = until("the printed command", LIMIT, async || {
        let text = fs::read_to_string(&terminal).unwrap();
        let printed = text.split_once("  folkmoot run --join ").and_then(|(_, rest)| rest.split_once('\r'));
        printed.map(|(string, _)| string.to_owned()).ok_or(text.clone())
    })
    .await;

    let ask = |host, words: &[&str]| {
        String::from_utf8(on(host, dir, &[&[PROGRAM], words].concat()).output().unwrap().stdout).unwrap()
    };
    for (round, join) in [&["--join", &string][..], &[]].into_iter().enumerate() {
        let _second = start(on(second, dir, &[&[PROGRAM, "run"], join].concat()), &log);
        let document = format!("apps/{round}");
        let read_log = async || fs::read_to_string(&log).unwrap();
        ask(first, &["put", &document, r#"{"state":"running"}"#]);
        eventually("the document", async || ask(second, &["get", &document]), |got| got.contains("running")).await;
        eventually("the advice", read_log, |log| log.contains("run `folkmoot invite` on a member")).await;
        let listens = format!("/ip4/{}/tcp/7118", seats[1].address);
        eventually("the open listener", async || ask(second, &["status"]), |status| status.contains(&listens)).await;
        assert!(!read_log().await.contains(secret_part(&string)), "only a terminal gets the string");
    }

    let third = seats[2].namespace.as_str();
    let url = format!("https://{}:7117", seats[0].address);
    let succeed = |host, words: &[&str]| {
        let output = on(host, dir, &[&[PROGRAM], words].concat()).output().unwrap();
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    fs::write(dir.join("connect"), succeed(first, &["token", "create", "reader", "--role", "read"])).unwrap();
    fs::set_permissions(dir.join("connect"), std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    assert!(succeed(third, &["get", "apps/0", "--connect-file", "connect"]).contains("running"));
    fs::write(dir.join("ca.pem"), succeed(first, &["keys", "show", "--ca"])).unwrap();
    let words = [PROGRAM, "get", "apps/0", "--api", &url, "--ca-file", "ca.pem"];
    let refused = on(third, dir, &words).output().unwrap();
    let message = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.status.code() == Some(6) && message.contains("`folkmoot token create "), "{message}");
}

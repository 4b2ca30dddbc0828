//! `lock run`: exit codes, signals, terminals, and the end of all processes before the end of the lease.

use std::io::Write;
use std::pin::pin;
use std::process::{Command, Stdio};
use std::time::Duration;

use folkmoot_contract::ClientString;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_node::LockError;
use folkmoot_node::cluster::lock::RawLock;
use futures::future::join_all;
use rustix::process::Signal;
use serde_json::Value;

use super::{Background, has_processes, kill, line_in, read};
use crate::harness::{Cluster, Ended, LIMIT, Node, Reaped, eventually, free_port, run, until};

/// Leaves a process in another session that ignores SIGTERM. Writes the id of the guard to the file `LOCK.guard`.
const STUBBORN: &str = r#"exec 9> $FOLKMOOT_LOCK.mutex; flock 9
    trap 'echo TERM > $FOLKMOOT_LOCK.term' TERM
    (setsid sh -c "trap '' TERM; echo $PPID > $FOLKMOOT_LOCK.guard; exec sleep 60" &)
    sleep 60 & wait; sleep 60"#;

async fn lock_run(node: &Node, words: &str, command: &[&str]) -> Ended {
    let words: Vec<&str> = ["lock", "run"].into_iter().chain(words.split(' ')).chain(["--"]).collect();
    node.cli(&[&words[..], command].concat()).await
}

#[tokio::test]
async fn a_command_gets_the_token_and_its_exit_code_differs_from_ours() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let ended = lock_run(node, "l", &["sh", "-c", "echo $FOLKMOOT_LOCK $FOLKMOOT_FENCING_TOKEN; exit 6"]).await;
    assert_eq!((ended.code, ended.stdout.as_str(), ended.stderr.as_str()), (Some(6), "l 1\n", ""));
    assert_eq!(lock_run(node, "l", &["sh", "-c", "kill -9 $$"]).await.code, Some(137));
    assert!(lock_run(node, "l", &["no-such-program"]).await.failed(127).contains("`no-such-program`"));
    lock_run(node, "l", &["/"]).await.failed(126);
    let api = node.http.base.as_str();
    let ended = run(&["lock", "run", "l", "--api", api, "--", "printenv", "FOLKMOOT_API"], LIMIT).await;
    assert_eq!(ended.ok().trim_end(), api);
    // Each of these commands has released the lock.
    node.cli(&["lock", "acquire", "l", "--holder", "ada", "--lease", "10m"]).await.ok();
    assert!(lock_run(node, "l --wait 100ms", &["true"]).await.failed(121).contains("`ada`"));
    let ended = node.cli(&["lock", "acquire", "l"]).await;
    assert!(ended.failed(6).contains("`--wait`") && !ended.stderr.contains("wait_ms"), "{ended:?}");
    let nowhere = format!("--api=http://127.0.0.1:{}", free_port());
    run(&["lock", "run", "l", &nowhere, "--", "true"], LIMIT).await.failed(125);
}

#[tokio::test]
async fn a_period_runs_again_only_on_request_and_only_if_it_is_not_done() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    lock_run(node, "l --once 01", &["no-such-program"]).await.failed(127);
    node.cli(&["lock", "show", "--runs", "l"]).await.failed(4);
    assert_eq!(lock_run(node, "l --once 01", &["sh", "-c", "exit 3"]).await.code, Some(3));
    lock_run(node, "l --once 01 --again", &["no-such-program"]).await.failed(127);
    assert!(lock_run(node, "l --once 01", &["true"]).await.failed(3).contains("has failed with exit code 3"));
    assert_eq!(lock_run(node, "l --once 01 --again", &["printenv", "FOLKMOOT_PERIOD"]).await.ok(), "01\n");
    assert_eq!(lock_run(node, "l --once 01 --again --quiet", &["false"]).await.ok(), "");
    assert!(node.cli(&["lock", "show", "--runs", "l"]).await.rows().starts_with("01\tdone\t0\t"));

    let mut holder = Background::start(node, cluster.dir(), "lock run l --once 02 --lease 3s", "echo > up; sleep 60");
    line_in(cluster.dir().join("up")).await;
    holder.signal(Signal::KILL);
    let list = async || node.cli(&["lock", "show", "--runs", "l"]).await.rows();
    eventually("an unknown run", list, |list| list.contains("02\tunknown")).await;
    let next = lock_run(node, "l --once 03 --wait 10s", &["true"]).await;
    assert!(next.code == Some(0) && next.stderr.contains("for 02") && next.stderr.contains("unknown"), "{next:?}");
    lock_run(node, "l --once 02", &["true"]).await.failed(122);

    assert_eq!(lock_run(node, "l --once 9", &["true"]).await.stderr, "");
    assert_eq!(lock_run(node, "l --once 10", &["true"]).await.stderr, "");
    let unsorted = lock_run(node, "l --once 08", &["true"]).await;
    assert!(unsorted.code == Some(0) && unsorted.stderr.contains("08 sorts before 10"), "{unsorted:?}");
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: the guard adopts an orphan of another session")]
async fn no_process_of_a_command_is_left_when_the_next_holder_starts() {
    nothing_is_left_of(STUBBORN).await;
}

#[tokio::test]
async fn no_orphan_in_the_group_of_a_command_is_left_when_the_next_holder_starts() {
    nothing_is_left_of(&STUBBORN.replace("setsid ", "")).await;
}

async fn nothing_is_left_of(script: &str) {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let dir = cluster.dir();
    // The command has a tenth of the lease to react to SIGTERM, and its guard has another tenth to kill it.
    let faults = ["killed", "paused", "guard-killed"].map(async |fault| {
        let mut holder = Background::start(node, dir, &format!("lock run {fault} --lease 5s"), script);
        let guard = line_in(dir.join(format!("{fault}.guard"))).await;
        let check = format!("exec 9> {fault}.mutex; flock -n 9");
        let mut next = Background::start(node, dir, &format!("lock run {fault} --wait 15s"), &check);
        match fault {
            "killed" => holder.signal(Signal::KILL),
            "paused" => holder.signal(Signal::STOP),
            _ => kill(&guard),
        }
        assert_eq!(next.ended().await.code, Some(0), "a process was left after this fault: {fault}");
        holder.signal(Signal::CONT);
        (holder.ended().await.code, read(dir.join(format!("{fault}.term"))))
    });
    let ends = [(None, "TERM\n"), (Some(124), "TERM\n"), (Some(122), "")].map(|(code, term)| (code, term.to_owned()));
    assert_eq!(join_all(faults).await, ends);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_command_outlives_its_lease_at_another_node_if_the_first_node_hangs() {
    let cluster = Cluster::start(3).await;
    cluster.voters(3).await;
    let create = ["token", "create", "job", "--role=write", "--collections=locks/l", "--bearer"];
    let token = cluster[0].cli(&create).await.ok().trim().to_owned();
    cluster.agree().await;
    let addresses = cluster.running().map(|node| node.http.base.clone()).collect();
    let connect = ClientString { addresses, token, ca: None }.encode();
    let dir = cluster.dir();
    let script = "echo > up; until [ -e gate ]; do sleep 0.05; done";
    let mut holder =
        Background::start_with(("FOLKMOOT_CONNECT", &connect), dir, "lock run l --once 01 --lease 2s", script);
    line_in(dir.join("up")).await;
    cluster[0].freeze();
    lock_run(&cluster[2], "l --wait 2300ms", &["true"]).await.failed(121);
    assert!(cluster[2].cli(&["lock", "show", "--runs", "l"]).await.rows().starts_with("01\trunning"));
    std::fs::write(dir.join("gate"), "").unwrap();
    holder.ended().await.ok();
}

#[tokio::test]
async fn a_command_gets_signals_and_leaves_nothing_behind() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let dir = cluster.dir();
    let script = "exec 9> mutex; flock 9; trap 'exit 7' HUP; sleep 60 & echo > up; wait";
    // The guard stops the process that is left after a tenth of the lease.
    let mut holder = Background::start(node, dir, "lock run l --lease 15s", script);
    line_in(dir.join("up")).await;

    // A signal ends a process that still waits for the lock.
    let mut waiter = Background::start(node, dir, "lock run l --wait 1h --lease 1h", "echo started");
    node.http.shows("/v1/locks/l", |lock: &Value| lock["waiting"][0].is_string()).await;
    waiter.signal(Signal::TERM);
    let waiter = waiter.ended().await;
    assert_eq!((waiter.code, waiter.stdout.as_str()), (Some(143), ""));

    // SIGUSR1 is meant for a command that runs, so it does not end the wait.
    let mut standby = Background::start(node, dir, "lock run l --wait 1h --holder standby", "echo started");
    node.http.shows("/v1/locks/l", |lock: &Value| lock["waiting"].to_string().contains("standby")).await;
    standby.signal(Signal::USR1);

    holder.signal(Signal::HUP);
    assert!(holder.ended().await.failed(7).contains("left running"));
    // The ended waiter must not get the lock. Its lease would outlast this test.
    assert_eq!(standby.ended().await.ok(), "started\n");
    assert!(!has_processes(dir.join("mutex")));
}

#[tokio::test]
#[ignore = "needs `script`"]
async fn a_command_reads_the_terminal_and_gets_ctrl_c() {
    let cluster = Cluster::start(1).await;
    let dir = cluster.dir();
    let script = "trap 'exit 9' INT; read word; echo $word > typed; while :; do sleep 0.05; done";
    std::fs::write(dir.join("job"), script).unwrap();
    let program = env!("CARGO_BIN_EXE_folkmoot");
    let api = &cluster[0].http.base;
    let line = format!("exec env --default-signal '{program}' lock run l --api {api} -- sh job");
    // `script` runs the line in a new terminal.
    let mut command = Command::new("script");
    command.args(["--quiet", "--return", "--command", &line, "/dev/null"]).env("SHELL", "/bin/sh").current_dir(dir);
    let mut terminal = Reaped(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
    let mut keyboard = terminal.0.stdin.take().unwrap();
    keyboard.write_all(b"hello\n").unwrap();
    assert_eq!(line_in(dir.join("typed")).await, "hello");
    keyboard.write_all(b"\x03").unwrap();
    let status = until("the end", LIMIT, async || terminal.0.try_wait().unwrap().ok_or("it runs".to_owned())).await;
    assert_eq!(status.code(), Some(9));
    assert_eq!(cluster[0].http.get("/v1/locks/l").await.ok()["holder"], Value::Null);
}

#[tokio::test]
async fn an_import_restores_a_missing_record_but_does_not_rewind_one() {
    let old = Cluster::start(1).await;
    let new = Cluster::start(1).await;
    lock_run(&old[0], "l --once 01", &["true"]).await.ok();
    let backup = old.dir().join("backup");
    std::fs::write(&backup, old[0].cli(&["export"]).await.ok()).unwrap();
    let import = async || new[0].cli(&["import", backup.to_str().unwrap()]).await;
    let start = async |period: &str| lock_run(&new[0], &format!("l --once {period}"), &["echo", "ran"]).await;
    import().await.ok();
    assert_eq!((start("01").await.ok(), start("02").await.ok()), ("", "ran\n"));
    assert!(import().await.stderr.contains("runs"), "the import must report the record that it kept");
    assert_eq!(start("02").await.ok(), "");
    // A deleted record is missing, so the older one takes its place.
    new[0].cli(&["del", "locks/l"]).await.ok();
    import().await.ok();
    assert_eq!(start("01").await.ok(), "");
    assert_eq!(start("02").await.ok(), "ran\n");
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it reads /proc")]
async fn a_command_inherits_the_settings_of_the_caller_and_not_those_of_the_allocator() {
    let cluster = Cluster::start(1).await;
    let settings = ["sh", "-c", "grep -E 'THP_enabled|SigBlk' /proc/self/status; cat /proc/self/limits"];
    let direct = Command::new(settings[0]).args(&settings[1..]).output().unwrap().stdout;
    assert_eq!(lock_run(&cluster[0], "l", &settings).await.ok(), String::from_utf8(direct).unwrap());
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it reads /proc")]
async fn the_guard_has_one_thread_and_a_search_for_the_command_does_not_find_it() {
    let cluster = Cluster::start(1).await;
    let script = "ls /proc/$PPID/task | wc -l; cat /proc/$PPID/cmdline # backup";
    let ended = lock_run(&cluster[0], "l", &["sh", "-c", script]).await;
    assert!(ended.ok().starts_with("1\nlease-guard") && !ended.ok().contains("backup"), "{ended:?}");
}

#[tokio::test]
async fn a_slow_request_that_gives_up_does_not_release_the_grant_of_its_repetition() {
    let node = folkmoot_node::Node::builder().start().await.unwrap();
    let lock = RawLock::of(node.data(), "l");
    let lease = Duration::from_secs(60);
    let wait = Duration::from_secs(2);
    let first = lock.acquire("ada", lease, Duration::ZERO).await.unwrap();
    let ask = || lock.acquire_as(RequestId(7), "bob", lease, wait);
    // After this request has joined the queue, nobody polls it. So it stands still, like a request at a paused node.
    let mut slow = pin!(ask());
    tokio::select! {
        biased;
        () = eventually("a waiter", async || lock.read().await.unwrap().waiting, |waiting| !waiting.is_empty()) => {}
        answer = &mut slow => panic!("{answer:?}"),
    }
    // The first repeat takes the request out of the queue. So the slow request does not hear of the later grant.
    ask().await.unwrap_err();
    lock.release(first.token).await.unwrap();
    let grant = ask().await.unwrap();
    assert!(matches!(slow.await, Err(LockError::Held { .. })));
    lock.renew(grant.token).await.expect("bob still has the lock");
    node.shutdown().await.unwrap();
}

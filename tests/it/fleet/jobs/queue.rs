//! `queue work`: results, retries, cancellation, and the two ways to stop a worker.

use std::io::{ErrorKind, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Background, has_processes, line_in};
use crate::harness::{Cluster, Node, Reaped, eventually, program, program_path};

/// Each payload is a text with a script.
const RUNS_PAYLOAD: &str = r#"read -r line; eval "set -- $line"; eval "$1""#;

async fn create(node: &Node, id: &str, script: &str) {
    let spec = json!({ "queue": "q", "payload": script, "max_attempts": 2, "backoff_ms": 50 });
    node.http.post(&format!("/v1/tasks/{id}"), spec).await.ok();
}

/// The state, the number of attempts, and the result or else the error.
async fn outcome(node: &Node, id: &str) -> Value {
    let task = node.http.get(&format!("/v1/tasks/{id}")).await.ok();
    json!([task["state"], task["attempt"], if task["state"] == "done" { &task["result"] } else { &task["error"] }])
}

#[tokio::test]
async fn a_command_reports_its_progress_under_the_token_of_its_task() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    create(node, "t", "").await;
    // The second report comes after the command has ended its task itself.
    let script = r#"FOLKMOOT_FENCING_TOKEN=99 "$0" task progress t 1
        "$0" task complete t --token $FOLKMOOT_FENCING_TOKEN; "$0" task progress t 2"#;
    let program = program_path();
    node.cli(&["queue", "work", "q", "--until-empty", "--", "sh", "-c", script, program.to_str().unwrap()]).await;
    let task = node.http.get("/v1/tasks/t").await.ok();
    assert_eq!(json!([task["state"], task["progress"]]), json!(["done", 1]));
}

#[tokio::test]
async fn a_worker_stores_results_and_follows_the_retry_rules_until_the_queue_is_empty() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let deep = "[".repeat(126) + &"]".repeat(126);
    let print_deep = format!("echo {deep}");
    let tasks = [
        // These two tasks end only if they run at the same time.
        ("a", "touch a; until [ -e b ]; do sleep 0.02; done; echo [1,2]", json!(["done", 1, [1, 2]])),
        ("b", "touch b; until [ -e a ]; do sleep 0.02; done; printenv FOLKMOOT_TASK", json!(["done", 1, "b"])),
        ("second", "printenv FOLKMOOT_ATTEMPT | grep 2", json!(["done", 2, 2])),
        ("fails", "exit 3", json!(["failed", 2, "exit code 3"])),
        ("hopeless", "echo no space >&2; exit 65", json!(["failed", 1, "exit code 65: no space"])),
        ("noisy", "printf '%9000s' . >&2; echo >&2; echo why >&2; exit 65", json!(["failed", 1, "exit code 65: why"])),
        ("deep", &print_deep, json!(["done", 1, deep])),
    ];
    for (id, script, _) in &tasks {
        create(node, id, script).await;
    }
    node.cli(&["queue", "work", "q", "--", "no-such-program"]).await.failed(127);
    let words = "queue work q --jobs 2 --until-empty --no-retry-on 65 --json";
    let ended = Background::start(node, cluster.dir(), words, RUNS_PAYLOAD).ended().await;
    for (id, _, expected) in &tasks {
        assert_eq!(&outcome(node, id).await, expected, "{id}");
    }
    assert_eq!(ended.ok().lines().filter(|line| serde_json::from_str::<Value>(line).is_ok()).count(), 9, "{ended:?}");
    assert!(ended.stderr.contains("no space\n"), "{ended:?}");
}

#[tokio::test]
async fn a_result_is_exact_or_its_task_fails_without_another_attempt() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let list = json!(Vec::from_iter(0..10_000));
    let repeated = r#"{"a":1,"a":2}"#;
    let texts = ["1234e56", "1.10", "007", "12345678901234567890123", "[12345678901234567890123]", repeated];
    let mut exact = Vec::from_iter(texts.map(|text| (format!("{text}\n"), json!(text))));
    exact.push((format!("{list:#}"), list));
    exact.push(("x".repeat(60_000), json!("x".repeat(60_000))));
    exact.push((format!("{}\n", u64::MAX), json!(u64::MAX)));
    let refused =
        [(vec![b'x'; 70_000], "64 KiB"), (vec![b'x'; 2_000_000], "2000000 bytes"), (vec![b'a', 0xff], "UTF-8")];
    let outputs =
        exact.iter().map(|(output, _)| output.as_bytes()).chain(refused.iter().map(|(output, _)| &output[..]));
    for (n, output) in outputs.enumerate() {
        std::fs::write(cluster.dir().join(format!("t{n}")), output).unwrap();
        create(node, &format!("t{n}"), &format!("cat t{n}")).await;
    }
    Background::start(node, cluster.dir(), "queue work q --until-empty", RUNS_PAYLOAD).ended().await.ok();
    for (n, (_, result)) in exact.iter().enumerate() {
        assert_eq!(outcome(node, &format!("t{n}")).await, json!(["done", 1, result]));
    }
    for (n, (_, cause)) in refused.iter().enumerate() {
        let ended = outcome(node, &format!("t{}", exact.len() + n)).await;
        assert!(ended[0] == "failed" && ended[1] == 1 && ended[2].as_str().unwrap().contains(cause), "{ended}");
    }

    node.cli(&["task", "create", "by-hand", "--queue", "other", "--payload", "1.10"]).await.ok();
    let claim = node.cli(&["task", "claim", "by-hand", "--worker", "ash", "--json"]).await.json();
    assert_eq!(claim["task"]["payload"], "1.10");
    let token = claim["token"].to_string();
    let body = format!(r#"{{"token":{token},"result":{repeated}}}"#);
    let reply =
        node.http.send("POST", "/v1/tasks/by-hand/complete", &[("content-type", "application/json")], body).await;
    assert!(reply.unwrap().refused(400, "bad-json").contains("`a` is repeated"));
    let complete =
        async |result| node.cli(&["task", "complete", "by-hand", "--token", &token, "--result", result]).await;
    complete(repeated).await.failed(2);
    complete("1234e56").await.ok();
    assert_eq!(outcome(node, "by-hand").await, json!(["done", 1, "1234e56"]));
}

#[tokio::test]
async fn a_worker_stops_a_cancelled_task_and_finishes_the_others_until_a_second_signal() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let dir = cluster.dir();
    let mut worker = Background::start(node, dir, "queue work q --jobs 3 --lease 12s", RUNS_PAYLOAD);
    for id in ["cancelled", "finished", "stopped"] {
        let script = format!("exec 9> {id}.mutex; flock 9; echo > {id}.up; until [ -e {id} ]; do sleep 0.05; done");
        create(node, id, &script).await;
        line_in(dir.join(format!("{id}.up"))).await;
    }
    worker.signal(Signal::TERM);
    eventually("the first signal", async || worker.stderr(), |said| said.contains("finishing")).await;
    create(node, "late", "true").await;
    node.cli(&["task", "cancel", "cancelled"]).await.ok();
    std::fs::write(dir.join("finished"), "").unwrap();
    for (id, state) in [("cancelled", "cancelled"), ("finished", "done")] {
        eventually(id, async || outcome(node, id).await, |outcome| outcome[0] == state).await;
    }
    assert!(!has_processes(dir.join("cancelled.mutex")) && has_processes(dir.join("stopped.mutex")));
    worker.signal(Signal::TERM);
    worker.ended().await.ok();
    assert!(!has_processes(dir.join("stopped.mutex")));
    for id in ["stopped", "late"] {
        assert_eq!(outcome(node, id).await, json!(["pending", 0, null]), "{id}");
    }
}

#[tokio::test]
async fn a_stop_of_all_processes_uses_up_no_attempt() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let dir = cluster.dir();
    let mut worker = Background::start(node, dir, "queue work q --jobs 2", RUNS_PAYLOAD);
    for (id, trap) in [("killed", "-"), ("exits", "'exit 1'")] {
        let script = format!("trap {trap} TERM; echo > {id}; until [ -e stop ]; do sleep 0.05; done; kill 0");
        create(node, id, &script).await;
        line_in(dir.join(id)).await;
    }
    worker.signal(Signal::TERM);
    std::fs::write(dir.join("stop"), "").unwrap();
    worker.ended().await.ok();
    for id in ["killed", "exits"] {
        assert_eq!(outcome(node, id).await, json!(["pending", 0, null]), "{id}");
    }
}

#[tokio::test]
async fn a_job_goes_on_while_another_job_waits_for_a_reader_of_stdout() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let dir = cluster.dir();
    let (mut stdout, _unread) = UnixStream::pair().unwrap();
    stdout.set_nonblocking(true).unwrap();
    while !stdout.write(&[0; 4_096]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {}
    stdout.set_nonblocking(false).unwrap();
    let mut command = program();
    command.args(["queue", "work", "q", "--jobs=2", "--api", &node.http.base, "--", "sh", "-c", RUNS_PAYLOAD]);
    let _worker = Reaped(command.current_dir(dir).stdout(OwnedFd::from(stdout)).spawn().unwrap());
    for id in ["first", "second"] {
        create(node, id, "true").await;
        eventually(id, async || outcome(node, id).await, |outcome| outcome[0] == "done").await;
    }
}

#[tokio::test]
async fn the_deepest_accepted_json_can_be_listed_and_imported_again() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    // Brackets in a string do not count, also after an escaped quote.
    let nested = |levels: usize| (0..levels).fold(json!(format!("\"{}", "[".repeat(200))), |inner, _| json!([inner]));
    create(node, "t", "true").await;
    let too_deep = http.post("/v1/tasks/t/complete", json!({ "token": 1, "result": nested(100) })).await;
    assert!(too_deep.refused(400, "bad-json").contains("101 levels"));
    node.cli(&["queue", "work", "q", "--until-empty", "--", "echo", &nested(99).to_string()]).await.ok();
    assert_eq!(node.cli(&["task", "ls", "--json"]).await.json()["result"], nested(99));
    node.cli(&["ls", "tasks"]).await.ok();
    node.cli(&["history", "tasks/t"]).await.ok();

    let export = node.cli(&["export"]).await.ok().to_owned();
    let import = async |lines: String| {
        http.send("POST", "/v1/import", &[("content-type", "application/x-ndjson")], lines).await.unwrap()
    };
    let line = export.lines().find(|line| line.contains("[[[[")).unwrap();
    import(line.to_owned()).await.ok();
    import(line.replace(&nested(99).to_string(), &nested(120).to_string())).await.refused(400, "bad-json");
}

//! The command that a message advises works when it is pasted into a shell, whatever the name in it is.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::files::write_private;
use crate::harness::{Cluster, Ended, LIMIT, Node, program_at, program_path, until};

/// Without quotes, some of these would create the file `marker` in the working directory of the shell.
const NAMES: [&str; 12] = [
    "holiday photo.jpg",
    "bob's \"report\"",
    "x;touch marker",
    "$(touch marker)",
    "`touch marker`",
    "it's $HOME!",
    "page=1&lang=en",
    "-rf",
    "--json now",
    "night-*",
    "a,b\\c",
    "Grüße, 東京",
];

/// The shell of an operator, in an empty directory.
struct Shell<'a> {
    node: &'a Node,
    dir: TempDir,
}

impl<'a> Shell<'a> {
    fn at(node: &'a Node) -> Self {
        Self { node, dir: tempfile::tempdir().unwrap() }
    }

    /// Runs `folkmoot WORDS -- NAME`, without a shell. `NAME` in the words stands for the name too.
    async fn run(&self, words: &str, name: &str) -> Ended {
        self.run_words(&format!("{words} -- NAME"), name).await
    }

    async fn run_words(&self, words: &str, name: &str) -> Ended {
        let words = Vec::from_iter(words.split(' ').map(|word| word.replace("NAME", name)));
        self.node.cli(&Vec::from_iter(words.iter().map(String::as_str))).await
    }

    async fn show(&self, kind: &str, name: &str) -> Value {
        self.run(&format!("{kind} show --json"), name).await.json()
    }

    /// Pastes the command of the message that begins with `start`, and checks that it succeeds. Returns its stdout.
    async fn paste(&self, message: &str, start: &str) -> String {
        let command = advised(message, start);
        let mut shell = tokio::process::Command::from(program_at(Path::new("sh")));
        shell.arg("-c").arg(format!("folkmoot() {{ \"$PROGRAM\" \"$@\"; }}\n{command}"));
        shell.env("PROGRAM", program_path()).env("FOLKMOOT_API", &self.node.http.base);
        shell.current_dir(self.dir.path()).kill_on_drop(true);
        let output = tokio::time::timeout(LIMIT, shell.output()).await.unwrap().unwrap();
        assert!(!self.dir.path().join("marker").exists(), "{command} has run a part of the name");
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }
}

/// The command ends at the first backtick that is not between quotes.
fn advised<'m>(message: &'m str, start: &str) -> &'m str {
    let at = message.find(&format!("`{start} ")).unwrap_or_else(|| panic!("no `{start}` in {message}"));
    let rest = &message[at + 1..];
    let mut candidates = rest.match_indices('`').map(|(end, _)| &rest[..end]);
    candidates.find(|command| shlex::split(command).is_some()).unwrap_or_else(|| panic!("an open quote in {message}"))
}

/// Creates a task in a queue, both with this name, and lets its only attempt fail.
async fn fail_task(shell: &Shell<'_>, name: &str) {
    shell.run("task create --max-attempts=1 --queue=NAME", name).await.ok();
    let claim = shell.run("task claim --worker=ash --lease=10m", name).await;
    shell.run(&format!("task fail --error=lost --token={}", claim.ok().trim()), name).await.ok();
}

#[tokio::test]
async fn the_advice_for_tasks_queues_and_workers_works_on_any_name() {
    let cluster = Cluster::start(1).await;
    let shell = Shell::at(&cluster[0]);
    for name in NAMES {
        fail_task(&shell, name).await;
        let failed = shell.run("task show --wait=1m", name).await;
        shell.paste(&failed.stderr, "folkmoot task retry").await;
        assert_eq!(shell.show("task", name).await["state"], "pending", "{name}");

        let queue = name.replace(',', "\\,");
        shell.run("queue pause", &queue).await.ok();
        let paused = shell.run_words("task claim --worker=ash --queue=NAME", &queue).await;
        shell.paste(&paused.stderr, "folkmoot queue resume").await;

        shell.run("worker register", name).await.ok();
        shell.run("worker drain", name).await.ok();
        let drained = shell.run("task claim --worker=NAME", name).await;
        shell.paste(&drained.stderr, "folkmoot worker drain").await;
        // This needs both the queue and the worker.
        shell.node.cli(&["task", "claim", &format!("--worker={name}"), &format!("--queue={queue}")]).await.ok();
    }
}

#[tokio::test]
async fn the_advice_for_vms_works_on_any_name() {
    let cluster = Cluster::start(1).await;
    let shell = Shell::at(&cluster[0]);
    for name in NAMES {
        shell.run("vm create --cpus=1 --memory-mb=1", name).await.ok();
        let stopped = shell.run("vm stop", name).await;
        shell.paste(stopped.ok(), "folkmoot vm start").await;
        assert_eq!(shell.show("vm", name).await["keep_stopped"], false, "{name}");

        // `vm run` takes what follows `--` for a command, so only the API starts a VM with a leading dash.
        let encoded = String::from_iter(name.bytes().map(|byte| format!("%{byte:02X}")));
        let request = json!({ "worker": name, "lease_ms": 600_000 });
        shell.node.http.ask_voters("POST", &format!("/v1/vms/{encoded}/run"), request).await.ok();
        let ordered = shell.run("vm stop", name).await;
        shell.paste(&ordered.stderr, "folkmoot vm stop").await;
        assert_eq!(shell.show("vm", name).await["running_on"], json!([]), "{name}");
    }
}

#[tokio::test]
async fn the_advice_for_documents_works_on_any_name() {
    let cluster = Cluster::start(1).await;
    let shell = Shell::at(&cluster[0]);
    for (n, id) in NAMES.into_iter().chain(["folder/"]).enumerate() {
        let exactly = format!("=notes/{id}");
        shell.node.cli(&["put", &exactly, &format!("{{\"text\":\"note {n}.\"}}")]).await.ok();
        let no_conflict = shell.run("conflicts show", &exactly).await;
        shell.paste(&no_conflict.stderr, "folkmoot conflicts ledger").await;

        shell.run("rm", &exactly).await.ok();
        let missing = shell.run("get --at=now", &exactly).await;
        let versions = shell.paste(&missing.stderr, "folkmoot history").await;
        assert!(versions.contains(&format!("note {n}.")), "{id}: {versions}");
    }
}

#[tokio::test]
async fn the_advice_of_an_alert_works_on_any_name() {
    let mut cluster = Cluster::empty().await;
    let rules = cluster.dir().join("alerts.toml");
    write_private(&rules, "sample_every = '200ms'");
    let launch = cluster.next("sled").with(format!("--alerts-file={}", rules.display()));
    cluster.launch(launch).await;
    let shell = Shell::at(&cluster[0]);
    for name in NAMES {
        fail_task(&shell, name).await;
    }
    // An expensive inspection pauses for 30 s.
    let alerts = until("an alert for each queue", LIMIT * 3, async || {
        let mut alerts = shell.node.http.get("/v1/alerts").await.ok()["alerts"].as_array().unwrap().clone();
        alerts.retain(|alert| alert["kind"] == "task_failed");
        if alerts.len() == NAMES.len() { Ok(alerts) } else { Err(format!("{alerts:?}")) }
    })
    .await;
    for alert in alerts {
        let name = alert["subject"].as_str().unwrap();
        let advice = alert["advice"].as_str().unwrap();
        assert!(shell.paste(advice, "folkmoot task ls").await.contains(name), "{name}");
        shell.paste(advice, "folkmoot task retry").await;
        assert_eq!(shell.show("task", name).await["state"], "pending", "{name}");
    }
}

#[tokio::test]
async fn the_advice_for_a_file_works_on_any_path() {
    let cluster = Cluster::start(1).await;
    let shell = Shell::at(&cluster[0]);
    for name in NAMES {
        let file = shell.dir.path().join(name);
        fs::write(&file, "secret").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        let mut status = program_at(&program_path());
        let refused = status.args(["status", &format!("--connect-file={name}")]).current_dir(&shell.dir).output();
        shell.paste(&String::from_utf8(refused.unwrap().stderr).unwrap(), "chmod").await;
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{name}");
    }
}

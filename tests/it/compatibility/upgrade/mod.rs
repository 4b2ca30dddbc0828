//! Upgrades a running cluster from the previous version, host by host, as the manual says. `just deep compatibility`
//! builds that version, and names it in `FOLKMOOT_PREVIOUS`. `FOLKMOOT_OUTDATED` names the version before it, which is
//! refused.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};

use super::files;
use crate::harness::{Cluster, Http, Launch, Node, Reaped, eventually, process, program_at, program_path, until};

const HOSTS: usize = 5;
/// The host that is off during the upgrade.
const OFF: usize = HOSTS;
/// After each host, every kind of work must succeed this often again.
const ROUNDS: usize = 5;
const PROGRESS_LIMIT: Duration = Duration::from_secs(90);

/// The commands of the hosts. They run in one folder, and note there what they do.
const VM: &str = "echo $$ >> vm-starts; exec sleep 3600";
const JOB: &str = "mkdir held || echo twice >> overlaps; echo $FOLKMOOT_FENCING_TOKEN >> grants; sleep 0.2; rmdir held";
const TASK: &str = r#"echo "$(cat)" >> task-runs"#;

/// The writes that the cluster has acknowledged.
#[derive(Default)]
struct Acknowledged {
    documents: BTreeMap<String, Value>,
    increments: u64,
    /// Increments without an answer. Each may count once.
    doubtful_increments: u64,
    tasks: BTreeSet<String>,
}

impl Acknowledged {
    /// Writes a document, an increment and a task at each host. A host that restarts gives no answer.
    async fn write(this: &RefCell<Self>, hosts: &[Http], round: usize) {
        for (host, http) in hosts.iter().enumerate() {
            let accepts = async |method, path: &str, media, body: Value| {
                let reply = http.send(method, path, &[("content-type", media)], body.to_string()).await;
                reply.is_ok_and(|reply| reply.status < 300)
            };
            let id = format!("{host}-{round}");
            let fields = json!({ "host": host, "round": round });
            if accepts("PUT", &format!("/v1/docs/notes/{id}"), "application/json", fields.clone()).await {
                this.borrow_mut().documents.insert(id.clone(), fields);
            }
            let increment = json!([{ "field": "n", "incr": 1 }]);
            match accepts("PATCH", "/v1/docs/counters/all", "application/vnd.folkmoot.ops+json", increment).await {
                true => this.borrow_mut().increments += 1,
                false => this.borrow_mut().doubtful_increments += 1,
            }
            let task = json!({ "queue": "work", "payload": id });
            if round % 10 == host && accepts("POST", &format!("/v1/tasks/{id}"), "application/json", task).await {
                this.borrow_mut().tasks.insert(id);
            }
        }
    }

    async fn check(&self, node: &Node) {
        let found = BTreeMap::from_iter(node.http.list("notes").await);
        let lost = Vec::from_iter(self.documents.iter().filter(|(id, fields)| found.get(*id) != Some(fields)));
        assert!(lost.is_empty(), "{} lacks {lost:?}", node.launch.name);
        let count = node.http.fields("counters/all").await["n"].as_u64().unwrap();
        let possible = self.increments..=self.increments + self.doubtful_increments;
        assert!(possible.contains(&count), "{} counts {count}, outside {possible:?}", node.launch.name);
    }
}

/// Starts a command of the host's present version. It keeps running while its node is upgraded.
fn command(node: &Node, dir: &Path, words: &str, script: &str) -> Reaped {
    let log = fs::File::options().create(true).append(true).open(dir.join("commands.log")).unwrap();
    let mut command = program_at(&node.launch.program);
    command.args(words.split(' ')).args(["--api", &node.http.base, "--", "sh", "-c", script]).current_dir(dir);
    Reaped(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap())
}

fn lines(dir: &Path, file: &str) -> Vec<String> {
    fs::read_to_string(dir.join(file)).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Lets the hosts compete for a lock until it was granted several times, and several more tasks have run.
async fn work_goes_on(cluster: &Cluster) {
    let dir = cluster.dir();
    let runs = lines(dir, "task-runs").len();
    let job = |node| command(node, dir, "lock run job --wait 60s", JOB);
    for mut job in Vec::from_iter(cluster.running().map(job)) {
        let ended = async || job.0.try_wait().unwrap().ok_or_else(|| "it still runs".to_owned());
        assert!(until("a job", PROGRESS_LIMIT, ended).await.success(), "{:#?}", lines(dir, "commands.log"));
    }
    let has_run = async || (lines(dir, "task-runs").len() >= runs + ROUNDS).then_some(()).ok_or_else(String::new);
    until("further tasks", PROGRESS_LIMIT, has_run).await;
}

async fn restart_with(cluster: &mut Cluster, host: usize, program: PathBuf) {
    cluster[host].stop().await;
    cluster[host].launch.program = program;
    cluster.restart(host).await;
    cluster[host].http.shows("/v1/voters", |voters| voters["quorum"] == true).await;
}

/// The expected values are those of docs/data/merges.md.
async fn merges_follow_their_laws(cluster: &Cluster) -> [(&'static str, Value); 3] {
    let left = &cluster[0].http;
    let right = &cluster[HOSTS - 1].http;
    let set = async |http: &Http, name, field, value: i64| {
        http.ops(name, json!([{ "field": field, "set": value }])).await.ok();
    };
    for name in ["merges/twice", "merges/busy"] {
        right.incr(name, "n", 100).await.ok();
    }
    left.put("merges/whole", json!({ "a": 1, "b": 1 })).await.ok();
    cluster.agree().await;
    left.ask("POST", "/v1/chaos/block", &[], json!({ "peers": peers(cluster, 1..HOSTS) })).await.ok();
    for host in 1..HOSTS {
        cluster[host].http.ask("POST", "/v1/chaos/block", &[], json!({ "peers": peers(cluster, 0..1) })).await.ok();
    }
    for (http, name) in [(left, "merges/twice"), (right, "merges/twice"), (left, "merges/busy")] {
        set(http, name, "n", 0).await;
    }
    right.incr("merges/busy", "n", 4).await.ok();
    left.delete("merges/whole").await.ok();
    right.put("merges/whole", json!({ "a": 1, "b": 2 })).await.ok();
    cluster.heal().await;
    [
        ("merges/twice", json!({ "n": 0 })),
        ("merges/busy", json!({ "n": 4 })),
        ("merges/whole", json!({ "a": 1, "b": 2 })),
    ]
}

fn peers(cluster: &Cluster, hosts: std::ops::Range<usize>) -> Vec<&str> {
    hosts.map(|host| cluster[host].id()).collect()
}

fn previous(launch: Launch) -> Launch {
    Launch { program: PathBuf::from(std::env::var_os("FOLKMOOT_PREVIOUS").expect("set FOLKMOOT_PREVIOUS")), ..launch }
}

fn outdated(launch: Launch) -> Launch {
    Launch { program: PathBuf::from(std::env::var_os("FOLKMOOT_OUTDATED").expect("set FOLKMOOT_OUTDATED")), ..launch }
}

async fn joining(member: &Node, dir: &Path, name: &str) -> Launch {
    Launch::new(dir, name, "sled").joining(member.cli(&["invite"]).await.ok().trim())
}

/// Two hosts that began with the previous version. The first is upgraded, and is the only voter.
async fn upgraded_beside_previous() -> Cluster {
    let mut cluster = Cluster::empty().await;
    for _ in 0..2 {
        cluster.launch(previous(cluster.next("sled"))).await;
    }
    cluster.agree().await;
    restart_with(&mut cluster, 0, program_path()).await;
    cluster.agree().await;
    cluster
}

/// `host` is `this` or `that`.
async fn is_told_to_upgrade(node: &Node, host: &str) {
    let advice = format!("upgrade Folkmoot on {host} host");
    node.http.shows("/v1/cluster", |view| view["incompatible"].to_string().contains(&advice)).await;
}

/// Waits until each node has a write of the other.
async fn exchange_writes(one: &Node, other: &Node) {
    for (from, to) in [(one, other), (other, one)] {
        let name = format!("greetings/{}", from.launch.name);
        from.http.put(&name, json!({ "n": 1 })).await.ok();
        eventually(&name, async || to.http.get(&format!("/v1/docs/{name}")).await.status, |it| *it == 200).await;
    }
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn the_previous_version_is_refused_until_its_gate_is_open() {
    let cluster = Cluster::empty().await;
    let old = previous(files::of_version("0.3", cluster.dir())).start().await;
    let new = joining(&old, cluster.dir(), "oak").await.start().await;
    let advice = "`folkmoot members open-gate --yes`";
    let has_advice = |view: &Value| view["incompatible"][0]["reason"].as_str().is_some_and(|it| it.contains(advice));
    new.http.shows("/v1/cluster", has_advice).await;
    let view = old.http.cluster().await;
    assert_eq!((&view["gate"]["open"], view["members"].as_array().unwrap().len()), (&json!(false), 1), "{view}");

    old.cli(&["members", "open-gate", "--yes"]).await.ok();
    new.http.shows("/v1/cluster", |view| view["gate"].is_object() && view["incompatible"] == json!([])).await;
    exchange_writes(&old, &new).await;
    assert_eq!(new.stderr().matches(advice).count(), 1);
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn the_previous_version_joins_only_while_the_gate_is_closed() {
    let cluster = Cluster::start(1).await;
    let refused = previous(cluster.next("sled")).refused().await;
    assert!(refused.failed(6).contains("upgrade Folkmoot on this host"));
    is_told_to_upgrade(&cluster[0], "that").await;

    let skipped = files::of_version("0.3", cluster.dir()).start().await;
    let joined = previous(joining(&skipped, cluster.dir(), "oak").await).start().await;
    joined.http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
    exchange_writes(&joined, &skipped).await;
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn an_open_gate_cuts_the_previous_version_off_until_it_is_upgraded() {
    let mut cluster = upgraded_beside_previous().await;
    cluster[0].cli(&["members", "open-gate", "--yes"]).await.ok();
    cluster[0].http.put("notes/new", json!({ "n": 1 })).await.ok();
    is_told_to_upgrade(&cluster[0], "that").await;
    is_told_to_upgrade(&cluster[1], "this").await;
    assert_eq!(cluster[1].http.get("/v1/docs/notes/new").await.status, 404);
    cluster[1].http.put("notes/old", json!({ "n": 2 })).await.ok();

    restart_with(&mut cluster, 1, program_path()).await;
    cluster.agree().await;
    assert_eq!(cluster[0].http.fields("notes/old").await, json!({ "n": 2 }));
    assert_eq!(cluster[1].http.fields("notes/new").await, json!({ "n": 1 }));
    cluster[1].stop().await;
    let refused = previous(cluster[1].launch.clone()).refused().await;
    assert!(refused.failed(6).contains("has the format 9"));
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn the_previous_version_reads_all_edits_while_the_gate_is_closed() {
    let mut cluster = upgraded_beside_previous().await;
    let new = cluster[0].http.clone();
    let types = [("body", "text"), ("spec", "json"), ("top", "max"), ("host", "quorum")];
    let schema = json!({ "fields": Value::from_iter(types.map(|(name, kind)| (name, json!({ "type": kind })))) });
    new.ask("PUT", "/v1/schemas/notes", &[], schema).await.ok();
    let first = json!({ "body": "one", "spec": { "a": 1 }, "top": 1, "tags": ["x", "y"], "n": 1, "labels": {} });
    new.put("notes/1", first).await.ok();
    let large = "x".repeat(900_000);
    let merge = async |http: &Http, path: &str, patch: Value| {
        http.ask("PATCH", &format!("/v1/docs/{path}"), &[], patch).await.ok();
    };
    merge(&new, "notes/1", json!({ "body": "one two", "spec": { "b": 2 }, "top": 5, "labels": { "k": "v" } })).await;
    merge(&new, "notes/1", json!({ "large": large })).await;
    merge(&new, "notes/1", json!({ "env": { "db": { "host": "a", "port": 1 } } })).await;
    merge(&new, "notes/1", json!({ "env": { "db": { "port": 2 } } })).await;
    merge(&new, "notes/1?durability=quorum", json!({ "host": "ash" })).await;
    let edits = json!([
        { "field": "tags", "remove": "x" }, { "field": "tags", "add": "z" },
        { "field": "n", "incr": 4 }, { "field": "n", "set": 10 }, { "field": "n", "incr": 2 },
    ]);
    new.ops("notes/1", edits).await.ok();
    let mut expected = json!({
        "body": "one two", "spec": { "a": 1, "b": 2 }, "top": 5, "tags": ["y", "z"], "n": 12, "labels": { "k": "v" },
        "large": large, "host": "ash", "env": { "db": { "host": "a", "port": 2 } },
    });
    let lock = async |node: &Node| node.cli(&["lock", "run", "job", "--", "true"]).await;
    lock(&cluster[0]).await.ok();

    cluster.agree().await;
    let old = cluster[1].http.clone();
    let mut read = old.get("/v1/docs/notes/1?consistency=quorum").await.ok()["fields"].take();
    assert!(read == expected, "{:?}", read.as_object().map(|fields| Vec::from_iter(fields.keys())));
    lock(&cluster[1]).await.ok();
    read["seen"] = json!(true);
    expected["seen"] = json!(true);
    old.put("notes/1", read).await.ok();
    cluster.agree().await;
    assert!(new.fields("notes/1").await == expected);

    // The gate is closed, so the upgraded host can go back.
    let older = cluster[1].launch.program.clone();
    restart_with(&mut cluster, 0, older).await;
    assert!(cluster[0].http.fields("notes/1").await == expected);
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn the_previous_version_never_hands_out_a_blocked_task() {
    let cluster = upgraded_beside_previous().await;
    cluster[0].http.post("/v1/tasks/a", json!({ "queue": "other" })).await.ok();
    cluster[0].http.post("/v1/tasks/b", json!({ "queue": "q", "after": ["a"] })).await.ok();
    cluster.agree().await;
    let old = &cluster[1].http;
    let claim = json!({ "worker": "w", "lease_ms": 60_000 });
    let next = async |queue: &str| old.post(&format!("/v1/queues/{queue}/claim"), claim.clone()).await;
    eventually("a claim of the free task", async || next("other").await.json(), |it| it["task"]["id"] == "a").await;
    assert_eq!(next("q").await.ok()["task"], Value::Null);
    old.post("/v1/tasks/b/claim", claim.clone()).await.refused(409, "wrong-state");
}

#[tokio::test]
#[ignore = "needs the version before the previous one: run `just deep compatibility`"]
async fn an_outdated_version_cannot_join_and_is_told_to_upgrade() {
    let cluster = Cluster::start(1).await;
    let refused = outdated(cluster.next("sled")).refused().await;
    assert!(refused.failed(6).contains("upgrade Folkmoot on this host"));
    is_told_to_upgrade(&cluster[0], "that").await;
}

#[tokio::test]
#[ignore = "needs the version before the previous one: run `just deep compatibility`"]
async fn an_outdated_cluster_works_again_once_all_hosts_are_upgraded() {
    let mut cluster = Cluster::empty().await;
    for _ in 0..3 {
        cluster.launch(outdated(cluster.next("sled"))).await;
    }
    cluster.voters(3).await;
    cluster[0].http.put("notes/old", json!({ "n": 1 })).await.ok();
    cluster.agree().await;
    for host in 0..3 {
        cluster[host].stop().await;
        cluster[host].launch.program = program_path();
        cluster.restart(host).await;
        if host == 0 {
            is_told_to_upgrade(&cluster[1], "this").await;
            cluster[1].http.put("notes/meanwhile", json!({ "n": 2 })).await.ok();
        }
    }
    cluster.agree().await;
    cluster[0].http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
    assert_eq!(cluster[0].http.fields("notes/old").await, json!({ "n": 1 }));
    assert_eq!(cluster[0].http.fields("notes/meanwhile").await, json!({ "n": 2 }));

    cluster[0].stop().await;
    let refused = outdated(cluster[0].launch.clone()).refused().await;
    assert!(refused.failed(6).contains("has the format 9"));
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn a_working_cluster_is_upgraded_host_by_host() {
    let mut cluster = Cluster::busy().await;
    for host in 0..=OFF {
        let launch = cluster.next("sled").with("--host-report=on");
        cluster.launch(previous(launch)).await;
        if host + 1 == HOSTS {
            cluster.voters(HOSTS).await;
        }
    }
    let dir = cluster.dir().to_owned();
    let promised = RefCell::new(Acknowledged::default());
    let hosts = Vec::from_iter(cluster.nodes.iter().map(|node| Http::new(&node.http.base)));
    hosts[0].incr("counters/all", "n", 1).await.ok();
    promised.borrow_mut().increments += 1;
    hosts[0].put("notes/deleted", json!({})).await.ok();
    cluster[0].cli(&["vm", "create", "web", "--cpus", "1", "--memory-mb", "64"]).await.ok();
    cluster.agree().await;
    cluster.partition(&[&Vec::from_iter(0..HOSTS), &[OFF]]).await;
    let offline = RefCell::new(Acknowledged::default());
    for round in 1..=ROUNDS {
        Acknowledged::write(&offline, &hosts[OFF..], 1_000_000 * round).await;
    }
    cluster[OFF].stop().await;
    cluster.heal().await;

    let supervise = |node: &Node| format!("vm run web --standby --lease 30s --worker {}", node.launch.name);
    let mut commands = Vec::from_iter(cluster.running().map(|node| command(node, &dir, &supervise(node), VM)));
    commands.extend(cluster.running().map(|node| command(node, &dir, "queue work work", TASK)));
    eventually("the VM", async || lines(&dir, "vm-starts").len(), |starts| *starts > 0).await;
    let is_done = Cell::new(false);
    let writes = async {
        for round in (0..).take_while(|_| !is_done.get()) {
            Acknowledged::write(&promised, &hosts[..HOSTS], round).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let upgrades = async {
        work_goes_on(&cluster).await;
        // A host can go back.
        restart_with(&mut cluster, 0, program_path()).await;
        work_goes_on(&cluster).await;
        let older = cluster[1].launch.program.clone();
        restart_with(&mut cluster, 0, older).await;
        for host in 0..HOSTS {
            restart_with(&mut cluster, host, program_path()).await;
            work_goes_on(&cluster).await;
        }
        // The gate would wait an hour for the host that is off.
        let closed = json!({ "open": false, "waits_for": [cluster[OFF].launch.name] });
        cluster[0].http.shows("/v1/cluster", |view| view["gate"] == closed).await;
        cluster[0].cli(&["members", "open-gate", "--yes"]).await.ok();
        cluster[0].http.delete("notes/deleted").await.ok();
        work_goes_on(&cluster).await;
        is_done.set(true);
    };
    tokio::join!(writes, upgrades);
    let merged = merges_follow_their_laws(&cluster).await;

    let mut promised = promised.into_inner();
    let offline = offline.into_inner();
    assert_eq!((offline.documents.len(), offline.tasks.len()), (ROUNDS, ROUNDS));
    promised.documents.extend(offline.documents);
    promised.tasks.extend(offline.tasks);
    promised.increments += offline.increments;
    cluster.restart(OFF).await;
    is_told_to_upgrade(&cluster[OFF], "this").await;
    restart_with(&mut cluster, OFF, program_path()).await;
    for task in &promised.tasks {
        hosts[0].shows(&format!("/v1/tasks/{task}"), |task| task["state"] == "done").await;
    }
    cluster.agree().await;
    for node in &cluster.nodes {
        promised.check(node).await;
        assert_eq!(node.http.get("/v1/docs/notes/deleted").await.status, 404);
        for (name, fields) in &merged {
            assert_eq!(&node.http.fields(name).await, fields, "{name} at {}", node.launch.name);
        }
    }

    let starts = lines(&dir, "vm-starts");
    let log = lines(&dir, "commands.log");
    assert!(starts.len() == 1 && process::runs(starts[0].parse().unwrap()), "{starts:?} {log:#?}");
    assert!(commands.iter_mut().all(|command| command.0.try_wait().unwrap().is_none()), "{log:#?}");
    let tokens = Vec::from_iter(lines(&dir, "grants").iter().map(|token| token.parse::<u64>().unwrap()));
    assert!(tokens.is_sorted_by(|a, b| a < b) && lines(&dir, "overlaps").is_empty(), "{tokens:?}");
    let runs = Vec::from_iter(lines(&dir, "task-runs").iter().filter_map(|run| serde_json::from_str(run).ok()));
    let never = Vec::from_iter(promised.tasks.iter().filter(|task| !runs.contains(*task)));
    assert!(never.is_empty(), "{never:?} are done, but have not run");
    println!(
        "{} documents, {} increments, {} tasks in {} runs, {} grants of the lock, one start of the VM",
        promised.documents.len(),
        promised.increments,
        promised.tasks.len(),
        runs.len(),
        tokens.len()
    );
}

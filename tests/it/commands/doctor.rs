//! `folkmoot doctor` finds real problems, and changes nothing. The unit tests cover the findings that need a special
//! host.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::harness::files::below;
use crate::harness::{Cluster, LIMIT, Launch, Reaped, eventually, free_port, run, run_with_input};

/// The documented time limit of the bundle. The limit of the doctor is lower.
pub const TIME_MAX: Duration = Duration::from_secs(30);

/// The flags that tell a command the settings of a node.
pub fn settings(launch: &Launch) -> Vec<String> {
    let Launch { name, data_dir, store, api, listen, join, .. } = launch;
    let own = [("name", name), ("data-dir", &data_dir.display().to_string()), ("store", store), ("api", api)];
    let all = own.into_iter().chain([("listen", listen)]).chain(join.iter().map(|join| ("join", join)));
    all.map(|(flag, value)| format!("--{flag}={value}")).collect()
}

#[derive(Debug)]
struct Findings(Vec<Value>);

impl Findings {
    /// Runs the doctor. Checks its exit code, and that each problem has a fix.
    async fn of(launch: &Launch) -> Self {
        Self::with(&settings(launch)).await
    }

    async fn with(flags: &[String]) -> Self {
        let ended =
            run(&Vec::from_iter(["doctor", "--json"].into_iter().chain(flags.iter().map(String::as_str))), TIME_MAX)
                .await;
        let report: Value = serde_json::from_str(&ended.stdout).unwrap_or_else(|_| panic!("{ended:?}"));
        let findings = report["findings"].as_array().unwrap().clone();
        assert!(findings.iter().all(|finding| (finding["level"] == "ok") == finding["fix"].is_null()), "{report}");
        assert_eq!(ended.code, Some(findings.iter().any(|finding| finding["level"] == "failure").into()), "{report}");
        Self(findings)
    }

    fn has(&self, check: &str, level: &str, words: &str) -> bool {
        self.0.iter().any(|it| it["check"] == check && it["level"] == level && it.to_string().contains(words))
    }

    #[track_caller]
    fn assert(&self, expected: &[(&str, &str, &str)]) {
        for (check, level, words) in expected {
            assert!(self.has(check, level, words), "no {level} of {check} with `{words}` in {:#}", json!(self.0));
        }
    }
}

fn modified(dir: &Path) -> Vec<(PathBuf, SystemTime)> {
    let paths = below(dir).into_iter().chain([dir.to_owned()]);
    paths.map(|path| (path.clone(), fs::metadata(path).unwrap().modified().unwrap())).collect()
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: elsewhere, even a file without a name touches its directory")]
async fn before_the_first_start_it_finds_a_taken_port_and_creates_nothing() {
    let cluster = Cluster::empty().await;
    let launch = cluster.next("sled").joining(&format!("/ip4/127.0.0.1/tcp/{}", free_port()));
    let _taken = TcpListener::bind(&launch.api).unwrap();
    let before = modified(cluster.dir());
    Findings::of(&launch).await.assert(&[
        ("node", "ok", "no node has used"),
        ("ports.api", "failure", "another process listens"),
        ("ports.listen", "ok", "is free"),
        ("ports.loopback", "warning", "0.0.0.0"),
        ("ports.join", "warning", "refused"),
        ("disk.checkpoints", "warning", "checkpoint_to"),
        ("cluster", "unknown", "quorum"),
    ]);
    assert_eq!(modified(cluster.dir()), before);
    let bad_join = Findings::of(&launch.clone().joining("fm1")).await;
    bad_join.assert(&[("settings", "failure", "join"), ("ports.listen", "ok", "is free")]);
    let invalid = Findings::of(&Launch { store: "tape".to_owned(), ..launch }).await;
    invalid.assert(&[("settings", "failure", "`tape` is not a store")]);
}

#[tokio::test]
async fn with_only_an_address_it_examines_the_node_at_that_address() {
    let cluster = Cluster::start(1).await;
    cluster.voters(1).await;
    let found = Findings::with(&[format!("--api={}", cluster[0].ready.api)]).await;
    found.assert(&[
        ("settings", "unknown", "only the answers"),
        ("node", "ok", "node-0 runs"),
        ("cluster.quorum", "ok", "(1)"),
    ]);
    assert!(found.0.iter().all(|it| it["check"] != "ports.api" && it["check"] != "disk.space"), "{found:?}");

    let socket = format!("--api=unix:{}", cluster[0].launch.data_dir.join("api.sock").display());
    let data_dir = format!("--data-dir={}", cluster[0].launch.data_dir.display());
    let variable = [("FOLKMOOT_API", socket.trim_start_matches("--api="))];
    let with_dir = run_with_input(&["doctor", &data_dir], &variable, "", TIME_MAX).await;
    assert!(with_dir.stdout.contains("node-0 runs"), "{with_dir:?}");
    assert!(with_dir.stdout.contains("FOLKMOOT_API is not a listen address"), "{with_dir:?}");
    let address = format!("--api={}", cluster[0].ready.api.trim_start_matches("http://"));
    let overridden = run_with_input(&["doctor", &data_dir, &address], &variable, "", TIME_MAX).await;
    assert!(overridden.stdout.contains("node-0 runs") && !overridden.stdout.contains("FOLKMOOT_API"), "{overridden:?}");
    Findings::with(&[socket]).await.assert(&[("node", "ok", "node-0 runs")]);
    Findings::with(&["--api=no-such-host.invalid:7117".to_owned()]).await.assert(&[("node", "failure", "cannot ask")]);
    // No host has this address.
    Findings::with(&["--api=http://192.0.2.1:7117".to_owned()]).await.assert(&[("node", "failure", "cannot ask")]);
    let string = cluster[0].cli(&["token", "create", "doctor", "--role", "admin"]).await;
    let url = cluster[0].ready.api.replace("http:", "https:");
    let connect = [("FOLKMOOT_CONNECT", string.ok().trim())];
    let with_token = run_with_input(&["doctor", "--api", &url], &connect, "", TIME_MAX).await;
    assert!(with_token.stdout.contains("node-0 runs"), "{with_token:?}");
    assert!(!with_token.stderr.contains("client string is not used"), "{with_token:?}");
    for flag in [data_dir.as_str(), address.as_str()] {
        let without_url = run_with_input(&["doctor", flag], &connect, "", TIME_MAX).await;
        assert!(without_url.stderr.contains("client string is not used"), "{without_url:?}");
    }
    // Without the CA, the doctor must not fall back to plain HTTP.
    Findings::with(&[format!("--api={url}")]).await.assert(&[("node", "failure", "cannot ask")]);
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: the doctor inspects the process of the node")]
async fn it_follows_a_cluster_from_health_to_the_loss_of_its_quorum() {
    let mut cluster = Cluster::empty().await;
    for _ in 0..3 {
        cluster.launch(cluster.next("redb").with("--host-report=on")).await;
    }
    cluster.voters(3).await;
    let launch = cluster[0].launch.clone();
    // A busy machine can delay a heartbeat.
    let healthy = [("clock.skew", "ok", "2 other"), ("versions.members", "ok", ""), ("cluster.quorum", "ok", "(3)")];
    let is_healthy = |found: &Findings| healthy.iter().all(|(check, level, words)| found.has(check, level, words));
    eventually("a healthy cluster", async || Findings::of(&launch).await, is_healthy).await;

    cluster[1].kill();
    cluster[2].kill();
    cluster[0].http.shows("/v1/cluster", |view| view["alerts"].to_string().contains("voter_lost")).await;
    cluster[0].http.shows("/v1/cluster", |view| view["unreachable"].as_array().unwrap().len() == 2).await;
    cluster[0].without_quorum().await;
    Findings::of(&launch).await.assert(&[
        ("node", "ok", "node-0 runs"),
        ("ports.api", "ok", "this node listens"),
        ("ports.listen", "ok", "this node listens"),
        ("ports.members", "warning", "cannot reach node-2"),
        ("versions.node", "ok", ""),
        ("versions.members", "unknown", "node-1"),
        ("cluster.quorum", "failure", "members recover"),
        ("cluster.alerts", "warning", "voter_lost"),
    ]);

    let stopped = Launch { store: "sled".to_owned(), ..cluster[1].launch.clone() };
    fs::set_permissions(stopped.data_dir.join("node.key"), Permissions::from_mode(0o644)).unwrap();
    let before = modified(&stopped.data_dir);
    Findings::of(&stopped).await.assert(&[
        ("node", "warning", "stopped"),
        ("disk.permissions", "failure", "chmod 600"),
        ("versions.store", "failure", "redb"),
        ("ports.join", "ok", ""),
    ]);
    assert_eq!(modified(&stopped.data_dir), before);
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: the doctor inspects the process of the node")]
async fn it_finds_a_low_limit_and_a_replaced_program_of_the_running_node() {
    let cluster = Cluster::empty().await;
    // A hard link must be on the same file system as the program.
    let program = Path::new(env!("CARGO_BIN_EXE_folkmoot"));
    let dir = tempfile::tempdir_in(program.parent().unwrap()).unwrap();
    let launch = cluster.next("redb");
    let link = dir.path().join("folkmoot");
    fs::hard_link(program, &link).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"ulimit -n 500 && exec "$@""#, "sh"]).arg(&link).args(["run", "--exit-with-parent"]);
    shell.args(settings(&launch)).env_clear().current_dir(cluster.dir());
    let _node = Reaped(shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    eventually("the start", async || run(&["status", "--api", &launch.api], LIMIT).await.code, |code| *code == Some(0))
        .await;
    fs::remove_file(&link).unwrap();
    Findings::of(&launch).await.assert(&[
        ("limits.files", "warning", "at most 500 files"),
        ("versions.program", "warning", "still runs the old file"),
    ]);
}

/// Starts a node for each list of flags.
async fn cluster_with(nodes: &[&[&str]]) -> Cluster {
    let mut cluster = Cluster::empty().await;
    for flags in nodes {
        cluster.launch(flags.iter().fold(cluster.next("sled"), |launch, flag| launch.with(*flag))).await;
    }
    cluster
}

async fn until_regions_are(cluster: &Cluster, level: &str, words: &str) {
    let flags = [format!("--api={}", cluster[0].ready.api)];
    let is_found = |found: &Findings| found.has("cluster.regions", level, words);
    eventually(words, async || Findings::with(&flags).await, is_found).await;
}

async fn restart_with_vote(cluster: &mut Cluster, node: usize, vote: &str) {
    cluster[node].stop().await;
    cluster[node].launch.more.retain(|flag| !flag.starts_with("--vote"));
    cluster[node].launch.more.push(format!("--vote={vote}"));
    cluster.restart(node).await;
}

#[tokio::test]
async fn the_lists_of_the_members_show_their_regions() {
    let cluster = cluster_with(&[&["--region=west"]]).await;
    for command in [&["status"][..], &["members", "ls"]] {
        let ended = cluster[0].cli(command).await;
        assert!(ended.ok().contains(" REGION ") && ended.ok().contains(" west "), "{ended:?}");
    }
    assert_eq!(cluster[0].http.get("/v1/lag").await.ok()["members"][0]["region"], "west");
    until_regions_are(&cluster, "ok", "three regions").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn its_advice_to_let_a_third_region_vote_works() {
    let mut cluster =
        cluster_with(&[&["--region=a"], &["--region=a"], &["--region=b"], &["--region=c", "--vote=off"]]).await;
    cluster.voters(3).await;
    until_regions_are(&cluster, "warning", "on node-3 in c, and restart it").await;
    restart_with_vote(&mut cluster, 3, "on").await;
    until_regions_are(&cluster, "ok", "survives").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn its_advice_to_have_fewer_voters_in_a_large_region_works() {
    let mut cluster =
        cluster_with(&[&["--region=b"], &["--region=c"], &["--region=a"], &["--region=a"], &["--region=a"]]).await;
    cluster.voters(5).await;
    until_regions_are(&cluster, "warning", "on all members in a but one").await;
    for node in [3, 4] {
        restart_with_vote(&mut cluster, node, "off").await;
    }
    until_regions_are(&cluster, "ok", "survives").await;
    cluster.voters(3).await;
    for node in [2, 3, 4] {
        cluster[node].kill();
    }
    let lock = async || cluster[0].http.post("/v1/locks/l", json!({ "holder": "ada", "lease_ms": 1_000 })).await;
    eventually("a lock without the region a", lock, |reply| reply.status == 200).await;
}

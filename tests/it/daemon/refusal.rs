//! Cases in which a node refuses to start. It returns the right exit code, and changes nothing.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::json;

use crate::harness::{Cluster, LIMIT, Launch, run};

const DENIED: i32 = 6;
const USAGE: i32 = 2;

#[track_caller]
fn assert_mentions(words: &str, parts: &[&str]) {
    for part in parts {
        assert!(words.contains(part), "`{part}` is missing in: {words}");
    }
}

#[tokio::test]
async fn a_second_process_on_one_data_dir_is_refused_and_the_first_goes_on() {
    let cluster = Cluster::start(1).await;
    let mut second = cluster[0].launch.clone();
    second.api = "127.0.0.1:0".to_owned();
    second.listen = "/ip4/127.0.0.1/tcp/0".to_owned();
    let words = second.refused().await.failed(DENIED).to_owned();
    assert_mentions(&words, &["is in use by process", "node-0", "choose another data directory"]);
    cluster[0].http.put("machines/vm-1", json!({})).await.ok();
}

#[tokio::test]
async fn no_other_program_gets_the_requests_for_localhost() {
    let mut cluster = Cluster::start(1).await;
    let port = cluster[0].launch.api.rsplit(':').next().unwrap().to_owned();
    let twin = format!("[::1]:{port}");
    assert!(std::net::TcpListener::bind(&twin).is_err());
    assert!(std::net::TcpStream::connect(format!("localhost:{port}")).unwrap().peer_addr().unwrap().is_ipv4());

    cluster[0].stop().await;
    // On a host without IPv6, nobody can listen there.
    if let Ok(_other) = std::net::TcpListener::bind(&twin) {
        assert_mentions(cluster[0].launch.refused().await.failed(USAGE), &[&twin]);
    }
}

#[tokio::test]
async fn a_key_that_others_can_read_is_refused() {
    let mut cluster = Cluster::start(1).await;
    cluster[0].stop().await;
    let key = cluster[0].launch.data_dir.join("node.key");
    let mode = |mode| std::fs::set_permissions(&key, std::fs::Permissions::from_mode(mode)).unwrap();
    for open in [0o640, 0o604, 0o666] {
        mode(open);
        let words = cluster[0].launch.refused().await.failed(DENIED).to_owned();
        assert_mentions(&words, &["can be read by others", "chmod 600", "node.key"]);
    }
    mode(0o600);
    cluster.restart(0).await;
}

#[tokio::test]
async fn a_store_of_another_format_or_kind_is_refused_and_left_alone() {
    let mut cluster = Cluster::start(1).await;
    cluster[0].http.put("machines/vm-1", json!({ "n": 1 })).await.ok();
    cluster[0].stop().await;
    let format = cluster[0].launch.data_dir.join("store").join("FORMAT");
    let written = std::fs::read_to_string(&format).unwrap();
    assert_eq!(written, "folkmoot-store 10 sled\n");
    // An older version writes no copy.
    std::fs::remove_file(format.with_extension("copy")).unwrap();
    // A start writes this file before all others.
    let lock = cluster[0].launch.data_dir.join("lock");
    std::fs::remove_file(&lock).unwrap();
    // The node refuses the store even if it could rebuild it from peers, because the store is not damaged.
    let joining = cluster[0].launch.clone().joining("/ip4/127.0.0.1/tcp/9");
    let newer = (11, ["has the format 11", "formats up to 10"]);
    for (version, words) in [newer, (5, ["folkmoot export", "folkmoot import"])] {
        std::fs::write(&format, format!("folkmoot-store {version} sled\n")).unwrap();
        for launch in [&cluster[0].launch, &joining] {
            assert_mentions(launch.refused().await.failed(DENIED), &words);
        }
    }
    assert!(!lock.exists());
    std::fs::write(&format, written).unwrap();
    let mut other = cluster[0].launch.clone();
    other.store = "redb".to_owned();
    let words = other.refused().await.failed(DENIED).to_owned();
    assert_mentions(&words, &["is a sled store", "--store sled"]);
    let expected = ["cluster.id", "cluster.keys", "history", "lock", "node.key", "store"];
    assert_eq!(entries(&cluster[0].launch.data_dir), expected);
    cluster.restart(0).await;
    assert_eq!(cluster[0].http.fields("machines/vm-1").await, json!({ "n": 1 }));
}

fn entries(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort_unstable();
    names
}

#[tokio::test]
async fn a_node_with_the_data_of_another_cluster_is_refused() {
    let mut cluster = Cluster::start(1).await;
    let mut founder = cluster.next("sled");
    founder.join.clear();
    let other = cluster.launch(founder).await;
    cluster[other].http.put("machines/theirs", json!({})).await.ok();
    let foreign = cluster[other].http.cluster().await["cluster_id"].clone();
    assert_ne!(foreign, cluster[0].http.cluster().await["cluster_id"]);
    cluster[other].stop().await;
    let joining = cluster[other].launch.clone().joining(cluster[0].address());
    // The node serves its own data until it meets the wrong cluster. This may happen before or after its ready line.
    let ended = joining.refused().await;
    assert_mentions(ended.failed(DENIED), &["belongs to cluster", "another --data-dir"]);
    cluster[0].http.get("/v1/docs/machines/theirs").await.refused(404, "not-found");
    assert_eq!(cluster[0].http.cluster().await["members"].as_array().unwrap().len(), 1);
    cluster.restart(other).await;
    let view = cluster[other].http.cluster().await;
    assert_eq!((&view["cluster_id"], &view["members"][1]), (&foreign, &json!(null)), "the node keeps its own cluster");
}

#[tokio::test]
async fn a_node_cannot_take_the_name_of_a_live_node() {
    let cluster = Cluster::start(2).await;
    let mut twin = cluster.next("sled");
    twin.name = "node-1".to_owned();
    let words = twin.refused().await.failed(DENIED).to_owned();
    assert_mentions(&words, &["the name `node-1` is taken by the live node", "--name"]);
    assert_eq!(cluster[0].http.cluster().await["members"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn a_public_listener_that_joins_needs_a_key_an_allow_list_or_the_insecure_flag() {
    let cluster = Cluster::empty().await;
    let launch =
        |listen: &str| Launch { listen: listen.to_owned(), ..cluster.next("memory").joining("/ip4/127.0.0.1/tcp/1") };
    for listen in ["/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0"] {
        let words = launch(listen).refused().await.failed(USAGE).to_owned();
        assert_mentions(&words, &[listen, "other hosts can reach", "`folkmoot invite`", "--allow", "--insecure"]);
    }
    // A node is open if one of its listeners is open.
    let also = launch("/ip4/127.0.0.1/tcp/0").with("--listen=/ip4/0.0.0.0/tcp/0");
    assert_mentions(also.refused().await.failed(USAGE), &["/ip4/0.0.0.0/tcp/0"]);

    let nobody = "--allow=12D3KooWEyoppNCUx8Yx66oV9fJnriXwCcXwDDUA2kj6vnc6iDEp";
    for guarded in [nobody, "--insecure"] {
        launch("/ip4/0.0.0.0/tcp/0").with(guarded).start().await.stop().await;
    }
}

#[tokio::test]
async fn a_swarm_key_that_others_can_read_is_refused() {
    let cluster = Cluster::empty().await;
    let key = cluster.dir().join("swarm.key");
    std::fs::write(&key, format!("/key/swarm/psk/1.0.0/\n/base16/\n{}\n", "7".repeat(64))).unwrap();
    let launch = cluster.next("memory").with(format!("--psk={}", key.display()));
    let mode = |mode| std::fs::set_permissions(&key, std::fs::Permissions::from_mode(mode)).unwrap();
    for open in [0o644, 0o640, 0o604] {
        mode(open);
        assert_mentions(launch.refused().await.failed(DENIED), &["can be read by others", "chmod 600", "swarm.key"]);
    }
    mode(0o400);
    launch.start().await.stop().await;
}

#[tokio::test]
async fn a_busy_port_or_a_bad_key_file_is_a_clear_usage_error() {
    let mut cluster = Cluster::start_on(&["memory"]).await;
    let mut taken = cluster.next("memory");
    taken.api = cluster[0].ready.api.trim_start_matches("http://").to_owned();
    assert_mentions(taken.refused().await.failed(USAGE), &["cannot serve the API", "(--api)", "`folkmoot status`"]);
    let mut taken = cluster.next("memory");
    taken.listen = format!("/ip4/127.0.0.1/tcp/{}", cluster[0].peer_port());
    assert_mentions(taken.refused().await.failed(USAGE), &["cannot listen on", "the port is free"]);
    let key = cluster.dir().join("bad.key");
    std::fs::write(&key, "secret").unwrap();
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    let bad = cluster.next("memory").with(format!("--psk={}", key.display()));
    assert_mentions(bad.refused().await.failed(USAGE), &["bad.key", "line 1 of the swarm key"]);
    let nowhere = cluster.next("memory").with("--psk=/nowhere/at.all");
    assert_mentions(nowhere.refused().await.failed(USAGE), &["cannot read the pre-shared key"]);
    cluster[0].stop().await;
}

#[tokio::test]
async fn invalid_settings_are_usage_errors() {
    for (args, word) in [
        (["run", "--store=rocksdb"], "is not a store"),
        (["run", "--listen=10.0.0.5"], "it has no port"),
        (["run", "--listen=h1:7118"], "give an IP address"),
        (["run", "--api=localhost"], "not an address with a port"),
        (["run", "--join=nonsense"], "multiaddr"),
        (["run", "--name=a/b"], "not a valid name"),
        (["run", "--frobnicate"], "--frobnicate"),
    ] {
        let ended = run(&args, LIMIT).await;
        assert_mentions(ended.failed(USAGE), &[word]);
        assert_eq!(ended.stdout, "", "{args:?}");
    }
}

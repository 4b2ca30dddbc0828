//! A host joins with a string, and the string shows nowhere.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use folkmoot_node::cluster::keys::ca_seed;
use folkmoot_node::{JoinString, Node as Embedded, Rotate};
use serde_json::{Value, json};

use super::{invite, key_number, keyed, open, restart, secret_part};
use crate::harness::files::write_private;
use crate::harness::{Cluster, LIMIT, Launch, eventually, free_port, process, run, run_with_input};

const USAGE: i32 = 2;
const DENIED: i32 = 6;

#[tokio::test]
async fn hosts_join_with_a_string_from_an_argument_a_variable_or_a_file_and_restart_without_it() {
    let mut cluster = Cluster::start(1).await;
    assert!(cluster[0].cli(&["invite"]).await.failed(5).contains("has no cluster key"));
    cluster[0].http.put("machines/1", json!({ "n": 1 })).await.ok();
    cluster[0].stop().await;
    cluster[0].launch = open(cluster[0].launch.clone());
    restart(&mut cluster[0], &[]).await;
    let string = invite(&cluster[0]).await;

    let with_key = "--embeddings=http://:api-key@127.0.0.1:1#model";
    let by_argument = cluster.launch(open(cluster.next("sled")).joining(&string).with(with_key)).await;
    let arguments = process::arguments(cluster[by_argument].pid());
    assert!(arguments.contains("--name=node-1") && !arguments.contains("fm1"), "{arguments}");
    assert!(!arguments.contains("api-key"), "{arguments}");
    let variables = vec![("FOLKMOOT_JOIN", string.clone())];
    let in_memory = cluster.launch(Launch { variables, ..open(cluster.next("memory")) }).await;
    let file = cluster.dir().join("join");
    fs::write(&file, format!("{string}\n")).unwrap();
    let by_file = open(cluster.next("sled")).with(format!("--join-file={}", file.display()));
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    assert!(by_file.refused().await.failed(DENIED).contains("chmod 600"));
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    cluster.launch(by_file).await;
    cluster.all_joined().await;

    for index in [by_argument, in_memory] {
        cluster[index].kill();
        cluster[index].launch.variables.clear();
        restart(&mut cluster[index], &[]).await;
    }
    cluster.all_joined().await;
    cluster.agree().await;
    for node in cluster.running() {
        assert_eq!(node.http.fields("machines/1").await, json!({ "n": 1 }));
        assert!(!(node.stderr() + &node.ready_line).contains(secret_part(&string)));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_first_host_that_lost_its_store_creates_no_second_cluster() {
    let (mut cluster, _) = keyed(3).await;
    cluster[0].http.put("machines/1", json!({ "n": 1 })).await.ok();
    cluster.agree().await;
    cluster[0].stop().await;
    fs::remove_dir_all(cluster[0].launch.data_dir.join("store")).unwrap();
    assert!(cluster[0].launch.refused().await.failed(DENIED).contains("its store is empty"));
    let string = invite(&cluster[1]).await;
    restart(&mut cluster[0], &[&string]).await;
    cluster[0].http.shows("/v1/docs/machines/1", |document| document["fields"]["n"] == 1).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_first_host_that_lost_its_directory_stops_when_the_members_look_for_it() {
    let (mut cluster, _) = keyed(3).await;
    cluster.agree().await;
    cluster[2].kill();
    cluster[0].kill();
    let launch = cluster[0].launch.clone();
    fs::remove_dir_all(&launch.data_dir).unwrap();
    let refused = launch.refused().await;
    let message = refused.failed(DENIED);
    assert!(message.contains("has created a second cluster"), "{message}");
    // The settings of this host name no join file. So it is not enough to fill that file.
    assert!(message.contains("the setting join_file"), "{message}");
    // A restart fails too, even if no member runs.
    cluster[1].stop().await;
    let marker = launch.data_dir.join("second-cluster");
    assert!(launch.refused().await.failed(DENIED).contains(&format!("delete {}", marker.display())));

    // The operator keeps the new cluster. It is no longer new, so a claim only raises an alert.
    fs::remove_file(marker).unwrap();
    restart(&mut cluster[1], &[]).await;
    let kept = launch.start().await;
    let has_alert = |view: &serde_json::Value| view["alerts"].to_string().contains("second_cluster");
    kept.http.shows("/v1/cluster", has_alert).await;
    // This node may have the only copy of its documents.
    kept.http.shows("/v1/cluster", |view| view["alerts"].to_string().contains("`folkmoot export`")).await;
    kept.http.post("/v1/locks/l", json!({ "holder": "h", "lease_ms": 1_000 })).await.ok();
}

#[tokio::test]
async fn a_restored_cluster_gets_a_new_key() {
    let (mut cluster, old) = keyed(1).await;
    cluster[0].http.put("machines/1", json!({ "n": 1 })).await.ok();
    cluster[0].cli(&["checkpoint", "create"]).await.ok();
    cluster[0].kill();
    let restore = format!("--restore={}", cluster[0].launch.data_dir.join("checkpoints").display());
    let restored = cluster.launch(open(cluster.next("sled")).with(restore)).await;
    let new = invite(&cluster[restored]).await;
    assert_ne!(secret_part(&new), secret_part(&old));
    let joined = cluster.launch(open(cluster.next("memory")).joining(&new)).await;
    cluster.all_joined().await;
    cluster.agree().await;
    assert_eq!(cluster[joined].http.fields("machines/1").await, json!({ "n": 1 }));
}

#[tokio::test]
async fn a_string_of_another_cluster_is_refused_and_changes_nothing() {
    let (mut cluster, string) = keyed(1).await;
    let other = cluster.launch(open(cluster.next("sled"))).await;
    cluster[other].stop().await;
    let keys = cluster[other].launch.data_dir.join("cluster.keys");
    let before = fs::read(&keys).unwrap();
    let refused = cluster[other].launch.clone().joining(&string).refused().await;
    assert!(refused.failed(DENIED).contains("the join string is for another cluster"), "{refused:?}");
    assert_eq!(fs::read(&keys).unwrap(), before);
}

#[tokio::test]
async fn a_new_node_does_not_join_another_cluster_that_has_the_same_key_and_address() {
    let mut cluster = Cluster::empty().await;
    cluster.launch(open(cluster.next("memory"))).await;
    let string = invite(&cluster[0]).await;
    // A node with its store in memory keeps its key, but creates another cluster at each start.
    cluster[0].stop().await;
    restart(&mut cluster[0], &[]).await;
    let new = cluster.launch(open(cluster.next("sled")).joining(&string)).await;
    let refusal = "belongs to another cluster than the join string";
    eventually("the refusal", async || cluster[new].stderr(), |log| log.contains(refusal)).await;
    assert_eq!(cluster[new].http.cluster().await["cluster_id"], Value::Null);

    cluster[new].stop().await;
    let string = invite(&cluster[0]).await;
    restart(&mut cluster[new], &[&string]).await;
    cluster.all_joined().await;
}

#[tokio::test]
async fn new_hosts_with_the_same_new_string_create_one_cluster_and_can_keep_the_string() {
    let mut cluster = Cluster::empty().await;
    let launches = ["a", "b"].map(|name| Launch::new(cluster.dir(), name, "sled"));
    let made = run(&["invite", "--new", &launches[0].listen, &launches[1].listen], LIMIT).await;
    let string = made.ok().trim();
    for launch in launches {
        cluster.launch(launch.joining(string)).await;
    }
    cluster.all_joined().await;
    cluster[0].cli(&["keys", "rotate"]).await.ok();
    cluster[1].kill();
    cluster.restart(1).await;
    assert_eq!(key_number(&cluster[1]).await, 2, "an old string does not replace a newer key");
    cluster.all_joined().await;
}

#[tokio::test]
async fn members_that_all_lost_their_stores_do_not_create_an_empty_cluster() {
    for has_key in [true, false] {
        let mut cluster = Cluster::empty().await;
        let launches = ["a", "b"].map(|name| Launch::new(cluster.dir(), name, "sled"));
        let mut join = Vec::from_iter(launches.iter().map(|launch| launch.listen.clone()));
        if has_key {
            join = vec![run(&["invite", "--new", &join[0], &join[1]], LIMIT).await.ok().trim().to_owned()];
        }
        let dirs = launches.each_ref().map(|launch| launch.data_dir.clone());
        for launch in launches {
            cluster.launch(Launch { join: join.clone(), ..launch }).await;
        }
        cluster.all_joined().await;
        for (index, dir) in dirs.iter().enumerate() {
            eventually("a note of the cluster", async || dir.join("cluster.id").exists(), |exists| *exists).await;
            cluster[index].stop().await;
            fs::remove_dir_all(dir.join("store")).unwrap();
        }
        for index in 0..2 {
            cluster.restart(index).await;
        }
        // New hosts create their cluster 2 s after they have met.
        tokio::time::sleep(Duration::from_secs(5)).await;
        for node in cluster.running() {
            let status = node.cli(&["status"]).await;
            assert!(status.stdout.contains("NO CLUSTER yet"), "{status:?}");
            node.logs("folkmoot checkpoint rescue").await;
        }
    }
}

#[tokio::test]
async fn no_error_and_no_setting_shows_a_join_string() {
    let addresses = ["/ip4/10.0.0.5/tcp/7118".to_owned(), "/ip4/10.0.0.6/tcp/7118".to_owned()];
    let string = JoinString::for_new_cluster(&addresses).unwrap().reveal();
    let dir = tempfile::tempdir().unwrap();
    let toml = dir.path().join("f.toml").display().to_string();
    let show = async |args: &[&str], text: String| {
        write_private(toml.as_ref(), text);
        let variables = [("FOLKMOOT_CONFIG", toml.as_str())];
        let ended = run_with_input(&[&["config", "show"], args].concat(), &variables, "", LIMIT).await;
        assert!(!format!("{ended:?}").contains(secret_part(&string)), "{ended:?}");
        ended
    };
    for args in [&[][..], &["--json", "--origin"]] {
        let shown = show(args, format!("join = \"{string}\"")).await;
        assert!(shown.ok().contains("fm1… (key 1, /ip4/10.0.0.5") && shown.ok().contains("/ip4/0.0.0.0/tcp/7118"));
    }
    for (args, advice) in [
        (&["--join", &string[..100]][..], "is incomplete"),
        (&["--join", &string[1..]], "`folkmoot invite`"),
        (&["--join", &string[..29], &format!("x{}", &string[29..])], "unexpected argument"),
        (&[&string], "unexpected argument"),
        (&["--region", &string[..100]], "give it to --join"),
        (&["--join-file", &string], "give it to --join"),
        (&["--config", &string], "cannot read"),
    ] {
        let refused = show(args, String::new()).await;
        assert!(refused.failed(USAGE).contains(advice), "{refused:?}");
    }
    for text in [format!("join = {string}"), format!("{string} = 1"), format!("join = \"{string}")] {
        show(&[], text).await.failed(USAGE);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_share_the_ca_seed_and_only_a_rotation_with_ca_replaces_it() {
    let dir = tempfile::tempdir().unwrap();
    let alone = Embedded::builder().name("a").data_dir(dir.path()).start().await.unwrap();
    let seed = ca_seed(&alone.keys());
    alone.shutdown().await.unwrap();
    let listen = format!("/ip4/0.0.0.0/tcp/{}", free_port());
    let first = Embedded::builder().name("a").data_dir(dir.path()).listen(listen).start().await.unwrap();
    let string = first.keys().invite().unwrap().reveal();
    let builder = Embedded::builder().name("b").join(&string);
    assert!(!format!("{builder:?}").contains(secret_part(&string)));
    let second = builder.start().await.unwrap();
    eventually("two members", async || first.cluster().status().members.len(), |members| *members == 2).await;

    assert_eq!(first.keys().rotate(Rotate::Key).await.unwrap().missed, [""; 0]);
    assert_eq!((ca_seed(&first.keys()), ca_seed(&second.keys())), (seed.clone(), seed.clone()));
    first.keys().rotate(Rotate::KeyAndCa).await.unwrap();
    assert!(ca_seed(&first.keys()) != seed && ca_seed(&first.keys()) == ca_seed(&second.keys()));
    tokio::try_join!(first.shutdown(), second.shutdown()).unwrap();
}

//! `folkmoot doctor bundle` collects what it can, and no secret. `secrets.rs` searches a bundle for real keys.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use serde_json::{Value, json};

use crate::commands::doctor::{TIME_MAX, settings};
use crate::harness::{Cluster, Ended, Launch, eventually, process, program, run_with_input};

/// Makes a bundle for a node.
pub async fn bundle(launch: &Launch, file: &Path, more: &[&str], variables: &[(&str, &str)]) -> Ended {
    let flags = settings(launch);
    let command = ["doctor", "bundle", file.to_str().unwrap()].into_iter().chain(more.iter().copied());
    run_with_input(&Vec::from_iter(command.chain(flags.iter().map(String::as_str))), variables, "", TIME_MAX).await
}

/// The names and the texts of the files in a bundle.
pub fn unpack(file: &Path) -> BTreeMap<String, String> {
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(File::open(file).unwrap()));
    let files = archive.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        (entry.path().unwrap().file_name().unwrap().to_str().unwrap().to_owned(), text)
    });
    files.collect()
}

/// The parts that the manifest lists as missing, each with its reason. Checks that all other parts are there.
fn missing(files: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let manifest: Value = serde_json::from_str(&files["manifest.json"]).unwrap();
    let reason = |part: &Value| {
        let name = part["name"].as_str().unwrap();
        assert_eq!(files.contains_key(name), part["missing"].is_null(), "{part}");
        Some((name.to_owned(), part["missing"].as_str()?.to_owned()))
    };
    manifest["parts"].as_array().unwrap().iter().filter_map(reason).collect()
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: the doctor inspects the process of the node")]
async fn a_bundle_has_all_parts_and_no_planted_marker() {
    let cluster = Cluster::start(2).await;
    // The full report of this partition has the values.
    cluster.partition(&[&[0], &[1]]).await;
    for node in &cluster.nodes {
        node.http.put("notes/a", json!({ "MARKER-field": format!("MARKER-value of {}", node.id()) })).await.ok();
        node.http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
    }
    cluster.heal().await;
    cluster[0].http.shows("/v1/partitions", |page| page["items"][0]["complete"] == true).await;
    let file = cluster.dir().join("b.tar.gz");
    let log = cluster.dir().join("planted.log");
    let hash = "5e".repeat(32);
    let planted = format!(
        "a harmless line\nfm1MARKER{0} fmt1_ci_MARKER{0}\nhash={hash}\nGET https://me:MARKER@s3/b?sig=MARKER failed\n\
         <Code>Denied</Code><AWSAccessKeyId>MARKER</AWSAccessKeyId>\n",
        "x".repeat(30)
    );
    fs::write(&log, cluster[0].stderr() + &planted).unwrap();
    let flags = ["--log-file", log.to_str().unwrap(), "--checkpoint-to=s3://me:MARKER/x@bucket/b"];
    let made =
        bundle(&cluster[0].launch, &file, &flags, &[("AWS_SECRET_ACCESS_KEY", "MARKER"), ("SUDO_UID", "4242")]).await;

    let files = unpack(&file);
    assert_eq!(missing(&files), BTreeMap::new());
    for (name, text) in &files {
        assert!(!text.contains("MARKER") && !text.contains(&hash), "{name} has a marker:\n{text}");
        assert!(made.ok().contains(name) || name == "manifest.json", "{name} is not listed: {made:?}");
    }
    for (name, words) in [
        ("log.txt", "a harmless line"),
        ("settings.json", "s3://[hidden]@bucket/b"),
        ("status.json", "\"notes\": 1"),
        ("partitions.json", "node-1"),
        ("metrics.txt", "folkmoot_quorum"),
        ("files.txt", "store/FORMAT"),
        ("host.json", "open_files_max"),
    ] {
        assert!(files[name].contains(words), "{name} lacks {words}:\n{}", files[name]);
    }
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let user = rustix::process::geteuid();
    assert_eq!(fs::metadata(&file).unwrap().uid(), if user.is_root() { 4_242 } else { user.as_raw() });
    assert!(bundle(&cluster[0].launch, &file, &[], &[]).await.failed(2).contains("the file exists"));
    assert_eq!(unpack(&file), files);
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: the doctor inspects the process of the node")]
async fn a_bundle_of_a_hung_or_dead_node_says_what_is_missing() {
    let mut cluster = Cluster::start(1).await;
    let launch = cluster[0].launch.clone();
    let hung = cluster.dir().join("hung");
    let dead = cluster.dir().join("dead");
    cluster[0].freeze();
    eventually("the pause", async || process::is_paused(cluster[0].pid()), |is_paused| *is_paused).await;
    bundle(&launch, &hung, &[], &[]).await.ok();
    let files = unpack(&hung);
    assert!(missing(&files)["status.json"].contains("no answer within 5 s"), "{files:?}");
    assert!(files["doctor.txt"].contains(&format!("kill -CONT {}", cluster[0].pid())), "{}", files["doctor.txt"]);

    cluster[0].kill();
    assert!(bundle(&launch, &dead, &["--log-file=/no/log"], &[]).await.ok().contains("the node does not run"));
    let files = unpack(&dead);
    assert!(missing(&files)["log.txt"].contains("/no/log") && files["files.txt"].contains("node.key"), "{files:?}");
}

/// The container has no writable directory for the file, and no `tar` for `kubectl cp`.
#[tokio::test]
async fn a_bundle_can_go_to_stdout() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = tokio::process::Command::from(program());
    let made = command.current_dir(dir.path()).args(["doctor", "bundle", "-", "--data-dir=d"]).output().await.unwrap();
    assert!(made.status.success() && fs::read_dir(dir.path()).unwrap().count() == 0, "{made:?}");
    fs::write(dir.path().join("b"), made.stdout).unwrap();
    assert!(!missing(&unpack(&dir.path().join("b"))).contains_key("doctor.txt"));
}

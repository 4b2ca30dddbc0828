//! Tests with disks that lose power, and with full disks. They use a file system of their own, which needs root.
//!
//! To simulate a power cut, the test kills the node and then copies the image of its loop-mounted ext4. The
//! copy contains the data that the file system had passed to the device, and no data that was only in memory. Then a
//! node starts on the mounted copy.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::json;

use crate::harness::{Cluster, Http, Launch, until};
use crate::storage::durability::Workload;

/// The number of power cuts for each store, before the last one, which hits a receiver.
fn rounds() -> usize {
    std::env::var("FOLKMOOT_CRASH_ROUNDS").ok().map_or(4, |text| text.parse().expect("FOLKMOOT_CRASH_ROUNDS"))
}

/// The reason why file systems cannot be mounted here. `None` if they can.
fn obstacle() -> Option<&'static str> {
    if !rustix::process::geteuid().is_root() {
        return Some("mounting a file system needs root");
    }
    let missing =
        ["mkfs.ext4", "mount", "umount"].into_iter().any(|tool| Command::new(tool).arg("-V").output().is_err());
    missing.then_some("mkfs.ext4, mount or umount is missing")
}

pub fn run(program: &str, args: &[&str]) {
    let said = Command::new(program).args(args).output().unwrap();
    assert!(said.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&said.stderr));
}

/// A mounted file system. It is always unmounted at the end.
pub struct Mounted(pub PathBuf);

impl Mounted {
    pub fn new(dir: &Path, args: &[&str], source: &str) -> Self {
        std::fs::create_dir_all(dir).unwrap();
        run("mount", &[args, &[source, dir.to_str().unwrap()]].concat());
        Self(dir.to_owned())
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Unmount lazily, because a node that did not end must not block the test.
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

#[tokio::test]
#[ignore = "needs root, `mount` and `mkfs.ext4`"]
async fn a_power_cut_loses_no_acknowledged_write_on_sled() {
    power_is_cut("sled").await;
}

#[tokio::test]
#[ignore = "needs root, `mount` and `mkfs.ext4`"]
async fn a_power_cut_loses_no_acknowledged_write_on_redb() {
    power_is_cut("redb").await;
}

async fn power_is_cut(store: &str) {
    assert_eq!(obstacle(), None);
    let dir = tempfile::tempdir().unwrap();
    let image = |round: usize| dir.path().join(format!("image-{round}"));
    let file = std::fs::File::create(image(0)).unwrap();
    file.set_len(384 << 20).unwrap();
    run("mkfs.ext4", &["-q", "-F", image(0).to_str().unwrap()]);
    // The file system must not write in the background during a copy. `discard` keeps the image sparse.
    let options = ["-o", "loop,commit=600,noinit_itable,discard"];
    let mount = |round: usize| Mounted::new(&dir.path().join("disk"), &options, image(round).to_str().unwrap());
    let mut mounted = mount(0);
    let mut node = Launch::new(&mounted.0, "n", store).start().await;
    let mut workload = Workload::default();
    for round in 0..=rounds() {
        match round < rounds() {
            true => workload.run_until_killed(&mut node, round % 4 == 1).await,
            false => workload.receive_until_killed(&mut node).await,
        }
        match round % 5 {
            _ if round == rounds() => {}
            // Cut the power right after a start, while the node flushes the replayed log.
            2 => {
                node.restart().await;
                node.kill();
            }
            // Cut the power after the node has built on records that the killed process may not have synced.
            3 => {
                node.restart().await;
                workload.verify(&node).await;
                workload.run_until_killed(&mut node, false).await;
            }
            _ => {}
        }
        // The copy contains the page cache of the image file, which is the data that the device would have. It does not
        // contain the page cache of the mounted file system.
        run("cp", &["--sparse=always", image(round).to_str().unwrap(), image(round + 1).to_str().unwrap()]);
        assert!(!node.stderr().contains("panicked"), "{}", node.stderr());
        drop(mounted);
        std::fs::remove_file(image(round)).unwrap();
        mounted = mount(round + 1);
        node.restart().await;
        workload.verify(&node).await;
    }
    node.kill();
    drop(mounted);
    eprintln!("{store}: {} acknowledged writes survived {} power cuts", workload.acknowledged(), rounds() + 1);
}

#[tokio::test]
#[ignore = "needs root, `mount` and `mkfs.ext4`"]
async fn a_full_disk_refuses_writes_serves_reads_and_recovers_with_sled() {
    disk_is_full("sled").await;
}

#[tokio::test]
#[ignore = "needs root, `mount` and `mkfs.ext4`"]
async fn a_full_disk_refuses_writes_serves_reads_and_recovers_with_redb() {
    disk_is_full("redb").await;
}

async fn disk_is_full(store: &str) {
    assert_eq!(obstacle(), None);
    let mut cluster = Cluster::start_on(&["sled"]).await;
    let dir = tempfile::tempdir().unwrap();
    let mounted = Mounted::new(&dir.path().join("disk"), &["-t", "tmpfs", "-o", "size=160m"], "tmpfs");
    let launch = Launch::new(&mounted.0, "small", store).joining(cluster[0].address());
    cluster.launch(launch).await;
    let ballast = mounted.0.join("ballast");
    let http = cluster[1].http.clone();
    http.ask("PUT", "/v1/docs/chores/before", &[], json!({ "n": 1 })).await.ok();
    let mut held = Vec::new();
    write_until_full(&http, &ballast, &mut held).await;
    // The node recovers without a restart.
    std::fs::remove_file(&ballast).unwrap();
    write_when_possible(&http, "between", &mut held).await;
    write_until_full(&http, &ballast, &mut held).await;
    assert_eq!(http.ask("GET", "/v1/docs/chores/before", &[], json!(null)).await.ok()["fields"], json!({ "n": 1 }));
    // Writes of other nodes still arrive, and can be read.
    cluster[0].http.ask("PUT", "/v1/docs/chores/elsewhere", &[], json!({ "n": 2 })).await.ok();
    until("what another node wrote", Duration::from_secs(10), async || {
        let reply = http.ask("GET", "/v1/docs/chores/elsewhere", &[], json!(null)).await;
        if reply.status == 200 { Ok(()) } else { Err(format!("{}", reply.status)) }
    })
    .await;
    // A node refuses to start on a full disk, and changes nothing there.
    fill(&ballast);
    cluster[1].kill();
    let refused = cluster[1].launch.refused().await;
    assert!(refused.code == Some(1) && refused.stderr.contains("too full"), "{:?}: {}", refused.code, refused.stderr);
    std::fs::remove_file(&ballast).unwrap();
    cluster.restart(1).await;
    write_when_possible(&cluster[1].http, "after", &mut held).await;
    cluster[1].kill();
    cluster.restart(1).await;
    let held_now: BTreeSet<String> = cluster[1].http.list("chores").await.into_iter().map(|(id, _)| id).collect();
    let lost: Vec<&String> = held.iter().filter(|id| !held_now.contains(*id)).collect();
    assert!(lost.is_empty(), "{lost:?} were acknowledged");
    assert!(!cluster[1].stderr().contains("panicked"), "{}", cluster[1].stderr());
    cluster.agree().await;
    drop(cluster);
}

/// Fills the free space with ballast, and writes until the node refuses. Adds the acknowledged ids to `held`.
async fn write_until_full(http: &Http, ballast: &Path, held: &mut Vec<String>) {
    let refused = until("a refused write", Duration::from_secs(60), async || {
        fill(ballast);
        let id = format!("t-{}", held.len());
        let body = json!({ "text": "x".repeat(60_000) });
        let reply = http.ask("PUT", &format!("/v1/docs/chores/{id}"), &[], body).await;
        if reply.status == 200 || reply.status == 201 {
            held.push(id);
        }
        if reply.status == 507 { Ok(reply) } else { Err(format!("{} after {} writes", reply.status, held.len())) }
    })
    .await;
    let words = String::from_utf8_lossy(&refused.body).into_owned();
    assert!(words.contains("full") && words.contains("free"), "it names the cause and what to do: {words}");
}

async fn write_when_possible(http: &Http, id: &str, held: &mut Vec<String>) {
    until("the node accepts writes again", Duration::from_secs(20), async || {
        let reply = http.put(&format!("chores/{id}"), json!({ "n": 3 })).await;
        if reply.status < 300 { Ok(()) } else { Err(String::from_utf8_lossy(&reply.body).into_owned()) }
    })
    .await;
    held.push(id.to_owned());
}

/// Writes until the disk is full.
pub fn fill(ballast: &Path) {
    use std::io::Write;
    let mut file = std::fs::File::options().create(true).append(true).open(ballast).unwrap();
    while file.write_all(&[7; 4096]).is_ok() {}
}

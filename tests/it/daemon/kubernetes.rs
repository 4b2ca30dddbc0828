//! The manifest for Kubernetes, and files with secrets as Kubernetes mounts them by default.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use crate::harness::{Cluster, LIMIT, Launch, eventually, program, run};
use crate::server::tls::write_certificate;

const DENIED: i32 = 6;

/// The volume of a Secret. `NAME` links to `..data/NAME`, and `..data` links to the newest version.
struct Volume(PathBuf);

impl Volume {
    /// Replaces all files at once, with the same steps as the kubelet. `write` fills the new directory.
    fn publish(&self, write: impl FnOnce(&Path)) {
        let name = format!("..2026_01_01_00_00_00.{}", rand::random::<u32>());
        let data = self.0.join("..data");
        let old = fs::canonicalize(&data);
        let new = self.0.join(&name);
        fs::create_dir_all(&new).unwrap();
        fs::set_permissions(&new, Permissions::from_mode(0o755)).unwrap();
        write(&new);
        for file in fs::read_dir(&new).unwrap().map(|entry| entry.unwrap().file_name()) {
            fs::set_permissions(new.join(&file), Permissions::from_mode(0o644)).unwrap();
            if !self.0.join(&file).is_symlink() {
                symlink(Path::new("..data").join(&file), self.0.join(&file)).unwrap();
            }
        }
        symlink(name, self.0.join("..data_tmp")).unwrap();
        fs::rename(self.0.join("..data_tmp"), data).unwrap();
        old.iter().for_each(|old| fs::remove_dir_all(old).unwrap());
    }

    /// Each file has the name of its flag.
    fn flag(&self, name: &str) -> String {
        format!("--{name}={}", self.0.join(name).display())
    }
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it asks for the path of an open file")]
async fn each_kind_of_secret_works_in_a_volume_before_and_after_an_update() {
    let mut cluster = Cluster::empty().await;
    let volume = Volume(cluster.dir().join("volume"));
    let swarm_key = format!("/key/swarm/psk/1.0.0/\n/base16/\n{}", "7".repeat(64));
    volume.publish(|dir| fs::write(dir.join("psk"), swarm_key).unwrap());
    let first = cluster.next("sled").with(volume.flag("psk")).start().await;
    let publish = async |version: &str| {
        let join = first.cli(&["invite"]).await;
        let connect = first.cli(&["token", "create", version, "--role", "read"]).await;
        let key = "5".repeat(64);
        let rule = format!("[rules.{version}]\nmetric = 'folkmoot_voters'\nabove = 9");
        volume.publish(|dir| {
            let strings = [("join-file", join.ok().trim()), ("connect-file", connect.ok().trim())];
            for (name, text) in strings.into_iter().chain([("encryption-key-file", &*key), ("alerts-file", &*rule)]) {
                fs::write(dir.join(name), text).unwrap();
            }
            write_certificate(&dir.join("tls-cert"), &dir.join("tls-key"), 2100);
            fs::copy(dir.join("tls-cert"), dir.join("ca-file")).unwrap();
        });
    };
    publish("before").await;
    let flags =
        ["join-file", "encryption-key-file", "tls-cert", "tls-key", "alerts-file"].map(|name| volume.flag(name));
    cluster.launch(flags.into_iter().fold(Launch::new(cluster.dir(), "pod", "sled"), Launch::with)).await;
    cluster.all_joined_of(2).await;
    let url = format!("https://localhost:{}", cluster[0].ready.api_port());
    let with_ca = async || run(&["status", "--api", &url, &volume.flag("ca-file")], LIMIT).await;
    let with_string = async || run(&["status", &volume.flag("connect-file")], LIMIT).await;
    with_ca().await.ok();
    with_string().await.ok();

    first.cli(&["token", "rm", "before"]).await.ok();
    publish("updated").await;
    with_string().await.ok();
    eventually("the new certificate", with_ca, |ended| ended.code == Some(0)).await;
    cluster[0].signal(Signal::HUP);
    cluster[0].http.shows("/v1/alerts/rules", |rules| rules.to_string().contains("\"updated\"")).await;
    cluster[0].stop().await;
    cluster.restart(0).await;
    cluster.all_joined_of(2).await;

    fs::set_permissions(volume.0.join("connect-file"), Permissions::from_mode(0o666)).unwrap();
    assert!(with_string().await.failed(DENIED).contains("mode 666"));
}

#[tokio::test]
#[ignore = "needs root, `unshare`, `mount` and `setpriv`"]
async fn a_container_without_root_reads_a_mounted_secret_but_no_other_open_file() {
    const POD: &str = r#"
        mkdir -p "$2.root" && mount -t tmpfs pod "$2.root" && cd "$2.root" && mkdir volume etc && touch folkmoot sub-path
        mount --bind "$1" folkmoot
        mount -t tmpfs secret volume && cp -a "$2"/..?* "$2"/connect volume && mount -o remount,bind,ro volume
        mount --bind -o ro volume/connect sub-path
        ln -s volume/connect link
        cp -p volume/connect etc && mount --bind -o ro etc etc
        exec setpriv --reuid 65534 --regid 65534 --clear-groups ./folkmoot status --connect-file "$3""#;
    let cluster = Cluster::start(1).await;
    fs::set_permissions(cluster.dir(), Permissions::from_mode(0o755)).unwrap();
    let volume = Volume(cluster.dir().join("volume"));
    let connect = cluster[0].cli(&["token", "create", "pod", "--role", "read"]).await;
    volume.publish(|dir| fs::write(dir.join("connect"), connect.ok()).unwrap());
    for (file, code) in [("volume/connect", 0), ("sub-path", 0), ("link", 0), ("etc/connect", DENIED)] {
        let mut pod = Command::new("unshare");
        pod.args(["--mount", "sh", "-ec", POD, "-"]).arg(program().get_program()).arg(&volume.0).arg(file);
        let output = pod.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{file}: {output:?}");
    }
}

#[tokio::test]
#[ignore = "needs root, `ip`, `curl`, and PyYAML from .ci/install"]
async fn the_pods_of_the_manifest_answer_under_each_name_and_join_when_the_first_hosts_are_gone() {
    let _room = Cluster::busy().await;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/kubernetes/pods.py");
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "python3", "-B", script]).arg(program().get_program());
    let output = command.output().unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

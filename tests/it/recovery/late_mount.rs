//! A network share for checkpoints, behind the mounts that systemd's sandbox makes.

use std::process::Command;

use crate::harness::{Cluster, program_path};

/// A tmpfs stands in for the share. `ReadWritePaths=-DIR` binds the directory onto itself if it exists at the start.
const HOST: &str = r#"
    program=$1; mkdir -p "$2/share" "$2/mnt"; cd "$2"; export FOLKMOOT_API=http://127.0.0.1:7117
    ip link set lo up; mount -t tmpfs share share; mkdir share/folkmoot
    start() { "$program" run --data-dir ./data --checkpoint-to "$PWD/mnt/folkmoot" --checkpoint-every off >&2 & }
    ready() { until "$program" status > /dev/null 2>&1; do sleep 0.1; done; }
    stop() { kill $!; wait $!; }
    create() { "$program" checkpoint create --full > /dev/null 2> error && echo saved || grep -o 'no longer mounted' error; }
    sandbox() { mount --bind mnt/folkmoot mnt/folkmoot; }

    mount --bind share mnt; sandbox; start; ready; create; stop; umount -R mnt
    start; ready; create; mount --bind share mnt; create; stop; umount mnt
    mkdir mnt/folkmoot; sandbox; start; ready; create; stop"#;

#[tokio::test]
#[ignore = "needs root, `unshare`, `ip` and `mount`"]
async fn checkpoints_wait_for_a_share_that_is_mounted_late_and_never_go_below_it() {
    let cluster = Cluster::empty().await;
    let mut host = Command::new("unshare");
    host.args(["--mount", "--net", "--pid", "--fork", "--mount-proc", "timeout", "5m", "sh", "-ec", HOST, "-"]);
    let output = host.arg(program_path()).arg(cluster.dir()).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert_eq!(said, "saved\nno longer mounted\nsaved\nno longer mounted\n", "{output:?}");
}

//! The script for QEMU in the manual.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

const PAGE: &str = include_str!("../../../../docs/fleet/vms.md");

/// No distribution has both versions. So a stand-in shows the help of each, and prints the arguments of a start.
#[test]
fn the_script_drops_root_with_the_option_that_its_qemu_has() {
    let script = PAGE.split("```text\n#!/bin/bash\n").nth(1).unwrap().split("```").next().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let qemu = dir.path().join("qemu-system-x86_64");
    fs::write(&qemu, "#!/bin/sh\nif [ \"$1\" = -help ]; then echo \"$HELP\"; else echo \"$@\"; fi\n").unwrap();
    fs::set_permissions(&qemu, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    for (version, help, wanted, unknown) in [
        ("7.2", "-runas user     change to user id user just before starting the VM", " -runas nobody ", "-run-with"),
        (
            "10.0",
            "-run-with [async-teardown=on|off][,chroot=dir][user=username|uid:gid]",
            " -run-with user=nobody ",
            "-runas",
        ),
    ] {
        let output = Command::new("bash").args(["-c", script]).env("PATH", &path).env("HELP", help).output().unwrap();
        let arguments = String::from_utf8(output.stdout).unwrap();
        assert!(arguments.contains(wanted) && !arguments.contains(unknown), "QEMU {version}: {arguments}");
    }
}

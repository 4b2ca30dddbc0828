//! No way to start or to find a node trusts a directory that another user controls.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Output};

use crate::harness::{LIMIT, program, run_with_input};

const FOREIGN: &str = "belongs to the user with the id 4242";

/// A place like `/tmp`, after `script` has run in it.
fn shared_place(script: &str) -> tempfile::TempDir {
    let place = tempfile::tempdir().unwrap();
    let script = format!("umask 022; chmod 1777 .; mkdir home; echo precious > home/file; {script}");
    assert!(Command::new("sh").args(["-ec", &script]).current_dir(&place).status().unwrap().success(), "{script}");
    place
}

fn start_in_python(dir: &Path) -> Output {
    let mut python = Command::new("python3");
    python.args(["-Bc", "import folkmoot, sys; folkmoot.start(sys.argv[1]).close()"]).arg(dir);
    python.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/clients/python"));
    python.env("FOLKMOOT_PROGRAM", program().get_program()).output().unwrap()
}

#[tokio::test]
#[ignore = "needs root, and Python"]
async fn no_node_runs_in_a_directory_that_another_user_controls() {
    for (script, name, cause) in [
        ("mkdir d; chown 4242 d", "d", FOREIGN),
        ("mkdir d; chown 4242 d", "d/below", FOREIGN),
        ("ln -s home d; chown -h 4242 d", "d/", FOREIGN),
        ("ln -s home d; chown -h 4242 d", "d/below", FOREIGN),
        ("ln -s home hop; chown -h 4242 hop; ln -s hop d", "d", FOREIGN),
        ("mkdir d; for f in lock mcp.pid node.log; do ln -s ../home/file d/$f; done; chown -h 4242 d/*", "d", FOREIGN),
        ("mkdir -m 777 d", "d", "chmod o-w"),
        ("mkdir -m 777 d", "d/below", "chmod o-w"),
        ("mkdir -m 1777 d", "d", "all users share"),
    ] {
        let place = shared_place(script);
        let dir = place.path().join(name);
        let list = || Command::new("find").arg(place.path()).output().unwrap().stdout;
        let before = list();
        let mut refusals = vec![
            folkmoot::Node::builder().data_dir(&dir).start().await.map(drop).unwrap_err().to_string(),
            String::from_utf8(start_in_python(&dir).stderr).unwrap(),
        ];
        for args in [&["run"][..], &["mcp", "export"], &["mcp", "stop"]] {
            let ended = run_with_input(args, &[("FOLKMOOT_DATA_DIR", dir.to_str().unwrap())], "", LIMIT).await;
            refusals.push(ended.failed(6).to_owned());
        }
        assert!(refusals.iter().all(|refusal| refusal.contains(cause)), "{script}: {refusals:#?}");
        assert_eq!(list(), before, "{script}");
        assert_eq!(fs::read_to_string(place.path().join("home/file")).unwrap(), "precious\n", "{script}");
    }

    let place = shared_place("mkdir d; chown 4242 d");
    let dir = place.path().join("d");
    let _impostor = std::os::unix::net::UnixListener::bind(dir.join("api.sock")).unwrap();
    for args in [&["put", "notes/a", "{}"][..], &["mcp", "export"]] {
        let ended = run_with_input(args, &[("FOLKMOOT_DATA_DIR", dir.to_str().unwrap())], "", LIMIT).await;
        assert!(ended.failed(6).contains(FOREIGN));
    }
}

#[test]
#[ignore = "needs Python and the packages of .ci/install"]
fn a_directory_of_our_own_is_closed_to_others_and_can_be_a_link() {
    let place = shared_place("mkdir -m 775 d; touch d/lock; echo {} > d/python.json; ln -s ../d home/link");
    let dir = place.path().join("d");
    // Any user could take this lock.
    let locked = fs::File::open(&dir).unwrap();
    locked.lock().unwrap();
    let started = start_in_python(&place.path().join("home/link"));
    assert!(started.status.success(), "{started:?}");
    assert_eq!([".", "lock"].map(|name| dir.join(name).metadata().unwrap().mode() & 0o777), [0o755, 0o600]);
}

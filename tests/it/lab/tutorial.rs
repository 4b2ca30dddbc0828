//! Runs the commands of `docs/testing/tutorial.md`, as a user who is not root.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::harness::{Cluster, SCRIPT_TIMEOUT, program};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const PAGE: &str = include_str!("../../../docs/testing/tutorial.md");
/// Python and the repository may lie in the home of root. So the user may read all files, and has no other privilege.
const AS_NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups \
                         --inh-caps +dac_read_search --ambient-caps +dac_read_search";

/// The text of each block of code with this language.
fn blocks(language: &str) -> Vec<&'static str> {
    PAGE.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

#[test]
fn the_page_shows_the_code_of_the_files() {
    let files = fs::read_dir(Path::new(ROOT).join("examples/overbooking")).unwrap();
    let files: Vec<String> = files.filter_map(|file| fs::read_to_string(file.unwrap().path()).ok()).collect();
    let shown = [blocks("python"), blocks("toml")].concat();
    assert!(shown.len() >= 5);
    for part in shown.iter().flat_map(|block| block.split("\n\n")) {
        assert!(files.iter().any(|text| text.contains(part)), "no file of examples/overbooking has:\n{part}");
    }
}

#[tokio::test]
#[ignore = "needs Python and the packages of .ci/install"]
async fn three_tools_find_the_bug_of_the_tutorial_and_pass_its_fix_without_root() {
    let _room = Cluster::busy().await;
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o1777)).unwrap();
    std::os::unix::fs::symlink(Path::new(ROOT).join("examples"), dir.path().join("examples")).unwrap();
    fs::create_dir(dir.path().join("bin")).unwrap();
    // Python checks its access to the program without the privilege to read all files.
    fs::copy(program().get_program(), dir.path().join("bin/folkmoot")).unwrap();
    assert_ne!(shell(dir.path(), "id -u").1.trim(), "0");

    let commands: Vec<&str> = blocks("sh").into_iter().flat_map(str::lines).collect();
    for tool in ["pytest", "folkmoot chaos", "folkmoot sim run"] {
        for version in ["faulty", "fixed"] {
            assert!(commands.iter().any(|it| it.starts_with(tool) && it.contains(version)), "{tool}, {version}");
        }
    }
    for command in commands {
        let (code, said) = shell(dir.path(), command);
        let (expected, story): (i32, &[&str]) = match (command.contains("# fails"), command.starts_with("pytest")) {
            (false, _) => (0, &[]),
            (true, true) => (1, &["1 failed", "assert 12 <= 8"]),
            (true, false) => {
                (9, &["is never overbooked", "jobs/node-1-", "These writes collided", "partition node-1 | node-2"])
            }
        };
        assert_eq!(code, Some(expected), "{command}\n{said}");
        assert!(story.iter().all(|part| said.contains(part)), "{command} lacks a part of {story:?}:\n{said}");
    }
    assert!(fs::read_to_string(dir.path().join("run.html")).unwrap().contains("jobs/node-1-"));
}

/// Returns the exit code and all output.
fn shell(dir: &Path, line: &str) -> (Option<i32>, String) {
    let user = if rustix::process::geteuid().is_root() { AS_NOBODY } else { "" };
    let mut shell = Command::new("timeout");
    shell.arg(SCRIPT_TIMEOUT).args(user.split_whitespace()).args(["bash", "-c", line]).current_dir(dir).env_clear();
    shell.env("PATH", format!("{}/bin:{}", dir.display(), std::env::var("PATH").unwrap()));
    shell.env("HOME", dir).env("TMPDIR", dir).env("PYTHONDONTWRITEBYTECODE", "1");
    // An installed package needs neither of these.
    shell.env("PYTHONPATH", Path::new(ROOT).join("clients/python"));
    shell.env("PYTEST_ADDOPTS", "-p _folkmoot_pytest -p no:cacheprovider");
    let output = shell.output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

//! A mistyped setting does what the user meant, or is refused. So is a file of settings that a stranger can write.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use folkmoot::Node;
use folkmoot::cluster::JoinString;
use folkmoot::storage::Schedule;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{Cluster, Ended, program};
use crate::server::tls::write_certificate;

const USAGE: i32 = 2;

/// A user with a home directory, who works in another directory.
struct User {
    home: PathBuf,
    working: PathBuf,
    _dir: TempDir,
}

impl User {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [home, working] = ["home", "working"].map(|name| dir.path().canonicalize().unwrap().join(name));
        fs::create_dir(&home).and_then(|()| fs::create_dir(&working)).unwrap();
        Self { home, working, _dir: dir }
    }

    fn run(&self, args: &[&str], variables: &[(&str, &str)]) -> Ended {
        let mut command = program();
        command.args(args).current_dir(&self.working).env("HOME", &self.home).env_remove("XDG_DATA_HOME");
        ended(command.envs(variables.iter().copied()))
    }

    fn show(&self, flags: &[&str], variables: &[(&str, &str)]) -> Ended {
        self.run(&[&["config", "show", "--json"], flags].concat(), variables)
    }

    /// Writes a file into the home directory, and returns its path.
    fn write(&self, name: &str, text: &str, mode: u32) -> String {
        let file = self.home.join(name);
        fs::write(&file, text).and_then(|()| fs::set_permissions(&file, Permissions::from_mode(mode))).unwrap();
        file.display().to_string()
    }

    /// The result of one value as a flag, as a variable and in a file, each with the name of its source.
    fn show_from_each_source(&self, key: &str, text: &str) -> [(String, Ended); 3] {
        let flag = format!("--{}", key.replace('_', "-"));
        let variable = format!("FOLKMOOT_{}", key.to_uppercase());
        let file = self.write("node.toml", &format!("{key} = {}\r\n", json!(text)), 0o644);
        [
            (flag.clone(), self.show(&[&format!("{flag}={text}")], &[])),
            (variable.clone(), self.show(&[], &[(&variable, text)])),
            (format!("{file}:1"), self.show(&["--config", &file], &[])),
        ]
    }
}

fn ended(command: &mut Command) -> Ended {
    let output = command.output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    Ended { code: output.status.code(), stdout, stderr }
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).unwrap().next().is_none()
}

#[test]
fn a_settings_file_in_the_working_directory_is_used_only_if_the_user_names_it() {
    let user = User::new();
    fs::write(user.working.join("folkmoot.toml"), "name = 'planted'").unwrap();
    let data_dir = user.home.join("data");
    let variables = [("FOLKMOOT_DATA_DIR", data_dir.to_str().unwrap())];
    let run = "run --exit-with-parent --api=0 --listen=127.0.0.1:0";
    for line in [run, "config show", "config change-key new.key", "doctor", "mcp", "mcp stop"] {
        let ended = user.run(&Vec::from_iter(line.split(' ')), &variables);
        let said = format!("{}{}", ended.stdout, ended.stderr);
        assert!(ended.code != Some(0) && said.contains("--config") && !said.contains("planted"), "{line}: {ended:?}");
    }
    assert!(!data_dir.exists());
    assert_eq!(user.show(&["--config", "folkmoot.toml"], &[]).json()["name"], "planted");
    assert_ne!(user.show(&[], &[("FOLKMOOT_CONFIG", "/dev/null")]).json()["name"], "planted");
}

#[test]
fn each_source_gives_the_value_that_the_user_meant() {
    let user = User::new();
    let data = json!(user.home.join("data"));
    for (key, text, meant) in [
        ("data_dir", "~/data", &data),
        ("data_dir", "\"$HOME/data\"\r", &data),
        ("checkpoint_to", "~/data ", &data),
        ("checkpoint_to", " S3://bucket/a\r", &json!("s3://bucket/a")),
        ("socket", "OFF\r", &json!("off")),
        ("socket", "no", &json!("off")),
        ("name", "'h1'", &json!("h1")),
        ("region", "\"eu\" ", &json!("eu")),
        ("vote", "off\r", &json!(false)),
        ("listen", "\"127.0.0.1:1\"\r", &json!(["/ip4/127.0.0.1/tcp/1"])),
        ("log", "Warning\r", &json!("warn")),
    ] {
        for (source, ended) in user.show_from_each_source(key, text) {
            assert_eq!(&ended.json()[key], meant, "{source}: {text:?}");
        }
    }
}

#[test]
fn a_refusal_names_the_setting_and_its_source() {
    let user = User::new();
    for (key, text, advice) in [
        ("data_dir", "/srv/$NAME", "write its value"),
        ("data_dir", "/srv/data # the big disk", "comment"),
        ("data_dir", "", "empty"),
        ("checkpoint_to", "s3:/bucket", "s3://BUCKET/PREFIX"),
        ("checkpoint_to", "gs://bucket", "s3://BUCKET/PREFIX"),
        ("checkpoint_to", "off", "not a path"),
        ("checkpoint_to", "\r", "empty"),
        ("socket", "unix:/run/api.sock", "give a path"),
        ("name", "${HOSTNAME}", "write its value"),
        ("advertise", "auto", "not an address"),
        ("log", "verbose", "debug"),
    ] {
        for (source, ended) in user.show_from_each_source(key, text) {
            let said = ended.failed(USAGE);
            assert!(said.contains(&source) && said.to_lowercase().contains(key) && said.contains(advice), "{said}");
        }
    }
}

#[test]
fn a_slip_that_only_a_variable_allows_is_refused() {
    let user = User::new();
    for (name, text, advice) in [
        ("FOLKMOOT_JOIN", "", "is set, but empty"),
        ("FOLKMOOT_ALLOW", ",", "is set, but empty"),
        ("FOLKMOOT_DATA_DIR", "data", "needs an absolute path"),
        ("FOLKMOOT_CHECKPOINT_TO", "bucket/prefix", "needs an absolute path"),
        ("FOLKMOT_DATA_DIR", "/srv/data", "did you mean $FOLKMOOT_DATA_DIR?"),
        ("FOLKMOOT_CHECK_COMMANDS", "[\"db=true\"]", "write a name"),
        ("FOLKMOOT_PORT", "8000", "is not a setting"),
        ("FOLKMOOT_CHECK_COMMANDS", "db=probe --with a=1,b=2", "may be a part of a command"),
    ] {
        let ended = user.show(&[], &[(name, text)]);
        assert!(ended.failed(USAGE).contains(name) && ended.stderr.contains(advice), "{ended:?}");
    }
    let usual = user.show(&[], &[]).json();
    assert_eq!(user.show(&[], &[("FOLKMOOT_LISTEN", "\r"), ("FOLKMOOT_REGION", "\"\"")]).json(), usual);
    user.show(&["--join=127.0.0.1:1"], &[("FOLKMOOT_JOIN", ""), ("FOLKMOOT_CHECK_COMMANDS", "a=true,b=true")]).ok();
}

#[test]
fn each_relative_path_in_a_settings_file_begins_at_that_file() {
    let user = User::new();
    user.write(
        "join_file",
        &JoinString::for_new_cluster(&["/ip4/127.0.0.1/tcp/1".into(), "/ip4/127.0.0.1/tcp/2".into()]).unwrap().reveal(),
        0o600,
    );
    user.write("alerts_file", "", 0o644);
    let keys =
        "data_dir socket tls_cert tls_key join_file psk encryption_key_file checkpoint_to alerts_file".split(' ');
    user.write("node.toml", &String::from_iter(keys.clone().map(|key| format!("{key} = '{key}'\n"))), 0o644);
    std::os::unix::fs::symlink("../home/node.toml", user.working.join("link.toml")).unwrap();
    for flag in ["--config=../home/node.toml", "--config=~/node.toml", "--config=link.toml"] {
        let shown: Value = user.show(&[flag], &[]).json();
        for key in keys.clone() {
            assert_eq!(shown[key], json!(user.home.join(key)), "{flag}");
        }
    }
}

#[test]
fn the_paths_of_other_commands_follow_the_same_rules() {
    let user = User::new();
    user.run(&["config", "new-key", "~/a.key\r"], &[]).ok();
    user.run(&["config", "man", "~/man"], &[]).ok();
    assert!(user.home.join("a.key").is_file() && user.home.join("man").is_dir());
    user.run(&["checkpoint", "ls", "~/man"], &[]).ok();
    assert!(user.run(&["checkpoint", "ls", "s3:/bucket"], &[]).failed(USAGE).contains("s3://BUCKET/PREFIX"));
    assert!(user.run(&["config", "man", "$STATE/man"], &[]).failed(USAGE).contains("placeholder"));
    let socket = format!("unix:{}/data/api.sock", user.home.display());
    for variable in [("FOLKMOOT_API", "\"unix:~/data/api.sock\"\r"), ("FOLKMOOT_DATA_DIR", "~/data\r")] {
        assert_eq!(user.run(&["config", "address"], &[variable]).json(), socket);
    }
    assert!(user.run(&["get", "a/b", "--api=unix:~/data/api.sock"], &[]).failed(3).contains(&socket));
    assert!(is_empty(&user.working));
}

#[tokio::test]
async fn an_embedded_node_reads_its_paths_in_the_same_way() {
    let dir = tempfile::tempdir().unwrap();
    let data = format!("{}/data", dir.path().display());
    let refused = Node::builder().data_dir(format!("{data}/$NAME")).start().await.unwrap_err();
    assert!(refused.to_string().contains("data_dir"), "{refused}");
    let schedule = Schedule { destination: Some("s3:/bucket".to_owned()), ..Schedule::default() };
    let refused = Node::builder().data_dir(&data).checkpoints(schedule).start().await.unwrap_err();
    assert!(refused.to_string().contains("s3://BUCKET/PREFIX") && is_empty(dir.path()), "{refused}");
    Node::builder().data_dir(format!("{data}\r")).start().await.unwrap().shutdown().await.unwrap();
    assert!(!is_empty(Path::new(&data)));
}

#[tokio::test]
async fn a_node_names_a_rule_that_watches_nothing() {
    let mut cluster = Cluster::empty().await;
    let rules = "sample_every = '100ms'
        rules.good = { metric = 'folkmoot_documents', above = 1e9 }
        rules.misspelt = { metric = 'folkmoot_document', above = 1e9 }";
    cluster.launch(super::alerts::with_file(&cluster, rules).0).await;
    cluster[0].logs("the rule `misspelt` in alerts_file has matched no series").await;
    assert!(!cluster[0].stderr().contains("`good`"));
}

#[test]
fn a_file_is_refused_if_all_users_can_change_it_or_read_its_secret() {
    let user = User::new();
    let addresses = ["/ip4/127.0.0.1/tcp/1".to_owned(), "/ip4/127.0.0.1/tcp/2".to_owned()];
    let join = format!("join = '{}'", JoinString::for_new_cluster(&addresses).unwrap().reveal());
    let webhook = "webhook = 'https://localhost/s3cr3t'";
    for (flag, text, good, bad, advice) in [
        ("--config", "", 0o664, 0o646, "chmod go-w"),
        ("--alerts-file", "", 0o644, 0o646, "chmod go-w"),
        ("--config", &join, 0o640, 0o644, "chmod o-r"),
        ("--alerts-file", webhook, 0o640, 0o644, "chmod o-r"),
    ] {
        user.show(&[flag, &user.write("file", text, good)], &[]).ok();
        assert!(user.show(&[flag, &user.write("file", text, bad)], &[]).failed(USAGE).contains(advice));
    }
    write_certificate(&user.home.join("chain"), &user.home.join("key"), 2100);
    fs::set_permissions(user.home.join("key"), Permissions::from_mode(0o644)).unwrap();
    let run =
        "run --exit-with-parent --api=0 --listen=127.0.0.1:0 --data-dir=~/data --tls-cert=~/chain --tls-key=~/key";
    assert!(user.run(&Vec::from_iter(run.split(' ')), &[]).failed(USAGE).contains("chmod o-r"));
}

#[test]
#[ignore = "needs root"]
fn a_settings_file_is_refused_if_a_stranger_owns_it_or_a_shared_group_can_change_it() {
    let user = User::new();
    let file = user.write("node.toml", "", 0o664);
    chown(&file, None, Some(4_242)).unwrap();
    assert!(user.show(&["--config", &file], &[]).failed(USAGE).contains("chmod go-w"));
    chown(&file, Some(4_242), None).unwrap();
    assert!(user.show(&["--config", &file], &[("SUDO_UID", "0")]).failed(USAGE).contains("the id 4242"));
    user.show(&["--config", &file], &[("SUDO_UID", "4242")]).ok();
}
